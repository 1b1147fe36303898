"""The judge of `outages`. It reads the records of one event, and imports nothing of muster."""

from __future__ import annotations

import enum
import itertools
import time
from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

from acceptance.site.records import Period, Request

STACK: Final = "wiki"
SILENCE_S: Final = 5.0
"""A program or a visitor that records nothing for so long stands still."""


class Aim(enum.Enum):
    """The result that an event must have. With each, the stack never runs twice."""

    UNNOTICED = "no program stops, and no request fails"
    RUNS_ON = "no program stops"
    MOVES = "the stack stops gracefully and moves with all writes, and the other programs stay"
    ANNOUNCED = "each lost write lies in an announced period"


class Run(NamedTuple):
    """The life of one process. `beats`: the times that it has recorded, at least one."""

    program: str
    host: str
    beats: Sequence[float]
    is_graceful: bool = False


class Evidence(NamedTuple):
    """The records from the start of a fault until some time after the recovery."""

    began: float
    ended: float
    runs: Sequence[Run]
    requests: Sequence[Request]
    writes: Sequence[Request]
    """All acknowledged requests, also earlier ones, except those that an earlier event has lost."""
    ledger: Sequence[str]
    announced: Collection[Period] = ()
    has_ingress_stopped: bool = False

    @property
    def failed(self) -> list[Request]:
        return [each for each in self.requests if each.error]

    @property
    def lost(self) -> list[Request]:
        kept = set(self.ledger)
        return [each for each in self.writes if each.token not in kept]

    @property
    def stopped(self) -> list[Run]:
        """The runs that have ended or stood still."""
        return [run for run in self.runs if self._longest_gap_s(run) > SILENCE_S or run.is_graceful]

    @property
    def unanswered_s(self) -> float:
        """The longest time in which the visitor got no answer."""
        return _gap_s([self.began, *(x.ended for x in self.requests if not x.error), self.ended])

    def _longest_gap_s(self, run: Run) -> float:
        return _gap_s([*(at for at in run.beats if at > self.began - SILENCE_S), self.ended])


def objections(evidence: Evidence, aim: Aim) -> Iterator[str]:
    yield from _twice(evidence)
    yield from _lost(evidence, evidence.announced if aim is Aim.ANNOUNCED else ())
    if aim is Aim.ANNOUNCED:
        return
    for run in evidence.stopped:
        if aim is not Aim.MOVES or run.program != STACK:
            yield f"{run.program} stopped or stood still on {run.host}: {_span(run.beats)}"
    if aim is Aim.MOVES:
        yield from _not_moved(evidence)
    elif evidence.has_ingress_stopped:
        yield "the ingress has stopped"
    if aim is Aim.UNNOTICED:
        yield from _noticed(evidence)


def _stack_runs(evidence: Evidence) -> list[Run]:
    return sorted((x for x in evidence.runs if x.program == STACK), key=lambda x: x.beats[0])


def _twice(evidence: Evidence) -> Iterator[str]:
    runs = _stack_runs(evidence)
    if not runs or not evidence.writes:
        yield "the stack or the visitor has left no records"
    for one, other in itertools.pairwise(runs):
        if other.beats[0] < one.beats[-1]:
            yield f"the stack ran twice {_span([other.beats[0], one.beats[-1]])}"
    if len(set(evidence.ledger)) < len(evidence.ledger):
        yield "the ledger has a write twice"


def _lost(evidence: Evidence, excused: Collection[Period]) -> Iterator[str]:
    lost = [x for x in evidence.lost if not any(p.overlaps(x.began, x.ended) for p in excused)]
    if lost:
        yield f"{len(lost)} writes are lost, {_span([each.ended for each in lost])}"


def _not_moved(evidence: Evidence) -> Iterator[str]:
    runs = _stack_runs(evidence)
    hosts = [run.host for run in runs]
    if len(hosts) != 2 or hosts[0] == hosts[1]:
        yield f"the stack should move once, but ran on {hosts}"
    elif not runs[0].is_graceful:
        yield f"the stack was killed on {hosts[0]}"


def _noticed(evidence: Evidence) -> Iterator[str]:
    if failed := evidence.failed:
        span = _span([each.began for each in failed])
        yield f"{len(failed)} requests have failed {span}, the first with {failed[0].error}"
    elif evidence.unanswered_s > SILENCE_S:
        yield f"the visitor has waited for {evidence.unanswered_s:.1f} s"


def _gap_s(times: Sequence[float]) -> float:
    return max((b - a for a, b in itertools.pairwise(times)), default=0.0)


def _span(times: Sequence[float]) -> str:
    first, last = (time.strftime("%T", time.localtime(at)) for at in (times[0], times[-1]))
    return f"from {first} to {last}"
