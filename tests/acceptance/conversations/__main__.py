"""A class with gigabytes of conversations: `make acceptance NAME=conversations`, as root.

Two clusters take turns: a large one, and one with 600 conversations. Each daemon has the memory
limit of its unit, which also bounds its page cache. A turn reads all 100 messages of its agent,
adds two, and deletes the two oldest. Each reply is compared with a ledger.

600 agents would all stay awake. So one comparison puts the agents of both clusters to sleep right
after each turn, and another one leaves them alone. Memory is the peak of the anonymous memory of
one daemon of the large cluster, with its children.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import shutil
import signal
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from acceptance.catalog import require
from acceptance.conversations.ledger import AT_ONCE_S, NAME, Ledger, Tally
from acceptance.conversations.site import BULK_TIMEOUT_S, Site, command, disk_mib, state_of
from acceptance.cuts import Violation, positive, say
from muster.node.commands.local_cluster import POLL_INTERVAL_S, LocalCluster, LocalNode
from muster_protocol.agents.shard import IDLE_TIMEOUT_S
from muster_protocol.errors import MusterError
from testkit.daemons import answer_of
from testkit.memory_limits import anonymous_mib, limited
from testkit.recording import Record, add_record_option, recording

UNIT_BYTES_MAX: Final = 2**30
STEADY_MIB_MAX: Final = 300
BUSY_MIB_MAX: Final = 450
EMPTY_MIB_MAX: Final = 200
"""The journal, the flight record and the reserve for a full disk stay without any agent."""

TURNS_RATIO_MIN: Final = 0.3
"""This only finds a regression. The aim is 0.6, and decision 52 says why muster misses it."""

RESTART_RATIO_MAX: Final = 3.0
"""The same holds here, for an aim of 2. A round's time depends on the age of the last snapshot."""

FEW: Final = 600
CALLERS: Final = 64
SAVES_PER_S: Final = 200
IN_A_ROW: Final = 10
"""During a replacement, each conversation goes on for so many turns. Two cores cannot wake 200
agents a second beside three voters and a catch-up."""

LEDGER: Final = "ledger.json"


def await_shards(site: Site) -> list[LocalNode]:
    """Wait until all shards answer, and return their hosts."""

    def hosts() -> list[LocalNode]:
        (row,) = answer_of(site.leader(), "programs.list").programs
        names = {each.node for each in row.copies}
        return [node for node in site.nodes if row.state == "running" and node.name in names]

    site.wait(hosts, "the shards do not run")
    site.call_each_shard(site.leader())
    return site.wait(hosts, "the shards have stopped")


def restart_s(site: Site) -> float:
    """From the start of a killed follower until it has replayed its journal and caught up."""
    node = site.others(site.leader())[0]
    node.kill()
    began = time.monotonic()
    site.boot(node)
    site.await_voters()
    return time.monotonic() - began


def failover_s(site: Site) -> float:
    """From the death of a host with shards until each shard has saved a turn. That is the leader,
    unless it has died in an earlier round, and has no shards yet."""
    hosts = await_shards(site)
    node = leader if (leader := site.leader()) in hosts else hosts[0]
    began = time.monotonic()
    node.kill_host()
    site.call_each_shard(site.others(node)[0])
    took_s = time.monotonic() - began
    site.boot(node)
    site.await_voters()
    return took_s


