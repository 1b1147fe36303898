"""Run daemons under faults, check the clients' history, and print a report.

Run by `make nemesis FOR=10m SEED=1`. The exit code is 0 if all checks pass, 1 if not, and 2 if this
machine lacks something.
"""

from __future__ import annotations

import argparse
import collections
import itertools
import random
import signal
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from hostkit.network import can_make_namespaces
from muster.control.cli.parser import seconds
from muster.node.commands.local_cluster import LocalNode, ask, wait_for
from muster_protocol.errors import LocalError
from muster_simulator.checkers.explanation import timeline
from muster_simulator.checkers.history import Budget, ClientHistory, Verdict
from muster_simulator.checkers.verdict import check_history
from nemesis.faults import SILENT, Nemesis, PlannedFault
from nemesis.hosts import SHAPES, Hosts, hosts
from nemesis.load import Load
from nemesis.logs import Logs
from nemesis.programs import Programs
from testkit.daemons import answer_of
from testkit.wall_clock import PACKAGE, WallClock, is_stepped, library

GAP_S: Final = (0.5, 4.0)
"""The time between the end of a fault and the next one. Sometimes it is too short for the cluster
to recover."""

BOTH: Final = 0.3
"""The probability that two faults begin together."""

RECOVER_S: Final = 60.0
AFTER_S: Final = 3.0
"""How long after its end a fault may still delay answers."""

CHECK_TIMEOUT_S: Final = 120.0


@dataclass(slots=True)
class Done:
    """A fault that happened, and its effects."""

    kind: str
    began: float
    until: float = 0.0
    """The time when its effects have ended, or the next fault begins."""

    is_alone: bool = True
    elections: int = 0
    """The number of elections from its beginning to that of the next fault."""

    was_voter: bool = False
    lost_seat: bool = False
    """Whether its node lost its seat while the fault lasted."""

    @property
    def seat(self) -> str:
        if not self.was_voter:
            return "had no seat"
        return "lost its seat" if self.lost_seat else "kept its seat"


