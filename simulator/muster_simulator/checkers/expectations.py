"""Check the expectations of a scenario, in addition to what must always hold.

Whether an election or a minute without replies is wrong depends on the scenario's faults, so its
author decides. By default nothing is expected.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import Annotated, Any

import msgspec

from muster_simulator.checkers.history import Operation
from muster_simulator.checkers.violated import Violated

Count = Annotated[int, msgspec.Meta(ge=0, le=1_000_000)]


class Expected(msgspec.Struct, frozen=True, kw_only=True):
    """[expect] of a scenario file: upper limits from the founding to the end of the faults."""

    leaders_max: Count | None = None
    """Terms that had a leader, including the first."""

    refused_max: Count | None = None
    """Requests that were refused or not begun."""

    unanswered_s_max: Annotated[float, msgspec.Meta(gt=0, le=86_400)] | None = None
    """Seconds in which clients sent requests and none was answered."""

    failed_alive_max: Count | None = None
    """How often a node considered another one failed while its process ran."""


class Observed(msgspec.Struct, frozen=True):
    """The values of a run that `Expected` may limit."""

    leaders: int
    refused: int
    unanswered_s: float
    failed_alive: int


def as_expected(expected: Expected, observed: Observed) -> None:
    """Compare the observed values with the expected ones. Errors: Violated."""
    for what, limit, value in (
        ("leaders", expected.leaders_max, observed.leaders),
        ("refused requests", expected.refused_max, observed.refused),
        ("seconds without an answer", expected.unanswered_s_max, observed.unanswered_s),
        ("live nodes taken for failed", expected.failed_alive_max, observed.failed_alive),
    ):
        if limit is not None and value > limit:
            raise Violated("expectations", f"{value:g} {what}, and at most {limit:g} were expected")


def longest_gap_s(operations: Iterable[Operation[Any, Any]], begin: float, end: float) -> float:
    """The longest time between two answers, from `begin` to `end`."""
    answered = sorted(each.ret for each in operations if begin < each.ret < end)
    instants = [begin, *answered, end]
    return max(late - early for early, late in itertools.pairwise(instants))
