"""One session of a worker: its state, its lease, and when it has to speak.

    OPENING ──the first reply──▶ LEASED ──the lease ends──▶ OVER
       └─────────the leader or a keeper has closed it─────────▲

A session that is over never comes back, because the leader may have given its instances to other
hosts. Renewals carry the reports to the leader, and its orders back. Heartbeats to the keepers
extend the lease. Without keepers, the renewals do that, and `earlier_lease` may shorten or extend
it.
"""

from __future__ import annotations

import enum
from collections.abc import Callable

from muster_protocol.base.wire.heartbeats import Heartbeat, HeartbeatAck
from muster_protocol.base.wire.keepers import EvictionProgress, LeaseAck
from muster_protocol.programs.exchange import RenewalReply, SendBeats
from muster_protocol.programs.failover import DaemonNotice, FailoverTime
from muster_protocol.programs.records import Task
from muster_protocol.programs.terms import KeeperNotice, LeaseReport
from muster_protocol.worker.lease import SessionLease
from muster_protocol.worker.renewals import Renewals
from muster_protocol.worker.session_orders import SessionOrders


class SessionState(enum.Enum):
    OPENING = enum.auto()
    """No leader has replied yet. There are no orders, and no instance depends on this session."""
    LEASED = enum.auto()
    """The leader knows the session. Its instances may run until `lease.stop_at`."""
    OVER = enum.auto()
    """It sends nothing and takes no reply. Its instances are being killed."""


class Session:
    """A session, from its first renewal until the last of its instances has ended."""

    def __init__(
        self, id_: str, lease: SessionLease, renewals: Renewals, *, replaces: tuple[str, ...]
    ) -> None:
        self.id = id_
        self.state = SessionState.OPENING
        self.lease = lease
        """Its `renewed_at` is None until the session is LEASED."""
        self.renewals = renewals
        self.orders = SessionOrders()
        self.replaces = replaces
        """Earlier sessions of which no process is left. Empty once a leader has heard of them."""
        self.has_news = True
        """The newest renewal lacks something that the leader should know about this session."""
        self.failover = FailoverTime()
        self.lease_report = LeaseReport()
        """The failover time and the lease, as the newest renewal has reported them."""
        self._revision = 0
        """The store's revision in the newest reply. It never falls, because an older reply may
        name an epoch again that has already run here."""

    @classmethod
    def first(
        cls, id_: str, replaces: tuple[str, ...], may_escape: Callable[[Task], bool], now: float
    ) -> Session:
        lease = SessionLease(id_, DaemonNotice(), may_escape)
        return cls(id_, lease, Renewals(number=0, now=now), replaces=replaces)

    def successor(self, id_: str, now: float) -> Session:
        """The next session. Call this when no instance is left that must end with this one."""
        assert self.state is SessionState.OVER
        renewals = Renewals(number=self.renewals.number, now=now)
        return Session(id_, self.lease.successor(id_), renewals, replaces=(*self.replaces, self.id))

    @property
    def is_leased(self) -> bool:
        return self.state is SessionState.LEASED

    @property
    def is_over(self) -> bool:
        return self.state is SessionState.OVER

    def end(self) -> None:
        self.state = SessionState.OVER

    def may_be_extended(self, now: float) -> bool:
        return not self.is_over and not self.lease.is_final(now)

    # --- the daemon ---------------------------------------------------------------------------

    def configured(self, notice: KeeperNotice, now: float) -> None:
        self.has_news |= notice != self.lease.keeper_notice
        self.lease.configured(notice, now=now)

    def notified(self, notice: DaemonNotice, *, needs_extension: bool) -> None:
        self.lease.earlier.notified(notice, needs_extension=needs_extension)
        self.has_news = True

    # --- the leader ---------------------------------------------------------------------------

    def renew_at(self, *, is_idle: bool) -> float | None:
        """When the next renewal is due without news."""
        if self.is_over:
            return None
        return self.renewals.regular_at(is_idle=is_idle and self.is_leased)

    def renew(self, *, instances: int, now: float) -> int:
        """Note that a renewal leaves with all news. Returns its number."""
        self.has_news = False
        self.failover = self.lease.failover
        self.lease_report = self.lease.report(now)
        return self.renewals.send(entries=instances + len(self.orders.checks), now=now)

    def accepts(self, reply: RenewalReply, now: float) -> bool:
        is_newest = self.renewals.awaits(reply.number) and reply.revision >= self._revision
        return reply.session == self.id and is_newest and self.may_be_extended(now)

    def renewed(self, reply: RenewalReply, now: float) -> None:
        """Take a reply that it `accepts`, and that does not close it."""
        self._revision = reply.revision
        sent_at = self.renewals.answered(reply.number)
        self.lease.renewed(sent_at, reply.extension, reply.offer, now=now)
        if self.state is SessionState.OPENING:
            self.state = SessionState.LEASED
            self.replaces = ()
            self.has_news = True  # the leader gives instances only to a session that has renewed
        self.has_news |= self.lease.report(now) != self.lease_report
        self._compare_failover()

    def _compare_failover(self) -> None:
        self.has_news |= self.lease.failover != self.failover

    # --- the keepers --------------------------------------------------------------------------

    def beat_at(self, *, is_idle: bool) -> float | None:
        """When the next heartbeat to the keepers is due."""
        return None if self.is_over else self.lease.beat_at(is_idle=is_idle)

    def beat(self, progress: EvictionProgress, now: float) -> SendBeats:
        beats = self.lease.beats(progress, now=now)
        self.has_news |= self.lease.reconsider(now)
        return SendBeats(beats)

    def granted(self, ack: LeaseAck, now: float) -> None:
        self.has_news |= self.lease.acknowledged(ack, now=now)

    # --- the observers of the earlier short lease ---------------------------------------------

    @property
    def observers_at(self) -> float | None:
        """When the next heartbeat to the observers is due."""
        return self.lease.earlier.heartbeat_at if self.is_leased else None

    def beat_for_observers(self, now: float) -> Heartbeat:
        beat = self.lease.heartbeat(now)
        self._compare_failover()
        return beat

    def observed(self, ack: HeartbeatAck, now: float) -> None:
        if not self.is_over:
            self.lease.earlier.short.acknowledged(ack, now=now)
            self.has_news |= ack.wants_renewal
            self._compare_failover()