class Trial:
    """The steps, and the aims that they have missed. Errors of all: Violation, MusterError."""

    def __init__(
        self, args: argparse.Namespace, record: Record, stack: contextlib.ExitStack
    ) -> None:
        self.args = args
        self.record = record
        self.groups: dict[LocalNode, Path] = {}
        top = args.dir or stack.enter_context(tempfile.TemporaryDirectory(prefix="muster-chat-"))
        self.large = stack.enter_context(self._site(Path(top), args.conversations, "127.0.141"))
        self.small = stack.enter_context(self._site(Path(top), FEW, "127.0.142"))

    @contextlib.contextmanager
    def _site(self, top: Path, conversations: int, network: str) -> Iterator[Site]:
        directory = top.absolute() / f"{conversations}x{self.args.message_bytes}"
        ledger = Ledger(conversations, self.args.message_bytes)
        saved = directory / LEDGER
        if saved.exists():
            ledger.counts = json.loads(saved.read_text())
        with contextlib.ExitStack() as stack:
            cluster = LocalCluster(directory, 3, founders=1, network=network)
            for node in cluster.nodes:
                self.groups[node] = stack.enter_context(limited(UNIT_BYTES_MAX))
            site = Site(stack.enter_context(cluster), ledger, self._start)
            if not saved.exists():
                del site.nodes[1:]  # an import costs each voter far more than a catch-up
            site.boot(*site.nodes)
            try:
                yield site
            finally:
                if saved.exists():
                    saved.write_text(json.dumps(ledger.counts))

    def _start(self, node: LocalNode) -> None:
        node.prefix = "sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', str(self.groups[node])
        node.start()
        node.prefix = ()

    def report(self, name: str, value: float, *, least: float = 0, most: float = math.inf) -> None:
        self.record.add(name, value=value)
        text = f"{name}: {round(value, 2):g}"
        if not least <= value <= most:
            text += f", which MISSES the aim of {least or most:g}"
            self.record.failures.append(text)
        say(text)

    @contextlib.contextmanager
    def watched(self, name: str, mib_max: int = BUSY_MIB_MAX) -> Iterator[None]:
        """Report the time, the memory and the elections of the large cluster during the block."""
        has_ended = threading.Event()
        groups = [self.groups[node] for node in self.large.nodes]

        def sample() -> float:
            peak = max(map(anonymous_mib, groups))
            while not has_ended.wait(POLL_INTERVAL_S):
                peak = max(peak, *map(anonymous_mib, groups))
            return peak

        term = self.large.term()
        began = time.monotonic()
        with ThreadPoolExecutor(1) as pool:
            sampling = pool.submit(sample)
            try:
                yield
            finally:
                has_ended.set()
                self.report(f"{name}, s", time.monotonic() - began)
                self.report(f"{name}, MiB of memory", sampling.result(), most=mib_max)
        self.report(f"{name}, elections", self.large.term() - term, most=0)

    @contextlib.contextmanager
    def loaded(
        self,
        name: str,
        nodes: Sequence[LocalNode],
        callers: int,
        per_s: float = math.inf,
        *,
        in_a_row: int = 1,
    ) -> Iterator[Tally]:
        began = time.monotonic()
        with self.large.ledger.load(nodes, callers, per_s=per_s, in_a_row=in_a_row) as tally:
            yield tally
        least = 0.9 * per_s if math.isfinite(per_s) else 0
        self.report(f"{name}, turns/s", tally.turns / (time.monotonic() - began), least=least)
        self.report(f"{name}, slowest turn, s", tally.slowest_s)
        if tally.errors:
            self.report(f"{name}, failed turns ({tally.errors[0]})", len(tally.errors), most=0)

    def compare(self, name: str, measure: Callable[[Site], float], **aim: float) -> None:
        sides = {"large": self.large, "small": self.small}
        ratios = []
        for number in range(self.args.rounds):
            values = {side: measure(sides[side]) for side in sorted(sides, reverse=number % 2 == 1)}
            self.record.add(name, **values)
            say(f"{name}: {values['large']:.2f}, and {values['small']:.2f} with {FEW}")
            ratios.append(values["large"] / values["small"])
        self.report(f"{name} ÷ the same with {FEW}", statistics.median(ratios), **aim)

    def fill(self) -> None:
        for site in (self.small, self.large):
            site.await_version()
            saved = site.cluster.directory / LEDGER
            if not saved.exists():
                command(site.leader(), "store", "limit", f"{self.args.limit_gib}GiB")
                with self.watched("import") if site is self.large else contextlib.nullcontext():
                    site.fill()
                saved.write_text(json.dumps(site.ledger.counts))
                site.nodes = site.cluster.nodes
                site.boot(*site.nodes[1:])
                with site.leader().client() as client:
                    client.call("raft.voters", size=3)
            with self.watched("catch-up") if site is self.large else contextlib.nullcontext():
                site.await_voters(BULK_TIMEOUT_S)
            command(site.leader(), "start", NAME)
            site.ledger.idle_s = AT_ONCE_S  # or the shards would check again only in a minute
            await_shards(site)
            site.ledger.idle_s = IDLE_TIMEOUT_S
        self.report(
            "store, MiB", answer_of(self.large.leader(), "states.usage").store_bytes / 2**20
        )
        self.report("disk, MiB", max(map(disk_mib, self.large.nodes)))

    def _turns_per_s(self, site: Site, idle_s: float) -> float:
        site.ledger.idle_s = idle_s
        with site.ledger.load(site.nodes, CALLERS) as tally:
            site.wait(lambda: tally.turns >= FEW, "no turns")
            turns, woken = tally.turns, tally.woken
            time.sleep(self.args.seconds)  # the load is measured for this long
            turns, woken = tally.turns - turns, tally.woken - woken
        site.ledger.idle_s = IDLE_TIMEOUT_S
        if tally.errors:
            raise Violation(f"{len(tally.errors)} turns have failed: {tally.errors[0]}")
        if idle_s < IDLE_TIMEOUT_S and woken < 0.95 * turns:
            raise Violation(f"only {woken} of {turns} turns found their agent asleep")
        return float(turns / self.args.seconds)

    def turns(self) -> None:
        self.compare(
            "turns/s, all asleep",
            lambda site: self._turns_per_s(site, AT_ONCE_S),
            least=TURNS_RATIO_MIN,
        )
        self.compare("turns/s, left awake", lambda site: self._turns_per_s(site, IDLE_TIMEOUT_S))

    def memory(self) -> None:
        nodes = self.large.nodes
        with self.watched("heavy saves"), self.loaded("heavy saves", nodes, 4 * CALLERS):
            time.sleep(6 * self.args.seconds)  # the load is measured for this long
        with self.watched("steady", STEADY_MIB_MAX), self.loaded("steady", nodes, 4, 20):
            time.sleep(self.args.seconds)  # the load is measured for this long

    def restart(self) -> None:
        def after_turns(site: Site) -> float:
            self._turns_per_s(site, IDLE_TIMEOUT_S)
            return restart_s(site)

        self.compare("restart, s", after_turns, most=RESTART_RATIO_MAX)

    def failover(self) -> None:
        self.compare("failover, s", failover_s, most=1.2)

    def backup(self) -> None:
        leader = self.large.leader()
        with tempfile.TemporaryDirectory(dir=self.large.cluster.directory) as directory:
            with self.watched("backup"), self.loaded("backup", self.large.nodes, 4, 20):
                command(leader, "backup", directory)
            command(leader, "backup", "check", directory)

    def replace(self) -> None:
        site = self.large
        leader = site.leader()
        node = site.others(leader)[0]
        former = answer_of(node, "raft").node
        with self.watched("replacement"):
            node.kill_host()
            command(leader, "raft", "remove", former)
            for name in (state_of(node), node.directory / "worker"):
                shutil.rmtree(name)
            site.call_each_shard(leader)
            with self.loaded(
                "replacement", site.others(node), CALLERS, SAVES_PER_S, in_a_row=IN_A_ROW
            ):
                site.boot(node)
                site.await_voters(BULK_TIMEOUT_S)
                site.await_voters()  # also with what was saved meanwhile

    def export(self) -> None:
        with self.watched("export"):
            self.large.ledger.verify(self.large.leader())

    def remove(self) -> None:
        site = self.large
        (site.cluster.directory / LEDGER).unlink()

        def has_returned() -> bool:
            is_small = max(map(disk_mib, site.nodes)) <= EMPTY_MIB_MAX
            return is_small and not answer_of(site.leader(), "states.usage").programs

        with self.watched("removal"):
            command(site.leader(), "rm", NAME)
            site.wait(has_returned, "the disk space does not return", BULK_TIMEOUT_S)
        self.report("disk after the removal, MiB", max(map(disk_mib, site.nodes)))


