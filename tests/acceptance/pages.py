"""Power cuts and flipped bits under agents' data: `make acceptance NAME=pages`, as root.

Three daemons with tiny caches and frequent Raft snapshots each have their own ext4. Release 0.5.0
founds each cluster, and its first cuts hit the migration to SQLite. A cut kills a daemon, and drops
all that it has not synced. The workers go on, but their agents sleep after each turn, so they
remember nothing. No acknowledged turn may be lost, and no cut may need a repair.

Bits flip in the database of a killed voter, which then has to lead and to serve all agents. No
reply may be wrong, and afterwards its files have to pass `muster store check`.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import itertools
import random
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from acceptance.catalog import require
from acceptance.conversations.ledger import AT_ONCE_S, Ledger, Tally
from acceptance.conversations.site import TIMEOUT_S, Site, command, state_of
from acceptance.cuts import Violation, say
from hostkit.disks import Disk
from muster.node.commands.local_cluster import LocalCluster, LocalNode
from muster_protocol.errors import MusterError
from testkit import releases

STUBS: Final = releases.ROOT / "tests/integration/stubs"
CONVERSATIONS: Final = 100
CALLERS: Final = 12
CUTS_PER_CLUSTER: Final = 10
MIGRATION_CUTS_MAX: Final = 3
DATABASE: Final = "agents-*.db"
DAMAGED: Final = "store.pages.damaged"
REPAIRED: Final = "store.pages.repaired"

MOMENTS: Final = {
    "an append to the journal": "journal*",
    "a transaction": f"{DATABASE}-wal",
    "a checkpoint of the WAL": DATABASE,
    "a Raft snapshot": "snapshot*",
}
"""A cut follows the change of these files."""

BITS: Final = {
    "file header": 2,
    "schema": 3,
    "page headers": 50,
    "index pages": 75,
    "anywhere": 100,
    "WAL": 20,
}
"""The bits that flip at once. One part after the other is hit, or the worst would hide the rest."""

INDEX_PAGES: Final = (2, 5, 10)
TABLE_LEAF: Final = 13
"""The first bytes of B-tree pages in SQLite's file format."""


def offsets_in(data: bytes, part: str) -> list[range]:
    """The bytes of a database that belong to this part."""
    if part in ("anywhere", "WAL"):
        return [range(len(data))]
    size = int.from_bytes(data[16:18])
    size = 2**16 if size == 1 else size
    pages = [at for at in range(size, len(data), size) if data[at] in (*INDEX_PAGES, TABLE_LEAF)]

    def cells(page: int, header: int) -> range:
        return range(page + int.from_bytes(data[header + 5 : header + 7]), page + size)

    return {
        "file header": [range(100)],
        "schema": [cells(0, 100)],
        "page headers": [range(at, at + 12) for at in pages],
        "index pages": [cells(at, at) for at in pages if data[at] in INDEX_PAGES],
    }[part]


def await_change(node: LocalNode, pattern: str) -> None:
    def stamps() -> set[int]:
        found = set()
        for path in state_of(node).glob(pattern):
            with contextlib.suppress(FileNotFoundError):
                found.add(path.stat().st_mtime_ns)
        return found

    before = stamps()
    deadline = time.monotonic() + TIMEOUT_S
    while stamps() <= before:
        if time.monotonic() > deadline:
            raise Violation(f"{node.name} does not write {pattern}")
        time.sleep(0.001)  # `wait_for` polls too rarely to hit the moment


def start_small(node: LocalNode) -> None:
    hits = str(node.log_path)
    node.start({"PYTHONPATH": str(STUBS), "MUSTER_STUB": "small_pages", "MUSTER_PICKLE_HITS": hits})


def is_migrated(node: LocalNode) -> bool:
    """Whether its Raft snapshots only name the pages. With the data, they are far larger."""
    with contextlib.suppress(FileNotFoundError):
        sizes = [path.stat().st_size for path in state_of(node).glob("snapshot*")]
        return 0 < sum(sizes) < 2**20
    return False


