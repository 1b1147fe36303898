"""The short and the extended lease of release 0.5.0 (`features.FAST_FAILOVER`).

They apply while the leader grants the lease: before cluster version 7, and on a host that does not
reach the keepers.

**The short lease** (`cluster.failover = "fast"`) lies inside the ordinary one. The worker sends
heartbeats through the daemons to all voters, and binds itself to some of them, its *observers*.
`short_lease` is the worker's side, and `scheduler.observer` that of the voters.

**The extended lease** outlasts a planned restart of the daemon. The worker asks for it, the leader
commits that to the session's record, and only then the worker extends its timer. Afterwards the
worker shortens its timer first, and then has the record changed. Under keepers, that record only
announces the restart, which delays an eviction.
"""

from __future__ import annotations

import math
from typing import Final

from muster_protocol.base.wire.heartbeats import Heartbeat
from muster_protocol.programs.failover import (
    EXTENDED_LEASE_S,
    EXTENDED_TIMEOUT_S,
    FAST_TIMEOUT_S,
    OBSERVERS_MIN,
    UNIT_TIMEOUT_S,
    DaemonNotice,
    FailoverTime,
    Fallback,
)
from muster_protocol.programs.records import Extension
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S
from muster_protocol.worker.short_lease import ShortLease

PROMPT_REPLY_S: Final = 1.0
"""The extended lease ends with a reply that has taken less than this. A slower one shows that the
new daemon is not ready for the ordinary lease yet."""


class EarlierLease:
    """These two variations of one session's lease."""

    def __init__(self, session: str, notice: DaemonNotice) -> None:
        self.notice = notice
        self.extension = Extension()
        """The worker asks for this extension in each renewal."""
        self.extended_until = -math.inf
        self.short = ShortLease(session)
        self.is_superseded = False
        """The session has other terms than the ordinary ones, and wants no short lease."""

    @property
    def is_extended(self) -> bool:
        return self.extended_until > -math.inf

    def notified(self, notice: DaemonNotice, *, needs_extension: bool) -> None:
        """Take the daemon's notice. `needs_extension`: instances would end with the lease."""
        self.notice = notice
        if notice.is_restarting and needs_extension and not self.extension.is_wanted:
            self.extension = Extension(self.extension.number + 1, is_wanted=True)

    def renewed(self, sent_at: float, stored: Extension, *, now: float) -> None:
        """Take the reply to a renewal. `stored`: what the session's record says."""
        is_back = not self.notice.is_restarting and now - sent_at < PROMPT_REPLY_S
        if self.extension.is_wanted and is_back:
            self.extension = Extension(self.extension.number + 1, is_wanted=False)
        is_extended = self.extension.is_wanted and stored == self.extension
        self.extended_until = sent_at + EXTENDED_LEASE_S if is_extended else -math.inf

    @property
    def _wants_short(self) -> bool:
        return self.notice.is_fast and not self.is_superseded

    @property
    def heartbeat_at(self) -> float | None:
        """When the next heartbeat to the observers is due; None if the session needs none."""
        return self.short.next_at if self._wants_short or self.short.binding is not None else None

    def heartbeat(self, now: float, *, has_units: bool) -> Heartbeat:
        is_restarting = self.notice.is_restarting or self.extension.is_wanted
        if is_restarting or not self._wants_short:
            return self.short.heartbeat(None, now=now)
        return self.short.heartbeat(UNIT_TIMEOUT_S if has_units else FAST_TIMEOUT_S, now=now)

    @property
    def admits_units(self) -> bool:
        return self.short.binding is None or self.short.binding.timeout_s >= UNIT_TIMEOUT_S

    @property
    def failover(self) -> FailoverTime:
        """The timeout in force under the ordinary terms."""
        is_fast = self.notice.is_fast
        if (binding := self.short.binding) is not None:
            has_units = binding.timeout_s > FAST_TIMEOUT_S
            fallback = Fallback.UNITS if has_units else Fallback.NONE
            return FailoverTime(binding.timeout_s, is_fast, fallback)
        if self.is_extended:
            return FailoverTime(EXTENDED_TIMEOUT_S, is_fast, Fallback.RESTART)
        if not is_fast:
            return FailoverTime()
        if self.notice.is_restarting:
            return FailoverTime(EXPIRY_TIMEOUT_S, is_fast, Fallback.RESTART)
        has_few = self.short.responsive < OBSERVERS_MIN
        fallback = Fallback.FEW_OBSERVERS if has_few else Fallback.UNSTEADY
        return FailoverTime(EXPIRY_TIMEOUT_S, is_fast, fallback)
