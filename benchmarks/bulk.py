"""Backups, exports, restores and a joining voter (root).

Run by `make bench NAME=bulk`, as root. Each conversation has 100 entries. The cases:

- `etcd`: a backup and an export of a million entries, compared with `etcdctl snapshot save` of the
  same keys and values. Both systems have one node.
- `release`: `muster rm`, `muster restore --only`, an import and a joining voter, with 256 MiB on
  three voters, compared with the last release.
- `large`: one of 60,000 agents comes back from a backup of 2 GiB, compared with `sha256sum` of that
  backup. The steps of `release` then run once, without the import.

The exit code is 1 if data differ afterwards, or if a joining voter causes an election.
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import functools
import http.client
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

from acceptance.conversations import program
from acceptance.conversations.ledger import MESSAGES, Conversations
from muster.entry_points import WORKER
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, launch, wait_for
from support import etcd_cluster
from support.turns import Figures, compiled_release, in_turn, print_ratios
from testkit.daemons import answer_of
from testkit.releases import environment

LAST_RELEASE: Final = "0.6.0"
MUSTER: Final = Path(sys.executable).with_name("muster")
TIMEOUT_S: Final = 1800.0
ETCD_HOST: Final = "127.0.188.9"


def seconds(work: Callable[[], object]) -> float:
    began = time.monotonic()
    work()
    return time.monotonic() - began


class Side:
    """A cluster of one release with the class `chat`. It begins with one of its three nodes."""

    def __init__(self, cluster: LocalCluster, release: Path | None, chats: Conversations) -> None:
        self.cluster = cluster
        self.chats = chats
        self.first = cluster.nodes[0]
        self.backups = cluster.directory / "backups"
        self.export = cluster.directory / "chat.jsonl"
        self._environ = environment(release) if release else {}

    def muster(self, *arguments: str | Path, output: Path = Path(os.devnull)) -> None:
        argv = (MUSTER, "--socket", self.first.socket, *arguments)
        with output.open("wb") as file:
            environ = {**os.environ, **self._environ}
            done = subprocess.run(
                argv, env=environ, stdout=file, stderr=subprocess.PIPE, check=False
            )
        if done.returncode:
            sys.exit(f"bench bulk: muster {arguments[0]} has failed: {done.stderr.decode()}")

    def fill(self) -> None:
        self.first.start(self._environ)
        self.first.worker = launch(WORKER, self.first.config_path, environ=self._environ)
        self.first.start_keeper()
        self.cluster.wait_for_leader()
        wait_for(lambda: is_upgraded(self.first), TIMEOUT_S, "the cluster version stays old")
        self.muster("store", "limit", "4GiB")
        self.declare()
        self.chats.import_all(self.first)

    def declare(self) -> None:
        self.muster("run", "--name", "chat", program.__file__)
        self.muster("stop", "chat")

    def back_up(self) -> None:
        self.muster("backup", self.backups, "--keep", "1")

    def grow(self) -> None:
        for node in self.cluster.nodes[1:]:
            node.start(self._environ)
        wait_for(lambda: len(answer_of(self.first, "members").members) == 3, 60, "no members")
        self.muster("raft", "voters", "3")
        self.await_voters()

    def await_voters(self) -> None:
        """Wait until all nodes vote, and have applied all that is committed now."""
        index = answer_of(self.first, "raft").commit_index
        for node in self.cluster.nodes:
            wait_for(functools.partial(votes, node, index), TIMEOUT_S, f"{node.name} lags")

    def remove(self) -> None:
        self.muster("rm", "chat")
        is_gone = lambda: not answer_of(self.first, "states.usage").programs  # noqa: E731 (once)
        wait_for(is_gone, TIMEOUT_S, "chat stays")

    def restore(self) -> None:
        self.muster("restore", self.backups, "--only", "chat")
        self.await_voters()

    def replace_voter(self) -> Figures:
        """The time until a node with an empty disk votes: from its start, and from the moment at
        which it gets a seat. The leader waits some seconds before that, whatever the store has."""
        leader = self.cluster.wait_for_leader()
        node = next(each for each in self.cluster.nodes[1:] if each is not leader)
        node.stop()
        self.muster("forget", node.name)
        wait_for(lambda: len(answer_of(leader, "raft").voters) < 3, 60, "its seat stays")
        shutil.rmtree(node.directory / "state")
        (node.directory / "state").mkdir(mode=0o700)
        os.sync()
        term = answer_of(leader, "raft").term
        node.start(self._environ)

        def has_seat() -> bool:
            return any(row.name == node.name for row in answer_of(leader, "raft").voters)

        waiting_s = seconds(lambda: wait_for(has_seat, TIMEOUT_S, f"{node.name} gets no seat"))
        took_s = seconds(self.await_voters)
        if answer_of(leader, "raft").term != term:
            sys.exit("bench bulk: there was an election while a voter joined")
        return {"joining voter": waiting_s + took_s, "from its seat on": took_s}

    def cycle(self) -> Figures:
        """Remove the class, restore it, and replace a voter."""
        return {
            "rm": seconds(self.remove),
            "restore --only": seconds(self.restore),
            **self.replace_voter(),
        }

    def import_anew(self) -> float:
        self.remove()
        self.declare()
        return seconds(lambda: self.muster("state", "import", "chat", self.export))


def is_upgraded(node: LocalNode) -> bool:
    reply = ask(node, "upgrade")
    return reply is not None and reply.version == reply.newest


def votes(node: LocalNode, index: int) -> bool:
    raft = ask(node, "raft")
    is_voter = raft and any(row.is_me and row.role != "learner" for row in raft.voters)
    return bool(is_voter and raft.applied_index >= index)


@contextlib.contextmanager
def filled(
    directory: Path, network: str, chats: Conversations, release: Path | None = None
) -> Iterator[Side]:
    with LocalCluster(directory, 3, founders=1, network=network) as cluster:
        side = Side(cluster, release, chats)
        side.fill()
        yield side


@contextlib.contextmanager
def filled_etcd(directory: Path, export: Path) -> Iterator[str]:
    """The URL of one etcd node that has the entries of an export."""
    url, peer_url = f"http://{ETCD_HOST}:2379", f"http://{ETCD_HOST}:2380"
    argv = (
        *("etcd", f"--data-dir={directory}", f"--quota-backend-bytes={etcd_cluster.QUOTA_BYTES}"),
        *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}"),
        f"--listen-peer-urls={peer_url}",
    )
    connection = http.client.HTTPConnection(ETCD_HOST, 2379)

    def commits(entries: Mapping[str, str]) -> bool:
        pairs = [[base64.b64encode(s.encode()).decode() for s in each] for each in entries.items()]
        puts = [{"requestPut": {"key": key, "value": value}} for key, value in pairs]
        try:
            connection.request("POST", "/v3/kv/txn", json.dumps({"success": puts}))
        except ConnectionRefusedError:
            connection.close()
            return False
        return "header" in json.load(connection.getresponse())

    with subprocess.Popen(argv, stderr=subprocess.DEVNULL) as process, export.open("rb") as lines:
        try:
            for line in map(json.loads, lines):
                entries = {f"chat/{line['key']}/{k}": v for k, v in line["entries"].items()}
                wait_for(functools.partial(commits, entries), 30, "etcd takes no keys")
            yield url
        finally:
            process.kill()


def report(side: str, figures: Figures) -> Figures:
    print(f"{side}: " + ", ".join(f"{k} {v:.2f} s" for k, v in figures.items()), flush=True)
    return figures


def beside_etcd(top: Path, args: argparse.Namespace) -> None:
    chats = Conversations(round(10_000 * args.scale), 200)
    with contextlib.ExitStack() as stack:
        side = stack.enter_context(filled(top / "muster", "127.0.188", chats))
        export = functools.partial(side.muster, "state", "export", "chat", output=side.export)
        export()
        url = stack.enter_context(filled_etcd(top / "etcd", side.export))
        argv = ("etcdctl", f"--endpoints={url}", "snapshot", "save", top / "snapshot.db")
        environ = {**os.environ, "ETCDCTL_API": "3"}
        save = functools.partial(subprocess.run, argv, env=environ, check=True, capture_output=True)
        steps = {"snapshot": save, "backup": side.back_up, "export": export}
        rounds: dict[str, list[Figures]] = {"muster": [], "etcd": []}
        args.ready()
        for number in range(args.rounds):
            took = {}
            for step in in_turn(list(steps), number):
                os.sync()  # or a step would wait for the files of the one before
                took[step] = seconds(steps[step])
            rounds["muster"].append(report("both", took))
            rounds["etcd"].append(dict.fromkeys(took, took["snapshot"]))
        chats.verify(side.first)
    title = f"{len(chats.counts) * MESSAGES:,} entries"
    print_ratios(title, rounds, {"backup": "backup", "export": "export"})


def beside_release(top: Path, args: argparse.Namespace) -> None:
    chats = Conversations(round(9_000 * args.scale), 200)
    with contextlib.ExitStack() as stack:
        release = stack.enter_context(compiled_release(LAST_RELEASE))
        sides = {
            "muster": stack.enter_context(filled(top / "muster", "127.0.190", chats)),
            LAST_RELEASE: stack.enter_context(filled(top / "old", "127.0.189", chats, release)),
        }
        for side in sides.values():
            side.back_up()
            side.muster("state", "export", "chat", output=side.export)
            side.grow()
        rounds: dict[str, list[Figures]] = {name: [] for name in sides}
        args.ready()
        for number in range(args.rounds):
            for name in in_turn(list(sides), number):
                figures = sides[name].cycle()
                if number == args.rounds - 1:
                    chats.verify(sides[name].first)
                    figures["import"] = sides[name].import_anew()
                rounds[name].append(report(name, figures))
    print_ratios("three voters", rounds, {name: name for name in rounds["muster"][0]})
    last = {name: each[-1:] for name, each in rounds.items()}
    print_ratios("three voters, one round", last, {"import": "import"})


def large(top: Path, args: argparse.Namespace) -> None:
    chats = Conversations(round(60_000 * args.scale), 250)
    key = max(chats.counts)
    with filled(top, "127.0.191", chats) as side:
        side.back_up()
        (store,) = side.backups.glob("*/store")
        side.muster("start", "chat")

        def restore_one() -> None:
            where = ("--backup", side.backups, "--key", key)
            side.muster("state", "export", "chat", *where, output=side.export)
            side.muster("state", "import", "chat", side.export, "--replace")

        checksum = functools.partial(
            subprocess.run, ("sha256sum", store), check=True, capture_output=True
        )
        rounds: dict[str, list[Figures]] = {"muster": [], "sha256sum": []}
        args.ready()
        for number in range(args.rounds):
            side.muster("call", f"chat/{key}", "begin", 'entries={"000000": "a mistake"}')
            for name in in_turn(list(rounds), number):
                took_s = seconds(restore_one if name == "muster" else checksum)
                rounds[name].append(report(name, {"time": took_s}))
        print_ratios(f"one agent of {store.stat().st_size >> 20} MiB", rounds, {"time": "time"})
        chats.verify(side.first)
        side.muster("stop", "chat")
        side.grow()
        report("muster", side.cycle())
        chats.verify(side.first)


CASES: Final = {"etcd": beside_etcd, "release": beside_release, "large": large}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=CASES, help="default: all cases")
    parser.add_argument("--scale", type=float, default=1.0, help="0.1 for a tenth of the data")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--pause",
        dest="ready",
        action="store_const",
        const=lambda: input("the data are ready: press Enter to measure\n"),
        default=lambda: None,
        help="wait before measuring, to attach a profiler or until the machine is quiet",
    )
    args = parser.parse_args()
    if args.scale < 0.001 or args.rounds < 1:
        parser.error("--scale must be at least 0.001, and --rounds at least 1")
    if os.geteuid():
        sys.exit("bench bulk: it needs root")
    cases = [args.only] if args.only else list(CASES)
    programs = {"etcd": "etcd-server", "etcdctl": "etcd-client"}
    if "etcd" in cases and (missing := etcd_cluster.missing(programs)):
        sys.exit(f"bench bulk: {missing}")
    for case in cases:
        with tempfile.TemporaryDirectory(prefix="muster-bulk-") as top:
            CASES[case](Path(top), args)


if __name__ == "__main__":
    main()
