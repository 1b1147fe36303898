"""When the session of a worker ends: with its ordinary, extended or short lease.

`programs.failover` explains the three. All times are those of the host's clock that also runs
during suspension.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from muster_protocol.base.wire.heartbeats import Heartbeat
from muster_protocol.programs.failover import (
    EXTENDED_LEASE_S,
    EXTENDED_TIMEOUT_S,
    FAST_TIMEOUT_S,
    OBSERVERS_MIN,
    SHORT_LEASE_S,
    UNIT_TIMEOUT_S,
    DaemonNotice,
    FailoverTime,
    Fallback,
)
from muster_protocol.programs.records import Extension, Task
from muster_protocol.store.leases import ASK_TO_STOP_S, EXPIRY_TIMEOUT_S, KILL_S, LEASE_S
from muster_protocol.worker.short_lease import ShortLease

SHORT_ASK_TO_STOP_S: Final = 1.6
SHORT_KILL_S: Final = 1.85
"""The ages of a short lease at which its programs are asked to stop, and killed."""

PROMPT_REPLY_S: Final = 1.0
"""The extended lease ends with a reply that has taken less than this. A slower one shows that the
new daemon is not ready for the ordinary lease yet."""

UNIT_START_S: Final = 5.0
"""How long the timeout for units applies to a unit that waits for its start."""


class SessionLease:
    """The lease of one session."""

    def __init__(
        self, session: str, notice: DaemonNotice, may_escape: Callable[[Task], bool]
    ) -> None:
        """`may_escape`: whether processes of a task can leave their control group. Like a unit,
        they would not die with the worker."""
        self._may_escape = may_escape
        self.notice = notice
        self.extension = Extension()
        """The worker asks for this extension in each renewal."""
        self.short = ShortLease(session)
        self.renewed_at: float | None = None
        """When the newest answered renewal was sent. None before the first reply."""
        self._length_s = LEASE_S
        self._units: dict[int, None] = {}
        """The running instances that have a systemd unit, or may escape."""
        self._unit_waits_until = -math.inf

    # --- the end ------------------------------------------------------------------------------

    @property
    def stop_at(self) -> float:
        """When instances are asked to stop. This and the next two need `renewed_at`."""
        return self._before_end(LEASE_S - ASK_TO_STOP_S, SHORT_LEASE_S - SHORT_ASK_TO_STOP_S)

    @property
    def kill_at(self) -> float:
        return self._before_end(LEASE_S - KILL_S, SHORT_LEASE_S - SHORT_KILL_S)

    @property
    def ends_at(self) -> float:
        return self._before_end(0.0, 0.0)

    def _before_end(self, ordinary_s: float, short_s: float) -> float:
        assert self.renewed_at is not None
        return min(self.renewed_at + (self._length_s - ordinary_s), self.short.ends_at - short_s)

    def why_lapsing(self, now: float) -> str:
        """For the log, once `stop_at` has passed."""
        assert self.renewed_at is not None
        if self.ends_at < self.short.ends_at:
            return f"no leader has renewed this host's lease for {now - self.renewed_at:.1f} s"
        silent_s = now - self.short.ends_at + SHORT_LEASE_S
        return f"no voter has acknowledged this host's heartbeats for {silent_s:.1f} s"

    # --- renewals -----------------------------------------------------------------------------

    def notified(self, notice: DaemonNotice, *, needs_extension: bool) -> None:
        """Take the daemon's notice. `needs_extension`: instances would end with the lease."""
        self.notice = notice
        if notice.is_restarting and needs_extension and not self.extension.is_wanted:
            self.extension = Extension(self.extension.number + 1, is_wanted=True)

    def renewed(self, sent_at: float, stored: Extension, *, now: float) -> None:
        """Take the reply to a renewal. `stored`: what the session's record says. Set the kernel's
        timer to `ends_at` before the next renewal leaves, which may withdraw the extension."""
        self.renewed_at = sent_at
        is_back = not self.notice.is_restarting and now - sent_at < PROMPT_REPLY_S
        if self.extension.is_wanted and is_back:
            self.extension = Extension(self.extension.number + 1, is_wanted=False)
        is_extended = self.extension.is_wanted and stored == self.extension
        self._length_s = EXTENDED_LEASE_S if is_extended else LEASE_S

    # --- heartbeats ---------------------------------------------------------------------------

    @property
    def heartbeat_at(self) -> float | None:
        """When the next heartbeat is due; None if the session needs none."""
        is_needed = self.notice.is_fast or self.short.binding is not None
        return self.short.next_at if is_needed and self.renewed_at is not None else None

    def heartbeat(self, now: float) -> Heartbeat:
        is_restarting = self.notice.is_restarting or self.extension.is_wanted
        if is_restarting or not self.notice.is_fast:
            return self.short.heartbeat(None, now=now)
        has_units = self._units or now < self._unit_waits_until
        return self.short.heartbeat(UNIT_TIMEOUT_S if has_units else FAST_TIMEOUT_S, now=now)

    def admits(self, task: Task, *, now: float) -> bool:
        """Whether this task would end before it starts elsewhere. If not, the lease changes so that
        it does."""
        if not self._outlives_worker(task):
            return True
        self._unit_waits_until = now + UNIT_START_S
        return self.short.binding is None or self.short.binding.timeout_s >= UNIT_TIMEOUT_S

    def started(self, key: int, task: Task) -> None:
        if self._outlives_worker(task):
            self._units[key] = None

    def ended(self, key: int) -> None:
        self._units.pop(key, None)

    def _outlives_worker(self, task: Task) -> bool:
        return not task.may_overlap and (bool(task.units) or self._may_escape(task))

    # --- for operators ------------------------------------------------------------------------

    @property
    def failover(self) -> FailoverTime:
        """The timeout in force."""
        is_fast = self.notice.is_fast
        if (binding := self.short.binding) is not None:
            has_units = binding.timeout_s > FAST_TIMEOUT_S
            fallback = Fallback.UNITS if has_units else Fallback.NONE
            return FailoverTime(binding.timeout_s, is_fast, fallback)
        if self._length_s > LEASE_S:
            return FailoverTime(EXTENDED_TIMEOUT_S, is_fast, Fallback.RESTART)
        if not is_fast:
            return FailoverTime()
        if self.notice.is_restarting:
            return FailoverTime(EXPIRY_TIMEOUT_S, is_fast, Fallback.RESTART)
        has_few = self.short.responsive < OBSERVERS_MIN
        fallback = Fallback.FEW_OBSERVERS if has_few else Fallback.UNSTEADY
        return FailoverTime(EXPIRY_TIMEOUT_S, is_fast, fallback)
