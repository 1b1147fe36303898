"""When the session of a worker ends. `programs.failover` has the rules.

All times are those of the host's clock that also runs during suspension. The worker sets the
kernel's timer to `ends_at` before a renewal leaves, because that renewal may ask for shorter terms.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, NamedTuple

from muster_protocol.base.wire.heartbeats import Heartbeat
from muster_protocol.base.wire.keepers import EvictionProgress, LeaseAck, LeaseBeat
from muster_protocol.programs.exchange import IDLE_RENEW_INTERVAL_S, RENEW_INTERVAL_S
from muster_protocol.programs.failover import (
    FAST_TIMEOUT_S,
    HEARTBEAT_INTERVAL_S,
    SHORT_LEASE_S,
    SLOW_AFTER_S,
    UNIT_TIMEOUT_S,
    DaemonNotice,
    FailoverTime,
    Fallback,
)
from muster_protocol.programs.records import Extension, Task
from muster_protocol.programs.terms import KeeperNotice, LeaseOffer, LeaseReport, Terms
from muster_protocol.store.leases import ASK_TO_STOP_S, KILL_S, LEASE_S
from muster_protocol.types import Address
from muster_protocol.worker.earlier_lease import EarlierLease
from muster_protocol.worker.keeper_contacts import KeeperContacts
from muster_protocol.worker.wanted_terms import WantedTerms

SHORT_ASK_TO_STOP_S: Final = 1.6
SHORT_KILL_S: Final = 1.85
"""The ages of a short lease at which its programs are asked to stop, and killed."""

UNIT_START_S: Final = 5.0
"""How long the timeout for units applies to a unit that waits for its start."""

ASK_MARGIN_S: Final = 1.0
"""The worker asks only for terms under which its programs could run for so long already."""


class _End(NamedTuple):
    """When instances are asked to stop, when they are killed, and when the lease is over."""

    stop_at: float
    kill_at: float
    ends_at: float


def _end(at: float, *, is_short: bool = False) -> _End:
    if is_short:
        since = at - SHORT_LEASE_S
        return _End(since + SHORT_ASK_TO_STOP_S, since + SHORT_KILL_S, at)
    return _End(at - (LEASE_S - ASK_TO_STOP_S), at - (LEASE_S - KILL_S), at)


class SessionLease:
    """The lease of one session."""

    def __init__(
        self, session: str, notice: DaemonNotice, may_escape: Callable[[Task], bool]
    ) -> None:
        """`may_escape`: whether processes of a task can leave their control group. Like a unit,
        they would not die with the worker."""
        self._may_escape = may_escape
        self.earlier = EarlierLease(session, notice)
        self.renewed_at: float | None = None
        """When the newest answered renewal was sent. None before the first reply."""
        self.obeyed = [Terms()]
        """All terms that the session's record has, or may still get. The newest come last."""
        self.is_abandoned = False
        """This host belongs to another cluster now. Nothing extends the lease any more."""
        self.keeper_notice: KeeperNotice | None = None
        self._end = _end(math.inf)
        """The earliest end under any of the obeyed terms."""
        self._contacts = KeeperContacts(session)
        self._wanted = WantedTerms(self._contacts)
        self._has_offer = False
        self._is_behind = False
        """No majority had acknowledged the heartbeat before the newest one in time."""
        self._wish = Terms()
        """The terms for which a renewal was last sent early."""
        self._units: dict[int, None] = {}
        """The running instances that have a systemd unit, or may escape."""
        self._unit_waits_until = -math.inf

    def successor(self, session: str) -> SessionLease:
        """The lease of the next session, which knows only what the daemon has said."""
        lease = SessionLease(session, self.earlier.notice, self._may_escape)
        if self.keeper_notice is not None:
            lease._configure(self.keeper_notice)
        return lease

    # --- the end ------------------------------------------------------------------------------

    @property
    def stop_at(self) -> float:
        short_at = self.earlier.short.ends_at - (SHORT_LEASE_S - SHORT_ASK_TO_STOP_S)
        return min(self._end.stop_at, short_at)

    @property
    def kill_at(self) -> float:
        return min(self._end.kill_at, self.earlier.short.ends_at - (SHORT_LEASE_S - SHORT_KILL_S))

    @property
    def ends_at(self) -> float:
        return min(self._end.ends_at, self.earlier.short.ends_at)

    def is_final(self, now: float) -> bool:
        """Whether nothing may extend the lease. Keepers may have proved its end already, whereas a
        leader that replies has not counted it as over."""
        has_keepers = now >= self.ends_at and any(each.keepers for each in self.obeyed)
        return has_keepers or self.is_abandoned

    def _granted_at(self, terms: Terms) -> float:
        assert self.renewed_at is not None
        return self._contacts.granted_at(terms.keepers) if terms.keepers else self.renewed_at

    def _end_under(self, terms: Terms) -> _End:
        granted_at = self._granted_at(terms)
        at = granted_at + terms.length_s
        if terms.pause:
            at = min(at, max(granted_at, self._wanted.paused_until) + self._wanted.ordinary_s)
        if not terms.keepers:
            at = max(at, self.earlier.extended_until)
        return _end(at, is_short=terms.length_s < LEASE_S)

    def _update_end(self) -> None:
        ends = [self._end_under(terms) for terms in self.obeyed]
        self._end = _End(*map(min, *ends)) if len(ends) > 1 else ends[0]

    def why_lapsing(self, now: float) -> str:
        """For the log, once `stop_at` has passed."""
        if self.is_abandoned:
            return "this host has joined another cluster, or has another identity"
        if self.earlier.short.ends_at <= self._end.ends_at:
            silent_s = now - self.earlier.short.ends_at + SHORT_LEASE_S
            return f"no voter has acknowledged this host's heartbeats for {silent_s:.1f} s"
        terms = min(self.obeyed, key=self._end_under)
        who = "majority of the keepers" if terms.keepers else "leader"
        return f"no {who} has renewed this host's lease for {now - self._granted_at(terms):.1f} s"

    # --- the daemon and the leader ------------------------------------------------------------

    def configured(self, notice: KeeperNotice, *, now: float) -> None:
        """Take the daemon's keys and setting. If it has another identity, the session ends."""
        new = notice.settings
        old = self.keeper_notice.settings if self.keeper_notice is not None else new
        if (old.node, old.cluster) != (new.node, new.cluster) and self.renewed_at is not None:
            self.is_abandoned = True
            self._end = _End(*map(min, self._end, _end(now + LEASE_S - ASK_TO_STOP_S)))
        self._configure(notice)

    def _configure(self, notice: KeeperNotice) -> None:
        self.keeper_notice = notice
        self._wanted.timeout_s = notice.timeout_s

    def renewed(
        self, sent_at: float, stored: Extension, offer: LeaseOffer | None = None, *, now: float
    ) -> None:
        """Take the reply to a renewal. `stored`: the extension in the session's record."""
        self.renewed_at = sent_at
        self.earlier.renewed(sent_at, stored, now=now)
        if offer is not None:
            self._has_offer = True
            self.obeyed = [each for each in self.obeyed if each.number >= offer.stored]
            self._wanted.offered(offer, now=now)
            named = [keeper for terms in self.obeyed for keeper in terms.keepers]
            self._contacts.follow((*named, *offer.keepers))
            self._ask(self._wanted_terms(leader_at=sent_at, now=now), now)
        self._update_end()

    def _wanted_terms(self, *, leader_at: float, now: float) -> Terms:
        has_units = self._has_units(now)
        newest = self.obeyed[-1]
        return self._wanted.after(newest, has_units=has_units, leader_at=leader_at, now=now)

    def _ask(self, terms: Terms, now: float) -> None:
        """Obey these terms, too, from before the next renewal asks for them."""
        if terms.is_like(self.obeyed[-1]) or self._end_under(terms).stop_at < now + ASK_MARGIN_S:
            return
        # Equal terms with a higher number are obeyed for at least as long.
        self.obeyed = [*(each for each in self.obeyed if not each.is_like(terms)), terms]
        self.earlier.is_superseded = not terms.is_like(Terms())
        self._update_end()

    def reconsider(self, now: float) -> bool:
        """Whether a renewal should leave now, because the worker wants other terms. It asks for
        stricter ones only after a reply: without a leader, it would obey both for hours."""
        if not self._has_offer:
            return False
        newest = self.obeyed[-1]
        wanted = self._wanted_terms(leader_at=now, now=now)
        if wanted.keepers == newest.keepers and wanted.timeout_s > newest.timeout_s:
            self._ask(wanted, now)
        is_new = wanted != self._wish and not wanted.is_like(newest)
        self._wish = wanted
        return is_new

    # --- heartbeats ---------------------------------------------------------------------------

    @property
    def is_hurried(self) -> bool:
        """Whether heartbeats follow each other at the pace of fast failover."""
        has_keepers = self._wanted.is_fast and bool(self.obeyed[-1].keepers)
        return has_keepers or any(each.length_s < LEASE_S for each in self.obeyed)

    def beat_at(self, *, is_idle: bool) -> float | None:
        """When the next heartbeat to the keepers is due; None if the session sends none."""
        contacts = self._contacts
        if not contacts.has_any or self.keeper_notice is None or self.is_abandoned:
            return None
        if contacts.is_urgent:
            return contacts.sent_at
        if self._is_behind or self.is_hurried:
            return contacts.sent_at + HEARTBEAT_INTERVAL_S
        may_rest = is_idle and not self._lacks_acks()
        return contacts.sent_at + (IDLE_RENEW_INTERVAL_S if may_rest else RENEW_INTERVAL_S)

    def _lacks_acks(self) -> bool:
        sent_at = self._contacts.sent_at
        return any(each.keepers and self._granted_at(each) < sent_at for each in self.obeyed)

    def beats(
        self, progress: EvictionProgress, *, now: float
    ) -> tuple[tuple[Address, LeaseBeat], ...]:
        assert self.keeper_notice is not None
        self._is_behind = self._lacks_acks()
        return self._contacts.beats(self.keeper_notice.settings, progress, now=now)

    def acknowledged(self, ack: LeaseAck, *, now: float) -> bool:
        """Take a keeper's reply. Returns whether a renewal should leave now."""
        is_first = self._contacts.acknowledged(ack, now=now)
        self._update_end()
        return (is_first and self.reconsider(now)) or ack.wants_renewal

    def heartbeat(self, now: float) -> Heartbeat:
        """The next heartbeat to the observers of the earlier short lease."""
        return self.earlier.heartbeat(now, has_units=self._has_units(now))

    # --- instances ----------------------------------------------------------------------------

    def admits(self, task: Task, *, now: float) -> bool:
        """Whether this task would end before it starts elsewhere. If not, the lease changes so that
        it does."""
        if not self._outlives_worker(task):
            return True
        self._unit_waits_until = now + UNIT_START_S
        has_time = all(each.timeout_s >= UNIT_TIMEOUT_S for each in self.obeyed)
        return has_time and self.earlier.admits_units

    def started(self, key: int, task: Task) -> None:
        if self._outlives_worker(task):
            self._units[key] = None

    def ended(self, key: int) -> None:
        self._units.pop(key, None)

    def _has_units(self, now: float) -> bool:
        return bool(self._units) or now < self._unit_waits_until

    def _outlives_worker(self, task: Task) -> bool:
        return not task.may_overlap and (bool(task.units) or self._may_escape(task))

    # --- for the leader and for operators -------------------------------------------------------

    def report(self, now: float) -> LeaseReport:
        is_unbound = self.earlier.short.binding is None
        pause = self._wanted.pause(now)
        return LeaseReport(
            terms=self.obeyed[-1],
            is_kept=is_unbound and all(each.keepers for each in self.obeyed),
            pause=pause if is_unbound and all(each.pause == pause for each in self.obeyed) else 0,
            is_restart_stored=self.earlier.is_extended,
            silent=self._contacts.silent(now),
        )

    @property
    def failover(self) -> FailoverTime:
        """The timeout in force."""
        terms = self.obeyed[0]
        if terms.is_like(Terms()) or self.earlier.short.binding is not None:
            return self.earlier.failover
        is_fast = self._wanted.is_fast
        if not is_fast or terms.pause or terms.timeout_s <= FAST_TIMEOUT_S:
            return FailoverTime(terms.timeout_s, is_fast)
        if terms.length_s < LEASE_S:
            return FailoverTime(terms.timeout_s, is_fast, Fallback.UNITS)
        at = self._contacts.sent_at
        has_spare = self._wanted.has_spare_keeper(terms.keepers, now=at, for_s=SLOW_AFTER_S)
        fallback = Fallback.UNSTEADY if has_spare else Fallback.FEW_OBSERVERS
        return FailoverTime(terms.timeout_s, is_fast, fallback)
