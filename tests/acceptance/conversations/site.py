"""Real daemons with the class of conversations, and what an operator does with them."""

from __future__ import annotations

import contextlib
import functools
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, TypeVar

from acceptance.conversations.ledger import NAME, Ledger
from acceptance.cuts import Violation
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster_protocol.programs.agent_names import shard_of
from testkit.daemons import answer_of

T = TypeVar("T")

PART: Final = 200
TIMEOUT_S: Final = 120.0
BULK_TIMEOUT_S: Final = 1800.0
"""For work that takes longer with more data."""


def state_of(node: LocalNode) -> Path:
    return node.directory / "state"


def disk_mib(node: LocalNode) -> float:
    blocks = 0
    for path in state_of(node).iterdir():
        with contextlib.suppress(FileNotFoundError):
            blocks += path.stat().st_blocks
    return blocks / 2048


def command(node: LocalNode, *argv: str | Path) -> None:
    """Run `muster` on this node. Errors: Violation if it fails."""
    program = sys.executable, "-m", "muster.control.cli.main", "--socket", node.socket
    done = subprocess.run([*program, *argv], capture_output=True, text=True, timeout=BULK_TIMEOUT_S)
    if done.returncode:
        raise Violation(f"muster {' '.join(map(str, argv))}: {done.stdout}{done.stderr}")


class Site:
    """Errors of all methods: Violation, MusterError."""

    def __init__(
        self, cluster: LocalCluster, ledger: Ledger, start: Callable[[LocalNode], None]
    ) -> None:
        """`start` starts a daemon."""
        self.cluster = cluster
        self.nodes = list(cluster.nodes)
        self.ledger = ledger
        self._start = start
        self._key_by_shard = {shard_of(key): key for key in ledger.counts}

    def boot(self, *nodes: LocalNode) -> None:
        for node in nodes:
            self._start(node)
            node.start_host()

    def wait(self, condition: Callable[[], T | None], what: str, timeout_s: float = TIMEOUT_S) -> T:
        """Wait for a condition, while all daemons must run."""

        def check() -> T | None:
            for node in self.nodes:
                if not node.is_running:
                    raise Violation(
                        f"{node.name} has ended ({node.wait()}): {node.last_log_line()}"
                    )
                node.restart_ended_worker()
            return condition()

        return wait_for(check, timeout_s, what)

    def leader(self) -> LocalNode:
        return self.wait(self.cluster.leader, "no leader")

    def others(self, node: LocalNode) -> list[LocalNode]:
        return [each for each in self.nodes if each is not node]

    def term(self) -> int:
        return int(answer_of(self.leader(), "raft").term)

    def await_voters(self, timeout_s: float = TIMEOUT_S) -> None:
        """Wait until each node votes, and has applied all that is committed now."""
        index = answer_of(self.leader(), "raft").commit_index

        def has_caught_up(node: LocalNode) -> bool:
            raft = ask(node, "raft")
            if raft and raft.states_diverged:
                raise Violation(f"the states of {raft.states_diverged} have diverged")
            votes = raft and any(row.is_me and row.role != "learner" for row in raft.voters)
            return bool(votes and raft.applied_index >= index)

        for node in self.nodes:
            what = f"{node.name} does not catch up"
            self.wait(functools.partial(has_caught_up, node), what, timeout_s)

    def await_version(self) -> None:
        def is_newest() -> bool:
            replies = [ask(node, "upgrade") for node in self.nodes]
            return all(each and each.version == each.newest for each in replies)

        self.wait(is_newest, "the cluster version does not rise")

    def call_each_shard(self, node: LocalNode) -> None:
        self.ledger.call(node, list(self._key_by_shard.values()))

    def declare(self) -> None:
        leader = self.leader()
        self.wait(
            lambda: len(answer_of(leader, "programs.list").hosts) == len(self.nodes), "no workers"
        )
        command(leader, "run", "--name", NAME, Path(__file__).with_name("program.py"))

    def fill(self) -> None:
        """Declare the class, and import all conversations. It stays stopped."""
        self.declare()
        leader = self.leader()
        command(leader, "stop", NAME)
        keys = list(self.ledger.counts)

        def import_part(start: int) -> None:
            with leader.client(TIMEOUT_S) as client:
                client.states.import_lines(NAME, self.ledger.lines(keys[start : start + PART]))

        with ThreadPoolExecutor(3) as pool:  # so the daemon never waits for its client
            list(pool.map(import_part, range(0, len(keys), PART)))