def try_to_lead(site: Site, node: LocalNode) -> bool:
    """Returns whether the node led already. A transfer goes to a follower with the whole log."""
    if (leader := site.leader()) is not node:
        (third,) = set(site.nodes) - {leader, node}
        third.signal(signal.SIGSTOP)
        leader.query(lambda client: client.kv.put("ahead", b""))
        leader.query(lambda client: client.call("raft.transfer"))
        third.signal(signal.SIGCONT)
    return leader is node


class Trial:
    """One cluster at a time, and the counts of all. Errors: Violation, MusterError."""

    def __init__(self, top: Path, seed: int, logs: Path | None) -> None:
        self.top = top
        self.logs = logs
        self.chance = random.Random(seed)
        self.release = releases.unpack("0.5.0", top / "release")
        self.counts = collections.Counter[str]()
        self.disks: dict[LocalNode, Disk] = {}

    @contextlib.contextmanager
    def unmigrated(self) -> Iterator[Site]:
        """A filled cluster of today's daemons, which still has the release's cluster version."""
        with contextlib.ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=self.top)))
            settings = {"cluster": {"auto_upgrade": False}}
            cluster = LocalCluster(directory, 3, network="127.0.143", settings=settings)
            for node in cluster.nodes:
                disk = Disk(state_of(node), 16 * 2**30, image=node.directory / "image")
                self.disks[node] = stack.enter_context(contextlib.closing(disk))
                disk.path.chmod(0o700)
                if self.logs is not None:
                    self.logs.mkdir(parents=True, exist_ok=True)
                    node.log_path.symlink_to(self.logs.absolute() / f"{directory.name}-{node.name}")
            site = Site(stack.enter_context(cluster), Ledger(CONVERSATIONS, 250), start_small)
            site.ledger.idle_s = AT_ONCE_S
            for node in site.nodes:
                node.start(releases.environment(self.release))
            command(site.leader(), "upgrade", "--finish")
            site.await_version()
            for node in site.nodes:
                node.kill()
            site.boot(*site.nodes)
            site.declare()
            site.ledger.begin_all(site.leader())
            yield site
            site.ledger.verify(site.leader())
            site.await_voters()
            for node in site.nodes:
                node.kill_host()
            for node in site.nodes:
                command(node, "store", "check", "--config", node.config_path)

    @contextlib.contextmanager
    def loaded(self, site: Site) -> Iterator[Tally]:
        with site.ledger.load(site.nodes, CALLERS) as tally:
            site.wait(lambda: tally.turns, "no turns")
            yield tally
        self.counts["acknowledged turns"] += tally.turns

    def await_round(self, site: Site, tally: Tally) -> None:
        """Wait for as many turns as there are agents."""
        site.await_voters()
        enough = tally.turns + CONVERSATIONS
        site.wait(lambda: tally.turns >= enough, "the agents do not serve")

    def cut(self, site: Site, victims: Sequence[LocalNode], moment: str) -> None:
        canaries = [state_of(node) / "canary" for node in victims]
        for node in victims:
            node.signal(signal.SIGSTOP)  # or it would see its disk fail
        for node, canary in zip(victims, canaries, strict=True):
            canary.write_text("unsynced")
            self.disks[node].shut_down()
        for node in victims:
            node.kill()
            self.disks[node].remount()
        self.counts["cuts"] += 1
        self.counts["cuts that left a migration unfinished"] += not all(map(is_migrated, victims))
        self.counts[f"cuts of {len(victims)} of 3 voters"] += 1
        self.counts[f"cuts at {moment}"] += 1
        self.counts["cuts that dropped an unsynced file"] += not all(
            each.exists() and each.read_text() for each in canaries
        )
        for each in canaries:
            each.unlink(missing_ok=True)
        say(f"cut {self.counts['cuts']}: {' '.join(node.name for node in victims)}, at {moment}")
        site.boot(*victims)

    def cuts(self, count: int) -> None:
        with self.unmigrated() as site, self.loaded(site) as tally:
            site.wait(lambda: not any(map(is_migrated, site.nodes)), "no snapshots with data")
            with site.leader().client() as client:
                client.call("upgrade.finish")
            for number in range(count):
                victims = self.chance.sample(site.nodes, self.chance.choice((1, 2, 3, 3, 3)))
                if number < MIGRATION_CUTS_MAX and not is_migrated(victims[0]):
                    moment = "the migration"
                else:
                    self.await_round(site, tally)
                    moment = self.chance.choice(list(MOMENTS))
                await_change(victims[0], MOMENTS.get(moment, f"{DATABASE}-wal"))
                time.sleep(self.chance.expovariate(1 / (0.002 if moment in MOMENTS else 0.2)))
                self.cut(site, victims, moment)
            self.await_round(site, tally)
            if damaged := [node.name for node in site.nodes if DAMAGED in node.log()]:
                raise Violation(f"a cut has damaged the database of {', '.join(damaged)}")

    def flip(self, node: LocalNode, part: str, count: int) -> None:
        (path,) = state_of(node).glob(f"{DATABASE}-wal" if part == "WAL" else DATABASE)
        data = bytearray(path.read_bytes())
        ranges = list(filter(None, offsets_in(bytes(data), part)))
        if not ranges:  # such as a WAL that was just emptied
            return
        offsets = {self.chance.choice(self.chance.choice(ranges)) for _ in range(count)}
        for offset in offsets:
            data[offset] ^= 1 << self.chance.randrange(8)
        path.write_bytes(data)
        self.counts["bits"] += len(offsets)
        self.counts[f"bits, {part}"] += len(offsets)
        say(f"{node.name}, {part}: {len(offsets)} bits, from byte {min(offsets)} to {max(offsets)}")

    def flips(self, count: int) -> None:
        with self.unmigrated() as site:
            command(site.leader(), "upgrade", "--finish")
            with self.loaded(site):
                site.wait(lambda: all(map(is_migrated, site.nodes)), "no migration")
            parts = itertools.cycle(BITS)
            while (left := count - self.counts["bits"]) > 0:
                part = next(parts)
                self.damage_and_serve(site, part, min(left, BITS[part]))

    def damage_and_serve(self, site: Site, part: str, bits: int) -> None:
        node = self.chance.choice(site.others(site.leader()))
        if part == "WAL":
            with site.ledger.load([site.leader()], CALLERS):
                await_change(node, "snapshot*.snap")  # it needs pages that are only in the WAL
                node.kill()
        else:
            node.stop()  # this empties the WAL, whose pages would hide the damage
        logged = len(node.log())
        self.flip(node, part, bits)
        site.boot(node)
        site.await_voters()

        site.wait(lambda: try_to_lead(site, node), f"{node.name} does not lead")
        with self.loaded(site) as tally:
            self.await_round(site, tally)
        self.counts["turns that failed after flips"] += len(tally.errors)
        site.ledger.verify(node)
        site.wait(lambda: DAMAGED not in node.log()[logged:].rpartition(REPAIRED)[2], "no repair")
        self.counts["restarts with flipped bits"] += 1
        self.counts["restarts with a repair"] += REPAIRED in node.log()[logged:]
        node.stop()
        command(node, "store", "check", "--config", node.config_path)
        site.boot(node)
        site.await_voters()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cuts", type=int, default=100)
    parser.add_argument("--bits", type=int, default=1000)
    parser.add_argument("--logs", type=Path, help="keep what the hosts logged in this directory")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    args = parser.parse_args()
    if min(args.cuts, args.bits) < 0 or not args.cuts + args.bits:
        parser.error("--cuts and --bits are counts, and only one of them may be 0")
    require("pages")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    say(f"seed {args.seed}")
    with tempfile.TemporaryDirectory(prefix="muster-pages-") as top:
        trial = Trial(Path(top), args.seed, args.logs)
        try:
            for left in range(args.cuts, 0, -CUTS_PER_CLUSTER):
                trial.cuts(min(left, CUTS_PER_CLUSTER))
            if args.cuts and not trial.counts["cuts that dropped an unsynced file"]:
                raise Violation("no cut has dropped the file that was written just before it")
            if args.bits:
                trial.flips(args.bits)
        except (Violation, MusterError) as error:
            print(f"pages: {error}", file=sys.stderr)
            return 1
        finally:
            for name, count in sorted(trial.counts.items()):
                print(f"{count:8}  {name}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
