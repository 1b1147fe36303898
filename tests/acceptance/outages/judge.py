"""The judge of `outages`. It reads the records of one event, and imports nothing of muster."""

import enum
import itertools
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from hostkit.ledger import Ledger, Period, clock, overlapping, repeated

STACK = "wiki"
SILENCE_S = 5.0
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
    requests: Ledger
    """Also the earlier ones, except those that an earlier event has lost."""
    kept: Sequence[str]
    """The tokens that the stack has."""
    announced: Collection[Period] = ()
    has_ingress_stopped: bool = False

    def has_stopped(self, run: Run) -> bool:
        """Whether it has ended or stood still."""
        times = [*(at for at in run.beats if at > self.began - SILENCE_S), self.ended]
        return run.is_graceful or any(b - a > SILENCE_S for a, b in itertools.pairwise(times))


def objections(evidence: Evidence, aim: Aim) -> Iterator[str]:
    yield from _twice(evidence)
    excused = evidence.announced if aim is Aim.ANNOUNCED else ()
    if lost := evidence.requests.lost(evidence.kept, excused):
        yield f"{len(lost)} writes are lost, {_span([each.ended for each in lost])}"
    if aim is Aim.ANNOUNCED:
        return
    for run in filter(evidence.has_stopped, evidence.runs):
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
    if not runs or not evidence.requests.acknowledged():
        yield "the stack or the visitor has left no records"
    for _, *times in overlapping(Period(STACK, run.beats[0], run.beats[-1]) for run in runs):
        yield f"the stack ran twice {_span(times)}"
    if repeated(evidence.kept):
        yield "the stack has a write twice"


def _not_moved(evidence: Evidence) -> Iterator[str]:
    runs = _stack_runs(evidence)
    hosts = [run.host for run in runs]
    if len(hosts) != 2 or hosts[0] == hosts[1]:
        yield f"the stack should move once, but ran on {hosts}"
    elif not runs[0].is_graceful:
        yield f"the stack was killed on {hosts[0]}"


def _noticed(evidence: Evidence) -> Iterator[str]:
    if failed := [each for each in evidence.requests.failed() if each.ended > evidence.began]:
        yield f"{len(failed)} requests have failed, such as {failed[0]}"
    elif (gap_s := evidence.requests.gap_s(evidence.began, evidence.ended)) > SILENCE_S:
        yield f"the visitor has waited for {gap_s:.1f} s"


def _span(times: Sequence[float]) -> str:
    return f"from {clock(times[0])} to {clock(times[-1])}"
