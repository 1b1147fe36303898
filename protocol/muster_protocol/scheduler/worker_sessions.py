"""The sessions of workers at the leader: which are renewed, which open, and which have to close.

A program must never run twice, so the leader takes nothing from a worker that may still run it. A
session is a lease, and `store.leases` has the rules by which it ends.

A session is closed at once if its worker has seen that no process is left: when it names the
session in `replaces`, or when it is leaving and all of its instances have ended. It is also
closed once the observers have proved that its short lease has ended (`observer`).

While a session's record has an extension, the timeout is `EXTENDED_TIMEOUT_S`. Only a request with
a higher number changes that record, and replies show the record, not the request. So the worker
never counts on an extension that the next leader would not honour.

A closed session never opens again. Its first renewal, which asks to open it, may arrive after that:
each new connection of a host may overtake an older one. So the leader remembers closed sessions for
`LATE_RENEWAL_S`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from muster_protocol.programs.exchange import Fit, HostData, InstanceState, Phase, WorkerRenewal
from muster_protocol.programs.failover import EXTENDED_TIMEOUT_S
from muster_protocol.programs.images import HostImage, ImageLookup
from muster_protocol.programs.orders import RecentOrders
from muster_protocol.programs.reasons import Code, code_of
from muster_protocol.programs.records import StoredRecord, WorkerSession
from muster_protocol.scheduler.observer import Observer
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S, LeaseExpiry
from muster_protocol.types import NodeId

LATE_RENEWAL_S: Final = 30.0
"""How long after its end a session's renewals may still arrive. A connection breaks when its data
is on the way for 15 s (`USER_TIMEOUT_S` of the daemon's `base.net.tcp`), and a new leader may
take another 10 s until it reads them (`COMMIT_TIMEOUT_S` of `scheduler.leader`)."""

CHECK_AHEAD_S: Final = 4.0
"""So long before the timeout of a session, other hosts check its programs. They can then start
them at once, also agents with slow imports."""


class HostFits:
    """A host's replies to the leader's checks: which programs it can run."""

    def __init__(self, fits: tuple[Fit, ...] = ()) -> None:
        self.fits = fits
        self.of = {(fit.name, fit.version): fit for fit in fits if not fit.only_build}
        """By name and version."""
        self.builds = {(fit.name, fit.version): fit for fit in fits if fit.only_build}
        """The replies that are only about an environment, by name and version."""
        self.runnable = frozenset(
            key for key, fit in self.of.items() if not (fit.why_not or fit.runs_unit)
        )
        """The programs that it can run, and whose unit does not run there yet."""
        self.importing = tuple(fit.name for fit in fits if code_of(fit.reason) is Code.LOADING)
        """The agents whose import is under way."""


class ReportedWorker(msgspec.Struct):
    """One session, as its worker has described it to this leader."""

    node: NodeId
    renew: WorkerRenewal
    states: Mapping[int, InstanceState] = {}
    """Its instances, by epoch."""
    answers: HostFits = HostFits()
    data: Mapping[str, HostData] = {}
    """The volumes of programs on its host, by program."""
    images: Mapping[ImageLookup, HostImage] = {}
    sent_orders: RecentOrders = msgspec.field(default_factory=RecentOrders)

    def update(self, renew: WorkerRenewal) -> list[str]:
        """Take a newer renewal. Returns the programs of which an instance has another phase."""
        before = self.states
        self.renew = renew
        self.states = {state.epoch: state for state in renew.states}
        self.data = {data.name: data for data in renew.data or ()}
        self.images = dict(renew.images)
        either = {**before, **self.states}
        return [
            state.name
            for epoch, state in either.items()
            if _phase(before.get(epoch)) != _phase(self.states.get(epoch))
        ]

    @property
    def has_left(self) -> bool:
        """Whether it has stopped all instances, and starts no other."""
        renew = self.renew
        return renew.is_leaving and all(state.phase is Phase.ENDED for state in renew.states)


def _phase(state: InstanceState | None) -> Phase | None:
    return state.phase if state is not None else None


def _timeout_s(record: WorkerSession) -> float:
    return EXTENDED_TIMEOUT_S if record.extension.is_wanted else EXPIRY_TIMEOUT_S


class WorkerSessions:
    """The sessions that one leader knows, in one term."""

    def __init__(self, *, now: float) -> None:
        self.workers: dict[str, ReportedWorker] = {}
        self.changed: dict[str, None] = {}
        """The programs of which a worker has reported something new. The director empties this."""
        self.left: dict[str, None] = {}
        """Those that ended gracefully, in the last `LATE_RENEWAL_S`."""
        self.timeouts: dict[str, float] = {}
        """For each node, the timeout after which this leader has last closed a session of it."""
        self._expiry = LeaseExpiry(now=now)
        self._suspects: list[str] = []
        """The sessions whose short lease is about to end."""
        self._replies = HostFits()
        self._closed: dict[str, float] = {}
        """The sessions that were closed in the last `LATE_RENEWAL_S`, and when."""

    def receive(self, node: NodeId, renew: WorkerRenewal, now: float) -> bool:
        """Take the reports of a renewal. False if it is ignored, because a newer one came first."""
        worker = self.workers.get(renew.session)
        if worker is None:  # a new session, or one that an earlier leader has opened
            worker = ReportedWorker(node, renew)
            self.workers[renew.session] = worker
            self._expiry.heard(renew.session, now)
        elif renew.number <= worker.renew.number or node != worker.node:
            return False
        if renew.fits != self._replies.fits:
            self._replies = HostFits(renew.fits)
        # Most hosts give the same answers. They share one object, which saves memory and time.
        worker.answers = self._replies
        renew = msgspec.structs.replace(renew, fits=self._replies.fits)
        self.changed.update(dict.fromkeys(worker.update(renew)))
        return True

    def may_answer(self, session: str) -> bool:
        """Whether this session may be extended, as far as this leader has decided."""
        return self._expiry.may_answer(session)

    def answered(self, session: str, now: float) -> None:
        """A reply leaves now, and extends the session."""
        self._expiry.answered(session, now)

    def observe(
        self, observer: Observer, stored: Mapping[str, StoredRecord[WorkerSession]], now: float
    ) -> None:
        """Take what this node knows about short leases."""
        self._suspects = [session for session in stored if observer.is_suspect(session, now=now)]
        for session, entry in stored.items():
            if (timeout_s := observer.proven_timeout_s(session)) is not None:
                self._time_out(session, entry.record, timeout_s)

    def suspects(self, stored: Mapping[str, StoredRecord[WorkerSession]], now: float) -> list[str]:
        """The sessions that are about to time out."""
        return [
            session
            for session, entry in stored.items()
            if session in self._suspects
            or self._expiry.unanswered_s(session, now) >= _timeout_s(entry.record) - CHECK_AHEAD_S
        ]

    def _time_out(self, session: str, record: WorkerSession, timeout_s: float) -> None:
        if self.may_answer(session):
            self.timeouts[record.node] = timeout_s
            self._expiry.end([session])

    def to_change(
        self, stored: Mapping[str, StoredRecord[WorkerSession]]
    ) -> list[tuple[str, WorkerSession]]:
        """The sessions that ask for an extension or withdraw it, each with its new record."""
        return [
            (session, msgspec.structs.replace(entry.record, extension=worker.renew.extension))
            for session, entry in stored.items()
            if (worker := self.workers.get(session)) is not None
            and worker.renew.extension.number > entry.record.extension.number
            and self.may_answer(session)
        ]

    def to_close(self, stored: Mapping[str, StoredRecord[WorkerSession]], now: float) -> list[str]:
        """The stored sessions to close. From now on, none of them gets a reply."""
        for session, entry in stored.items():
            if self._expiry.unanswered_s(session, now) >= _timeout_s(entry.record):
                self._time_out(session, entry.record, _timeout_s(entry.record))
        for session, worker in self.workers.items():
            if worker.has_left:
                self._expiry.end([session])
                self.left[session] = None
            # Only sessions of its own host: a worker cannot know whether others still run
            # instances.
            replaced = worker.renew.replaces
            self._expiry.end(old for old in replaced if self._is_of(worker.node, old, stored))
        return [session for session in self._expiry.ending if session in stored]

    def to_open(
        self, stored: Mapping[str, StoredRecord[WorkerSession]]
    ) -> list[tuple[str, NodeId]]:
        """New sessions, each with its node."""
        return [
            (session, worker.node)
            for session, worker in self.workers.items()
            if worker.renew.is_new and session not in stored and self.may_answer(session)
        ]

    def forget(self, stored: Iterable[str], now: float) -> None:
        """Drop the reports of sessions that are closed, except those that are about to open."""
        open_sessions = set(stored)
        self.workers = {
            session: worker
            for session, worker in self.workers.items()
            if session in open_sessions or (worker.renew.is_new and self.may_answer(session))
        }
        closed = {
            session: self._closed.get(session, now)
            for session in self._expiry.ending
            if session not in open_sessions
        }
        self._closed = {session: at for session, at in closed.items() if now < at + LATE_RENEWAL_S}
        self.left = {
            each: None for each in self.left if each in open_sessions or each in self._closed
        }
        self._expiry.forget(open_sessions | self.workers.keys() | self._closed.keys())

    def _is_of(
        self, node: NodeId, session: str, stored: Mapping[str, StoredRecord[WorkerSession]]
    ) -> bool:
        entry = stored.get(session)
        return entry is not None and entry.record.node == node
