"""Check a whole history with all checkers for its kind, and explain the verdict.

Muster's own histories are checked by their revisions, over all keys at once: by `revisions`, and by
`makers` if that leaves something open. Only this can prove a history correct, because keys share
their revisions. The search by key sees less. But a fault that it finds is real, and can be shown
with a few operations on one key. So it provides the explanation, and helps if `makers` takes too
long.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_simulator.checkers.explanation import Explanation, by_whom, explain, outcome_clause
from muster_simulator.checkers.history import Budget, ClientHistory, Op, Verdict
from muster_simulator.checkers.linearizability import check
from muster_simulator.checkers.makers import Makers, find_makers
from muster_simulator.checkers.models import Register, RegistryKey, Text
from muster_simulator.checkers.revisions import (
    answered,
    check_revisions,
    first_replies,
    revision_of,
)
from muster_simulator.checkers.sources import Explainable

MODELS: Final[dict[str, Explainable]] = {
    "register": Register(),
    "text": Text(),
    "registry": RegistryKey(),
}
"""The model for each `ClientHistory.kind`."""

FIRST_STEPS: Final = 1_000_000
"""Steps of `makers` before the search by key gets its turn: half a second. `makers` usually accepts
a correct history after a few steps per operation."""


class HistoryResult(msgspec.Struct, frozen=True):
    """`explanation`: if the history is not linearizable. `why_unknown`: if it cannot be decided."""

    verdict: Verdict
    explanation: Explanation | None = None
    why_unknown: str = ""


def check_history(history: ClientHistory, *, budget: Budget | None = None) -> HistoryResult:
    """Check all keys of a history. The explanation is about the first wrong one."""
    budget = budget or Budget()
    model = MODELS[history.kind]
    by_revisions = HistoryResult(Verdict.UNKNOWN)
    if history.kind == "registry":
        by_revisions = _of_store(
            history.operations, replace(budget, steps=min(budget.steps, FIRST_STEPS))
        )
        if by_revisions.verdict is Verdict.LINEARIZABLE:
            return by_revisions
    report = check(model, history.operations, key=lambda request: request.key, budget=budget)
    if report.verdict is Verdict.NOT_LINEARIZABLE:
        return HistoryResult(report.verdict, explain(model, report, budget=budget))
    if history.kind == "registry":
        if by_revisions.verdict is Verdict.UNKNOWN:
            by_revisions = _of_store(history.operations, budget)
        return by_revisions
    if report.verdict is Verdict.LINEARIZABLE:
        return HistoryResult(report.verdict)
    key = report.operations[0].input.key
    steps = f"after {report.steps:,} steps on key {key}, {len(report.operations)} operations"
    return HistoryResult(Verdict.UNKNOWN, why_unknown=f"the search was given up {steps}")


def _of_store(operations: tuple[Op, ...], budget: Budget) -> HistoryResult:
    """Check by revisions, over all keys. The verdict is unknown only if the budget is used up."""
    report = check_revisions(operations)
    if report.verdict is Verdict.NOT_LINEARIZABLE:
        keys = dict.fromkeys(operation.input.key for operation in report.operations)
        shown = Explanation(", ".join(sorted(keys)), report.operations, f"{report.why}.")
        return HistoryResult(report.verdict, shown)
    if not report.missing:
        return HistoryResult(report.verdict, why_unknown=report.why)
    makers = find_makers(operations, report.missing, budget=budget)
    if makers.verdict is Verdict.NOT_LINEARIZABLE:
        return HistoryResult(makers.verdict, _of_makers(operations, report.missing, makers))
    reason = "who made the revisions that no answered change made was not found"
    is_unknown = makers.verdict is Verdict.UNKNOWN
    return HistoryResult(
        makers.verdict, why_unknown=f"{reason} in {makers.steps:,} steps" if is_unknown else ""
    )


def _of_makers(operations: tuple[Op, ...], missing: Sequence[int], makers: Makers) -> Explanation:
    """Show the reply that no attempt could satisfy, and changes with unknown outcome before it."""
    unknown = [op for op in operations if op.output is None]
    if makers.stuck is None:
        _, stuck = next(first_replies([makers.missing], answered(operations)))
        reason = (
            f"{by_whom(stuck)} saw revision {makers.missing}, which no answered change "
            f"made; no change of unknown outcome can have made it without another reply being "
            f"wrong."
        )
    else:
        stuck = makers.stuck
        unknown = [op for op in unknown if op.input.key == stuck.input.key]
        reason = (
            f"{outcome_clause(stuck)} at revision {revision_of(stuck)}; the {len(missing)} "
            f"revisions that no answered change made cannot be given to changes of unknown outcome "
            f"so that all replies up to this one are right."
        )
    shown = [*(op for op in unknown if op.call <= stuck.ret), stuck]
    shown.sort(key=lambda op: op.call)
    return Explanation(stuck.input.key, tuple(shown), reason, is_smallest=False)
