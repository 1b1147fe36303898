"""When a worker checks whether it can run a program, and what it has found.

`scheduler.checks` is the leader's side of this. After the death of a host, a worker has hundreds of
checks, so they wait in a heap, and neither a reply nor a timer visits the others.
"""

from __future__ import annotations

import heapq
import itertools
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.programs.exchange import CheckKey, CheckProgram, Fit
from muster_protocol.programs.images import is_unresolved
from muster_protocol.programs.reasons import LOADS, Code, code_of
from muster_protocol.programs.workloads import is_address

FIT_INTERVAL_S: Final = 10.0
"""How often a host checks again whether it can run a program: its disk may be mounted by then."""

FAST_FIT_INTERVAL_S: Final = 2.0
"""A host checks these tasks more often: those with `where`, which run where its command succeeds,
and systemd units that already run here, until somebody stops them."""

PENDING_BACKOFF: Final = ExponentialBackoff(first_s=0.05, max_s=1.0)
"""The delays between the checks of a program that is still loading. Each check itself waits a
second for the verdict, so only a load that has taken seconds is reported noticeably late."""


class _Check(msgspec.Struct):
    order: CheckProgram
    due_at: float = 0.0
    fit: Fit | None = None
    """The newest reply."""
    pending_replies: int = 0
    """How many replies in a row had no verdict."""


class CheckSchedule:
    """The checks that the leader has ordered from one session."""

    def __init__(self) -> None:
        self._checks: dict[CheckKey, _Check] = {}
        self._heap: list[tuple[float, int, CheckKey]] = []
        """An entry counts only while its check has this `due_at`."""
        self._numbers = itertools.count()

    def __len__(self) -> int:
        return len(self._checks)

    def fits(self) -> tuple[Fit, ...]:
        """The replies for the leader."""
        return tuple(check.fit for check in self._checks.values() if check.fit is not None)

    def sends(self) -> tuple[CheckProgram, ...]:
        orders = (check.order for check in self._checks.values())
        return tuple(replace(order, asked=0.0) for order in orders if order.send)

    def follow(self, order: CheckProgram, now: float) -> None:
        """Take a new or changed order. A new `muster explain` is checked at once. Other changes
        leave the time of the next check as it is."""
        check = self._checks.get((order.name, order.version))
        is_new_request = check is None or not _is_same_request(order, check.order)
        if check is None:
            check = _Check(order)
            self._checks[order.name, order.version] = check
        check.order = order
        if is_new_request or _is_resolved_since(check):
            check.pending_replies = 0
            self._schedule(check, now)

    def withdraw(self, key: CheckKey) -> None:
        del self._checks[key]

    def repeat_all(self, now: float) -> None:
        for check in self._checks.values():
            self._schedule(check, now)

    def claim_unit(self, name: str) -> None:
        """From now on, the unit of this program runs here for the cluster."""
        for check in self._checks.values():
            if check.fit is not None and check.fit.name == name:
                check.fit = replace(check.fit, runs_unit=False)

    def next_at(self) -> float | None:
        """When the next check is due; None if there is none."""
        while self._heap:
            due_at, _, key = self._heap[0]
            if key in self._checks and self._checks[key].due_at == due_at:
                return due_at
            heapq.heappop(self._heap)
        return None

    def begin_next(self, now: float) -> CheckProgram | None:
        """The check that has been due for longest; None if none is due."""
        due_at = self.next_at()
        if due_at is None or now < due_at:
            return None
        check = self._checks[heapq.heappop(self._heap)[2]]
        interval_s = FAST_FIT_INTERVAL_S if is_address(check.order.task) else FIT_INTERVAL_S
        self._schedule(check, now + interval_s)
        return check.order

    def newest(self, key: CheckKey) -> Fit | None:
        """The reply that the next renewal would carry."""
        check = self._checks.get(key)
        return check.fit if check is not None else None

    def answered(self, fit: Fit, now: float) -> CheckProgram | None:
        """Take a reply. Returns the order that it answers; None if that has changed or ended."""
        check = self._checks.get((fit.name, fit.version))
        if check is None:
            return None
        if not _is_same_request(fit, check.order):
            self._schedule(check, now)
            return None
        check.fit = fit
        code = code_of(fit.reason)
        is_pending = code in LOADS or code is Code.LOAD_BLOCKED
        if _is_resolved_since(check):
            self._schedule(check, now)
        elif is_pending:
            self._schedule(check, now + PENDING_BACKOFF.delay_s(check.pending_replies))
        elif fit.runs_unit or code is Code.CONVERTING:
            self._schedule(check, now + FAST_FIT_INTERVAL_S)
        check.pending_replies = check.pending_replies + 1 if is_pending else 0
        return check.order

    def _schedule(self, check: _Check, at: float) -> None:
        check.due_at = at
        key = check.order.name, check.order.version
        heapq.heappush(self._heap, (at, next(self._numbers), key))


def _is_same_request(one: CheckProgram | Fit, other: CheckProgram) -> bool:
    return (one.asked, one.only_build) == (other.asked, other.only_build)


def _is_resolved_since(check: _Check) -> bool:
    """Whether the program has got its digests since the newest reply."""
    fit = check.fit
    return fit is not None and fit.is_unresolved and not is_unresolved(check.order.task)
