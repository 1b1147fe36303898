"""Targets: the latency and the share of errors that the calls of an agent have to meet.

Hosts do not know the targets. They report a histogram of their calls, so the leader can add up all
instances, and a new target applies to the last calls at once.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_left
from collections.abc import Collection
from typing import Final

import msgspec

from muster_protocol.errors import UsageError
from muster_protocol.programs.exchange import CallStats
from muster_protocol.programs.records import Program
from muster_protocol.programs.workloads import is_agent

TARGETS_MAX: Final = 8
"""A program has at most so many targets. Its problem names all that it misses."""

EXCESS_MIN: Final = 5
"""A target is clearly missed only with so many more misses than it allows."""

_DECADE: Final = (*range(100, 200, 10), 200, 220, 240, *range(250, 500, 25), *range(500, 1_000, 50))
BUCKET_BOUNDS_S: Final = tuple(step * 10**power / 10**7 for power in range(9) for step in _DECADE)
"""The upper bounds of the histogram's buckets, from 10 µs to over two hours. Each is at most 10 %
above the last, and round times are among them. The indexes are sent to other releases."""

_NUMBER: Final = r"([0-9]{1,9}(?:\.[0-9]{1,6})?)"
_TARGET: Final = re.compile(rf" *{_NUMBER} *% +(?:errors|in +{_NUMBER} *(ms|s|m)) *")
_UNITS_S: Final = {"ms": 0.001, "s": 1.0, "m": 60.0}
_DIGITS: Final = 9
"""Decimal places that are no rounding error."""


class CallTarget(msgspec.Struct, frozen=True):
    """At least `percent` of the calls end within `within_s`. Without that: at most so many fail."""

    percent: float
    within_s: float | None = None

    @property
    def allowed_percent(self) -> float:
        """How many of the calls may miss it."""
        return self.percent if self.within_s is None else 100 - self.percent


class TargetScore(msgspec.Struct, frozen=True):
    """Some calls, compared with one target. `misses`: those that were too slow, or have failed.
    `allowed`: how many may be. `summary`: the same for users."""

    target: str
    calls: int
    misses: int
    allowed: float
    summary: str

    @property
    def is_met(self) -> bool:
        return self.misses <= self.allowed

    @property
    def is_clearly_missed(self) -> bool:
        """Whether chance does not explain the misses: they are two standard deviations above the
        allowed number, and more than a handful."""
        variance = self.allowed * (1 - self.allowed / max(1, self.calls))
        return self.misses - self.allowed >= max(EXCESS_MIN, 2 * math.sqrt(variance))


def bucket_of(seconds: float) -> int:
    """The index of the lowest bound that is not below this time, or else of the last one."""
    return bisect_left(BUCKET_BOUNDS_S, seconds, hi=len(BUCKET_BOUNDS_S) - 1)


def score(text: str, reports: Collection[CallStats]) -> TargetScore:
    """Compare the calls on these hosts with a target. Its time is rounded up to the next bound."""
    target = parse_target(text)
    calls = sum(each.calls for each in reports)
    if target.within_s is None:
        misses = sum(each.errors for each in reports)
        outcome = "failed"
    else:
        last = bucket_of(target.within_s)
        counts = (count for each in reports for at, count in each.histogram.items() if at > last)
        misses = sum(counts)
        outcome = "took longer"
    allowed = round(calls * target.allowed_percent / 100, _DIGITS)
    summary = f"{misses} of {calls} calls {outcome}" if calls else "no calls"
    return TargetScore(text, calls, misses, allowed, summary)


def parse_target(text: str) -> CallTarget:
    """Errors: UsageError."""
    found = _TARGET.fullmatch(text)
    if found is None or float(found[1]) > 100:
        raise UsageError(f"{text!r} is no target: write '99% in 100ms' or '1% errors'")
    within_s = round(float(found[2]) * _UNITS_S[found[3]], _DIGITS) if found[2] else None
    if within_s is not None and not 0.000_1 <= within_s <= 3_600:
        raise UsageError(f"the time of the target {text!r} is not between 0.1ms and 60m")
    target = CallTarget(float(found[1]), within_s)
    if target.allowed_percent == 100:
        raise UsageError(f"no call can miss the target {text!r}")
    return target


def why_no_targets(program: Program) -> str:
    """Why this program cannot have its targets; "" if it can."""
    if program.targets and not is_agent(program.task):
        return "only an agent has a `target`: muster does not see the requests of other programs"
    if len(program.targets) > TARGETS_MAX:
        return f"a program has at most {TARGETS_MAX} targets"
    try:
        for text in program.targets:
            parse_target(text)
    except UsageError as error:
        return str(error)
    return ""