STEPS: Final = {
    "turns": Trial.turns,
    "memory": Trial.memory,
    "restart": Trial.restart,
    "failover": Trial.failover,
    "replace": Trial.replace,
    "backup": Trial.backup,
    "export": Trial.export,
    "remove": Trial.remove,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--conversations", type=positive, default=60_000)
    parser.add_argument("--message-bytes", type=positive, default=250, help="1300 fill 8 GiB")
    parser.add_argument("--limit-gib", type=positive, default=4, help="of the store")
    parser.add_argument("--rounds", type=positive, default=3, help="of each comparison")
    parser.add_argument("--seconds", type=positive, default=10, help="of a round of turns")
    parser.add_argument("--only", nargs="+", choices=STEPS, default=list(STEPS))
    parser.add_argument("--dir", type=Path, help="keep the clusters here, filled until `remove`")
    add_record_option(parser)
    args = parser.parse_args()
    if args.conversations <= FEW:
        parser.error(f"--conversations must be more than {FEW}")
    require("conversations")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    try:
        with recording("conversations", args) as record, contextlib.ExitStack() as stack:
            trial = Trial(args, record, stack)
            trial.fill()
            for name in filter(args.only.__contains__, STEPS):
                STEPS[name](trial)
    except (Violation, MusterError) as error:
        print(f"conversations: {error}", file=sys.stderr)
        return 1
    for text in record.failures:
        print(f"conversations: {text}", file=sys.stderr)
    return 1 if record.failures else 0


if __name__ == "__main__":
    sys.exit(main())
