"""Explain why a history is not linearizable, by a few of its operations and one sentence.

This is delta debugging (Zeller 1999) on whole operations. It leaves out halves, quarters, ... and
single operations, as long as the rest is still not linearizable. In the end no single operation
can be left out. The result may still not be the smallest possible, because proving that would
mean trying all choices.

Not every operation may be left out. Without the write whose value a read returned, the rest is
wrong too, but for a reason that the history does not have. So while an operation stays, its
`sources` stay too. No remaining operation depends on the others. So an order of the whole
history, if there were one, would also order the remaining operations.

If the budget runs out, the operations left so far are shown, with any sentence that was found.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from muster_simulator.checkers.history import (
    Budget,
    HistoryReply,
    HistoryRequest,
    Op,
    ReplyOutcome,
    SearchReport,
    Verdict,
)
from muster_simulator.checkers.linearizability import check_key
from muster_simulator.checkers.sources import Explainable, sources_of

SHOWN: Final = 60
"""Characters shown of a value, so that two of them fit one line."""


def quoted(value: str | None) -> str:
    """A value in quotes, with escapes. A long one shows its end, which was appended last."""
    if value is None:
        return "nothing"
    return repr(value) if len(value) <= SHOWN else f"(…) {value[-SHOWN:]!r}"


def request_text(operation: Op) -> str:
    """The request, such as `put k 'x' at revision 3`."""
    request = operation.input
    words = [request.action, request.key]
    if request.action == "cas":
        return " ".join([*words, quoted(str(request.expected)), quoted(request.value)])
    if request.value is not None:
        words.append(quoted(request.value))
    if request.expected is not None:
        words.append(f"at revision {request.expected}" if request.expected else "if absent")
    return " ".join(words)


def reply_text(operation: Op) -> str:
    """The reply, such as `'x', revision 7, changed at 5`."""
    reply = operation.output
    if reply is None:
        return "unknown"
    is_found = operation.input.action == "get" and reply.outcome is ReplyOutcome.DONE
    parts = [quoted(reply.value) if is_found else str(reply.outcome)]
    if reply.revision is not None:
        parts.append(f"revision {reply.revision}")
    if reply.entry is not None and reply.entry != reply.revision:
        parts.append(f"changed at {reply.entry}")
    return ", ".join(parts)


def by_whom(operation: Op) -> str:
    """The request and its client, such as `put k 'x' by client c1`."""
    return f"{request_text(operation)} by client {operation.client}"


def outcome_clause(operation: Op) -> str:
    """The operation and its result, such as `get k by client c1 returned 'x'`."""
    reply = operation.output
    assert isinstance(reply, HistoryReply)
    if operation.input.action == "get" and reply.outcome is ReplyOutcome.DONE:
        return f"{by_whom(operation)} returned {quoted(reply.value)}"
    outcome = {
        ReplyOutcome.DONE: "was done",
        ReplyOutcome.CONFLICT: "was refused as a conflict",
        ReplyOutcome.NOT_FOUND: "found no such key",
    }[reply.outcome]
    return f"{by_whom(operation)} {outcome}"


def instant(value: float) -> str:
    """A time as text. In histories without times, it is the number of a line."""
    return "?" if value == math.inf else f"{value:.6f}".rstrip("0").rstrip(".")


def row(operation: Op) -> tuple[str, str, str, str, str]:
    """The columns of `timeline`: client, operation, result, and the times of call and return."""
    times = instant(operation.call), instant(operation.ret)
    return operation.client, request_text(operation), reply_text(operation), *times


def timeline(operations: Sequence[Op]) -> list[str]:
    """One line per operation, in columns."""
    rows = [row(operation) for operation in operations]
    widths = [max((len(cells[column]) for cells in rows), default=0) for column in range(3)]
    return [
        f"  client {who:{widths[0]}}  {what:{widths[1]}}  {result:{widths[2]}}  [{call}, {ret}]"
        for who, what, result, call, ret in rows
    ]


SHOWN_MAX: Final = 12
"""The sentence names at most this many operations of an order, the last ones, to stay readable."""


class Explanation(msgspec.Struct, frozen=True):
    """`operations`: operations on one key, in the order of their calls, that are not linearizable.
    If `is_smallest`, no single one can be left out."""

    key: str
    operations: tuple[Op, ...]
    why: str
    is_smallest: bool = True

    def text(self) -> str:
        """A timeline and the sentence."""
        return "\n".join([*timeline(self.operations), f"  {self.why}"])


def explain(
    model: Explainable,
    report: SearchReport[HistoryRequest, HistoryReply],
    *,
    budget: Budget | None = None,
) -> Explanation:
    """Shrink a history that `check` found not linearizable, until done or `budget` is used up."""
    assert report.verdict is Verdict.NOT_LINEARIZABLE
    budget = budget or Budget()
    shrinker = _Shrinker(model, report, budget)
    remaining = [shrinker.all[n] for n in shrinker.shrink()]
    reason = _simple_reason(model, shrinker.all, remaining, budget) or _no_order(
        remaining, shrinker.report
    )
    return Explanation(
        report.operations[0].input.key, tuple(remaining), reason, shrinker.is_smallest
    )


class _Shrinker:
    """Refers to operations by their position in `all`."""

    def __init__(
        self, model: Explainable, report: SearchReport[HistoryRequest, HistoryReply], budget: Budget
    ) -> None:
        self.all = report.operations
        self.report = report
        """The report on the remaining operations."""
        self.is_smallest = True
        self._model = model
        self._budget = budget
        self._is_observer = [op.output is not None and model.observes(op) for op in self.all]
        self._sources = sources_of(model, self.all, budget)

    def shrink(self) -> list[int]:
        """The positions of the remaining operations."""
        remaining = list(range(len(self.all)))
        stuck = self.report.stuck
        if stuck is not None:
            late = [n for n in remaining if self.all[n].call > stuck.ret]
            remaining = self._tried(remaining, late) or remaining
        size = max(1, len(remaining) // 2)
        while True:
            before = len(remaining)
            start = 0
            while start < len(remaining) and not self._is_over():
                smaller = self._tried(remaining, remaining[start : start + size])
                if smaller is None:
                    start += size
                else:
                    remaining = smaller
            if self._is_over() or (size == 1 and len(remaining) == before):
                return remaining
            size = max(1, size // 2)

    def _is_over(self) -> bool:
        if self._sources is None or self._budget.is_over():
            self.is_smallest = False
            return True
        return False

    def _tried(self, remaining: list[int], left_out: list[int]) -> list[int] | None:
        """`remaining` without as many of `left_out` as allowed, if the rest is still wrong; else
        None."""
        if self._is_over():
            return None
        smaller = self._without(remaining, left_out)
        if not smaller or len(smaller) == len(remaining):
            return None
        report = check_key(self._model, [self.all[n] for n in smaller], budget=self._budget)
        if report.verdict is Verdict.NOT_LINEARIZABLE:
            self.report = report
            return smaller
        if report.verdict is Verdict.UNKNOWN:
            self.is_smallest = False
        return None

    def _without(self, remaining: list[int], left_out: list[int]) -> list[int]:
        """Leave out operations, but keep the sources of all that stay, and the sources' sources.
        Operations called after the last certain observation cannot matter."""
        assert self._sources is not None
        stays = dict.fromkeys(remaining)
        for number in left_out:
            stays.pop(number, None)
        until = -math.inf
        end = self._end(stays)
        while until < end:
            until = end
            waiting = list(stays)
            while waiting:
                for source in self._sources[waiting.pop()]:
                    if source not in stays and self.all[source].call <= until:
                        stays[source] = None
                        waiting.append(source)
            end = self._end(stays)
        return sorted(stays)

    def _end(self, places: Iterable[int]) -> float:
        """The time of the last certain observation."""
        rets = (self.all[n].ret for n in places if self._is_observer[n])
        return max(rets, default=-math.inf)


def _simple_reason(
    model: Explainable, history: Sequence[Op], remaining: Sequence[Op], budget: Budget
) -> str:
    """The sentence about the operation that returned last and has a simple reason; "" if none has
    one or the time is over."""
    for reader in sorted(remaining, key=lambda op: op.ret, reverse=True):
        if reader.output is not None and model.observes(reader):
            if budget.is_over():
                return ""
            reason = _why_not(model, history, remaining, reader)
            if reason:
                return f"{reason}."
    return ""


def _why_not(model: Explainable, history: Sequence[Op], remaining: Sequence[Op], reader: Op) -> str:
    """A simple reason why `reader` cannot have this result, if there is one."""
    writers = [op for op in history if op is not reader and model.changes(op)]
    shown = [op for op in writers if model.may_show(reader, op)]
    earlier = [op for op in shown if op.call <= reader.ret]
    may_be_first = _is_right_alone(model, reader)
    if not may_be_first and not shown:
        return f"{outcome_clause(reader)}, which nothing wrote"
    if not may_be_first and not earlier:
        return f"{outcome_clause(reader)}, before that was written ({by_whom(shown[0])})"
    last = max((op.ret for op in earlier), default=-math.inf)
    again = "wrote that again" if earlier else "made it so again"
    for other in remaining:
        is_between = last < other.call <= other.ret < reader.call
        if not is_between or (model.changes(other) and model.may_show(reader, other)):
            continue
        if model.overwrites(other):
            return f"{outcome_clause(reader)}, after {by_whom(other)} was done and nothing {again}"
        if model.changes(other) and other.output is not None:
            return f"{outcome_clause(reader)}, without {by_whom(other)}, which was done before"
        is_else = not any(model.may_show(other, op) for op in earlier)
        if is_else and not (may_be_first and _is_right_alone(model, other)):
            return f"{outcome_clause(reader)}, after {outcome_clause(other)} and nothing {again}"
    return ""


def _is_right_alone(model: Explainable, operation: Op) -> bool:
    return check_key(model, [operation]).verdict is Verdict.LINEARIZABLE


def _no_order(operations: Sequence[Op], report: SearchReport[HistoryRequest, HistoryReply]) -> str:
    """The general reason: how far the search got."""
    if len(operations) == 1:
        cannot_be = "whatever was there, that cannot be"
        return f"{by_whom(operations[0])} got the reply {reply_text(operations[0])}; {cannot_be}."
    last = [by_whom(op) for op in report.longest[-SHOWN_MAX:]]
    others = len(report.longest) - len(last)
    if others:
        last.insert(0, f"{others} others")
    order = ", then ".join(last) or "none"
    placed = set(report.longest)
    left = [op for op in operations if op.output is not None and op not in placed]
    rest = (
        f"; {request_text(left[0])} by client {left[0].client} does not fit behind it"
        if left
        else ""
    )
    return f"No order gives all of these their results. The longest that does: {order}{rest}."