def main() -> int:
    parser = argparse.ArgumentParser(prog="nemesis", description=__doc__)
    parser.add_argument("--for", dest="for_s", type=seconds, default=60.0, metavar="T")
    parser.add_argument("--seed", default=str(time.time_ns() % 1_000_000))
    parser.add_argument("--clients", type=int, default=10)
    parser.add_argument("--rate", type=float, default=200.0, help="operations a second together")
    parser.add_argument("--only", default="", metavar="WORD", help="in the names of the faults")
    parser.add_argument("--failover", choices=("default", "fast"), help="judge programs, not keys")
    parser.add_argument("--history", default="nemesis.jsonl", metavar="FILE")
    args = parser.parse_args()
    if missing := _missing():
        print(f"nemesis: {missing}", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    shape = random.Random(f"{args.seed}/shape").choice(SHAPES)
    only = f" ONLY={args.only!r}" if args.only else ""
    only += f" FAILOVER={args.failover}" if args.failover else ""
    settings = {"cluster": {"failover": args.failover}} if args.failover else {}
    print(f"nemesis, seed {args.seed}, {args.for_s:g} s: make nemesis FOR={args.for_s:g}s "
          f"SEED={args.seed}{only}\n{shape}", flush=True)  # fmt: skip
    with (
        tempfile.TemporaryDirectory(prefix="muster-nemesis-") as directory,
        hosts(Path(directory), shape, more=settings) as made,
    ):
        logs = Logs(made.nodes)
        try:
            load, faults, wrong = _run(made, logs, args)
        except LocalError as error:
            print(f"nemesis: {error}", file=sys.stderr)
            return 1
        wrong += logs.bad
        if wrong:
            print(f"what the nodes logged: {made.keep_logs(Path(args.history))}")
    wrong += load.bugs
    if not args.failover:  # the checker needs all changes of the store, also the scheduler's
        lines = "".join(f"{line}\n" for line in load.history.to_lines())
        Path(args.history).write_text(lines, encoding="utf-8")
        wrong += _judged(load, args.history)
    _report(load, faults, logs)
    for line in wrong:
        print(f"WRONG: {line}")
    print("ok: all checks passed" if not wrong else f"{len(wrong)} things are wrong")
    return 1 if wrong else 0


def _missing() -> str:
    """A message that says what this machine lacks; "" if nothing."""
    if not can_make_namespaces():
        return "needs root, iproute2, nftables and network namespaces"
    if library() is None:
        return f"steps of wall clocks need Debian's {PACKAGE}: apt-get install {PACKAGE}"
    with tempfile.TemporaryDirectory() as directory:
        if not is_stepped(WallClock(Path(directory) / "clock")):
            return f"{PACKAGE} does not step the clock of a process here"
    return ""


def _run(made: Hosts, logs: Logs, args: argparse.Namespace) -> tuple[Load, list[Done], list[str]]:
    """Found a cluster, cause faults, and end them all. Returns the load, the faults, and a line for
    everything that did not recover."""
    for node in made.nodes:
        made.start(node)
    made.cluster.wait_for_leader()
    programs = Programs(made) if args.failover else None
    if programs is not None:
        programs.start(args.failover)
    nemesis = Nemesis(made, random.Random(f"{args.seed}/faults"), args.only, programs)
    load = Load(made.nodes, clients=args.clients, rate_per_s=args.rate, seed=args.seed)
    with load:
        run = _Run(made, logs, nemesis, random.Random(f"{args.seed}/gaps"))
        run.hurt(args.for_s)
        nemesis.heal()
        print("  all faults end", flush=True)
        wrong = _recovered(made, load) + (programs.judge() if programs is not None else [])
    logs.read()
    run.count()
    return load, run.done, wrong


class _Run:
    """Causes one or two faults at a time, until the time is up."""

    def __init__(self, made: Hosts, logs: Logs, nemesis: Nemesis, rng: random.Random) -> None:
        self._logs = logs
        self._nemesis = nemesis
        self._rng = rng
        self._ids = {node.name: answer_of(node, "status").node for node in made.nodes}
        self._elections = 0
        self._last: list[Done] = []
        self.done: list[Done] = []

    def hurt(self, for_s: float) -> None:
        began = time.monotonic()
        while time.monotonic() - began < for_s:
            _pause(self._rng.uniform(*GAP_S))
            self._logs.read()
            self.count()
            self._do(
                [self._nemesis.next_fault() for _ in range(1 + (self._rng.random() < BOTH))], began
            )

    def count(self) -> None:
        """Count the elections since the last count as effects of the last faults, whose time is now
        over."""
        for done in self._last:
            done.until = min(done.until, time.monotonic())
            done.elections = self._logs.elections - self._elections
        self._elections = self._logs.elections

    def _do(self, drawn: Sequence[PlannedFault], began: float) -> None:
        self._last = []
        undos = []
        for fault in drawn:
            at = time.monotonic()
            print(f"  {at - began:7.1f} s  {fault.kind} {fault.whom} for {fault.lasts_s:.1f} s",
                  flush=True)  # fmt: skip
            done = Done(fault.kind, at, is_alone=len(drawn) == 1)
            done.was_voter = self._ids[fault.whom] in self._logs.voters
            self._last.append(done)
            undos.append((at + fault.lasts_s, done, fault, fault.begin()))
        for until, done, fault, undo in sorted(undos, key=lambda each: each[0]):
            _pause(until - time.monotonic())
            self._logs.read()
            done.lost_seat = done.was_voter and self._ids[fault.whom] not in self._logs.voters
            if fault.kind.startswith(SILENT):
                print(f"{'':12} {fault.whom} {done.seat}", flush=True)
            undo()
            done.until = time.monotonic() + AFTER_S
        self.done += self._last


def _recovered(made: Hosts, load: Load) -> list[str]:
    """Wait until there is a leader, every node answers, and the right number of nodes vote. Returns
    a line for everything that is missing."""
    try:
        wait_for(made.cluster.leader, RECOVER_S, "no leader after the heal")
    except LocalError as error:
        named = [f"{node.name} names {_leader_of(node)}" for node in made.nodes]
        return [f"{error}: {', '.join(named)}"]
    return [line for node in made.nodes if (line := _served(load, node))] + _seated(made)


def _seated(made: Hosts) -> list[str]:
    """Wait until the right number of nodes vote, and each node knows whether it votes, also after a
    return. Returns what is wrong, if anything."""
    descriptions: list[str] = []

    def settled() -> bool:
        replies = [ask(node, "raft") for node in made.nodes]
        leader = next((each for each in replies if each and each.role == "leader"), None)
        if leader is None or any(each is None for each in replies):
            return False
        voters = {row.id for row in leader.voters if row.role in ("leader", "voter")}
        vote = {each.node for each in replies if each.is_voter}
        problems = [f"{node.name}: {line}" for node in made.nodes for line in _problems(node)]
        descriptions[:] = [
            f"{len(voters)} vote, {len(leader.voters)} have seats, {len(vote)} say so",
            *problems,
        ]
        return voters == vote and len(leader.voters) == made.shape.voters

    try:
        wait_for(settled, RECOVER_S, f"not {made.shape.voters} voters after the heal")
    except LocalError as error:
        return [f"{error}: {'; '.join(descriptions)}"]
    return []


def _leader_of(node: LocalNode) -> str:
    """The leader that this node names."""
    status = ask(node, "status")
    return status.leader_name or "nobody" if status else "nobody, since it does not answer"


def _problems(node: LocalNode) -> list[str]:
    """The problems in the node's status."""
    status = ask(node, "status")
    return [problem.what for problem in status.problems] if status else ["no answer"]


def _served(load: Load, node: LocalNode) -> str:
    deadline = time.monotonic() + RECOVER_S
    while time.monotonic() < deadline:
        if load.ask_once(node, f"proof {node.name}"):
            return ""
        _pause(0.2)
    return f"{node.name} does not answer {RECOVER_S:.0f} s after the heal"


def _judged(load: Load, path: str) -> list[str]:
    deadline = time.monotonic() + CHECK_TIMEOUT_S
    budget = Budget(is_over=lambda: time.monotonic() > deadline)
    judgement = check_history(ClientHistory("registry", load.history.operations()), budget=budget)
    if judgement.verdict is Verdict.LINEARIZABLE:
        return []
    if judgement.explanation is None:
        return [f"the history was not judged: {judgement.why_unknown}"]
    why = judgement.explanation
    history = "; ".join(line.strip() for line in timeline(why.operations))
    return [f"not linearizable: key {why.key}: {why.why} {history}; muster check-history {path}"]


def _report(load: Load, faults: Sequence[Done], logs: Logs) -> None:
    outcomes = load.outcomes
    total = outcomes.ok + outcomes.failed + outcomes.unknown
    print(f"{total} operations: {outcomes.ok} answered, {outcomes.failed} "
          f"refused, {outcomes.unknown} unknown; {logs.elections} elections")  # fmt: skip
    silent = [fault for fault in faults if fault.kind.startswith(SILENT) and fault.was_voter]
    alone = [fault for fault in silent if fault.is_alone]
    print(f"voters silent for long: {len(silent)}, replaced: {_replaced(silent)}; "
          f"as the only fault: {len(alone)}, replaced: {_replaced(alone)}")  # fmt: skip
    print("wall clocks as logged: {:+,.0f} s to {:+,.0f} s".format(*logs.ahead_s))
    by_kind: dict[str, list[Done]] = collections.defaultdict(list)
    for fault in faults:
        by_kind[fault.kind].append(fault)
    print("longest time without an answer, in seconds; elections while it was the only fault")
    print(f"{'fault':16} {'times':>5} {'median':>7} {'worst':>6} {'alone':>6} {'elections':>9}")
    for kind, those in sorted(by_kind.items()):
        gaps = [_gap_s(load.answered_at, each.began, each.until) for each in those]
        elections = [each.elections for each in those if each.is_alone]
        print(f"{kind:16} {len(those):5} {statistics.median(gaps):7.2f} {max(gaps):6.2f} "
              f"{len(elections):6} {sum(elections):9}")  # fmt: skip


def _replaced(faults: Sequence[Done]) -> int:
    return sum(fault.lost_seat for fault in faults)


def _gap_s(answered_at: Sequence[float], began: float, until: float) -> float:
    """The longest time between two answers whose middle is between `began` and `until`. So a gap
    that is almost over when the next fault begins still counts for this fault. A gap that begins
    with the next fault does not."""
    gaps = (
        late - max(early, began)
        for early, late in itertools.pairwise(answered_at)
        if began < (early + late) / 2 < until
    )
    return max(gaps, default=0.0)


def _pause(seconds: float) -> None:
    threading.Event().wait(max(0.0, seconds))


if __name__ == "__main__":
    sys.exit(main())
