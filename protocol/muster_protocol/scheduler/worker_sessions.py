"""The sessions of workers at the leader: which are renewed, which open, and which have to close.

A program must never run twice, so the leader takes nothing from a worker that may still run it. A
session whose terms name keepers ends by their proof (`keeper_reports`). Any other one is a lease
of the leader, and `store.leases` has the rules by which it ends.

A session is closed early if its worker has seen that no process is left: when it names the
session in `replaces`, or when it is leaving and all of its instances have ended. It is also
closed once the observers have proved that its short lease has ended (`observer`), or an operator
has confirmed that its host is off.

**A node has one session at a time.** Another one waits until that is closed, because it may be a
clone's. A worker cannot notice that its whole memory was cloned, and one without `features.CLONES`
notices no clone at all. So `replaces` closes no session that has renewed since.

A clone's volume has the mark of a running program, which outranks all replicas, although they are
newer. So a copied worker also waits while its node has a volume, unless an operator admits it.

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

from muster_protocol.programs.exchange import (
    IDLE_RENEW_INTERVAL_S,
    RENEW_INTERVAL_S,
    Fit,
    HostData,
    InstanceState,
    Phase,
    WorkerRenewal,
)
from muster_protocol.programs.failover import EXTENDED_TIMEOUT_S, HEARTBEAT_INTERVAL_S
from muster_protocol.programs.images import HostImage, ImageLookup
from muster_protocol.programs.orders import RecentOrders
from muster_protocol.programs.reasons import Code, code_of
from muster_protocol.programs.records import StoredRecord, WorkerSession
from muster_protocol.programs.terms import Terms
from muster_protocol.scheduler.keeper_reports import KeeperReports
from muster_protocol.scheduler.observer import Observer
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S, LeaseExpiry
from muster_protocol.types import NodeId

LATE_RENEWAL_S: Final = 30.0
"""How long after its end a session's renewals may still arrive. A connection breaks when its data
is on the way for 15 s (`USER_TIMEOUT_S` of the daemon's `base.net.tcp`), and a new leader may
take another 10 s until it reads them (`COMMIT_TIMEOUT_S` of `scheduler.leader`)."""

CHECK_AHEAD_S: Final = 4.0
"""So long before the timeout of a session, other hosts check its programs. They can then start
them at once, also agents with slow imports."""

OVERDUE_AFTER_S: Final = EXPIRY_TIMEOUT_S - CHECK_AHEAD_S
"""Even an idle worker renews sooner. After this time, the leader asks the keepers about it."""

WAITING_TIMEOUT_S: Final = 3 * RENEW_INTERVAL_S
"""A new session that waits for its node's open one is forgotten after this silence."""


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
    heard_at: float = 0.0
    """When its newest renewal has arrived."""
    has_seen_hold: bool = False
    """It has waited for `muster resume`, so the store may name sessions that it has forgotten."""

    def update(self, renew: WorkerRenewal) -> list[str]:
        """Take a newer renewal. Returns the programs of which an instance has another standing."""
        before = self.states
        self.renew = renew
        self.states = {state.epoch: state for state in renew.states}
        self.data = {data.name: data for data in renew.data or ()}
        self.images = dict(renew.images)
        either = {**before, **self.states}
        return [
            state.name
            for epoch, state in either.items()
            if _standing(before.get(epoch)) != _standing(self.states.get(epoch))
        ]

    @property
    def admission(self) -> str:
        """The `Fence.session` with which an operator admits it. Its own id would close it."""
        return f"before {self.renew.session}"

    @property
    def has_left(self) -> bool:
        """Whether it has stopped all instances, and starts no other."""
        renew = self.renew
        return renew.is_leaving and all(state.phase is Phase.ENDED for state in renew.states)


def _standing(state: InstanceState | None) -> tuple[Phase, bool] | None:
    """The leader decides again if an instance changes its phase, or loses or regains its link."""
    if state is None:
        return None
    return state.phase, code_of(state.problem_reason) is Code.NO_LINK


def _timeout_s(record: WorkerSession) -> float:
    """The timeout of a lease that the leader grants."""
    return max(record.terms.timeout_s, EXTENDED_TIMEOUT_S if record.extension.is_wanted else 0.0)


def _may_have_outdated_volume(worker: ReportedWorker, records: StoredPrograms) -> bool:
    fence = records.fences.get(worker.node)
    if not worker.renew.is_copy or (fence and fence.record.session == worker.admission):
        return False
    allocations = (entry.record for entry in records.allocations.values())
    return any(each.node == worker.node and each.origin for each in allocations)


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
        self.reports = KeeperReports()
        self.silent: dict[str, None] = {}
        """The open sessions that have had no reply for the ordinary timeout. They get nothing."""
        self._waiting: dict[str, float] = {}
        """The new sessions that cannot open yet, and since when."""
        self._ended_at: dict[str, float | None] = {}
        """The results of `ran_until` for the sessions that this leader has closed."""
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
        worker.heard_at = now
        renew = msgspec.structs.replace(renew, fits=self._replies.fits)
        self.changed.update(dict.fromkeys(worker.update(renew)))
        return True

    def may_answer(self, session: str) -> bool:
        """Whether this session may be extended, as far as this leader has decided."""
        return self._expiry.may_answer(session)

    def answered(self, session: str, now: float) -> None:
        """A reply leaves now, and extends the session."""
        self._expiry.answered(session, now)
        self.silent.pop(session, None)

    def unanswered_s(self, session: str, now: float) -> float:
        """For how long no leader has replied to this session, at least."""
        return self._expiry.unanswered_s(session, now)

    def contested_s(self, node: str, now: float) -> float:
        """For how long a new session has waited until the open one of this node is closed."""
        waiting = self._waiting.items()
        return now - min((at for key, at in waiting if self.workers[key].node == node), default=now)

    def copies(self) -> dict[NodeId, str]:
        """For the node of each copied worker that waits, its `admission`."""
        waiting = (self.workers[session] for session in self._waiting)
        return {each.node: each.admission for each in waiting if each.renew.is_copy}

    def is_hanging(self, session: str) -> bool:
        """Whether the newest renewal of this session says that its host's disk hangs."""
        return session in self.workers and self.workers[session].renew.is_disk_hanging

    def has_heard_all(self, stored: Iterable[str]) -> bool:
        """Whether each session has reported to this leader, or has had its time for that."""
        return all(session in self.workers or session in self.silent for session in stored)

    def query_at(self, session: str, terms: Terms, now: float) -> float:
        """When to ask the keepers about a session, unless it renews before."""
        due_at = self.reports.of(session).due_at
        if session not in self.workers:
            return due_at
        wait_s = min(OVERDUE_AFTER_S, terms.timeout_s / 2)
        heard_at = now - self.unanswered_s(session, now)
        if now < heard_at + OVERDUE_AFTER_S:  # an idle worker under a short lease
            heard_at = max(heard_at, self.reports.of(session).heard_at)
        return max(due_at, heard_at + wait_s)

    def ran_until(
        self, session: str, stored: Mapping[str, StoredRecord[WorkerSession]], now: float
    ) -> float | None:
        """When an instance of this session, which has ended, can last have run. None if the session
        has only had the ordinary terms, under which nothing runs long without a leader."""
        if session in stored:
            return now if stored[session].record.terms.number else None
        return self._ended_at.get(session, now)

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
            if session in self._suspects or self._is_near_end(session, entry.record, now)
        ]

    def _is_near_end(self, session: str, record: WorkerSession, now: float) -> bool:
        if not record.terms.keepers:
            return self.unanswered_s(session, now) >= _timeout_s(record) - CHECK_AHEAD_S
        timeout_s = record.terms.timeout_s
        silent_s = self.reports.of(session).silent_s(now) or 0.0
        return silent_s >= max(timeout_s / 2, timeout_s - CHECK_AHEAD_S) - HEARTBEAT_INTERVAL_S

    def _time_out(self, session: str, record: WorkerSession, timeout_s: float) -> None:
        if self.may_answer(session):
            self.timeouts[record.node] = timeout_s
            self._expiry.end([session])

    def to_change(
        self, stored: Mapping[str, StoredRecord[WorkerSession]]
    ) -> list[tuple[str, WorkerSession]]:
        """The sessions that ask for other terms or another extension, with their new records."""
        changed = []
        for session, entry in stored.items():
            worker = self.workers.get(session)
            if worker is None or not self.may_answer(session):
                continue
            record = entry.record
            if worker.renew.extension.number > record.extension.number:
                record = msgspec.structs.replace(record, extension=worker.renew.extension)
            if worker.renew.lease.terms.number > record.terms.number:
                record = msgspec.structs.replace(record, terms=worker.renew.lease.terms)
            if record is not entry.record:
                changed.append((session, record))
        return changed

    def to_close(self, records: StoredPrograms, now: float) -> list[str]:
        """The stored sessions to close. From now on, none of them gets a reply."""
        stored = records.sessions
        self.silent = {}
        for session, entry in stored.items():
            self._end_if_over(session, entry.record, records, now)
            if entry.record.terms.number and self.unanswered_s(session, now) >= EXPIRY_TIMEOUT_S:
                self.silent[session] = None
        for session, worker in self.workers.items():
            if worker.has_left:
                self._expiry.end([session])
                self.left[session] = None
            for old in worker.renew.replaces:
                # Only sessions of its own host: a worker cannot know whether others still run
                # instances.
                if self._is_of(worker.node, old, stored) and self._is_replaced(old, session, now):
                    self._expiry.end([old])
        closing = [session for session in self._expiry.ending if session in stored]
        for session in closing:  # a recovered store may lack the terms of a session
            ran_until = now if records.is_held else self.ran_until(session, stored, now)
            self._ended_at.setdefault(session, ran_until)
        return closing

    def _is_replaced(self, old: str, new: str, now: float) -> bool:
        """Whether `old` has missed a renewal, and has sent none since `new` reported its end."""
        worker = self.workers.get(old)
        if worker is not None and worker.heard_at > self._waiting.get(new, now) + RENEW_INTERVAL_S:
            return False
        is_idle = worker is not None and not worker.states
        interval_s = IDLE_RENEW_INTERVAL_S if is_idle else RENEW_INTERVAL_S
        return self.unanswered_s(old, now) >= interval_s + RENEW_INTERVAL_S

    def _end_if_over(
        self, session: str, record: WorkerSession, records: StoredPrograms, now: float
    ) -> None:
        terms = record.terms
        fence = records.fences.get(record.node)
        unanswered_s = self.unanswered_s(session, now)
        if fence is not None and fence.record.session == session and not fence.record.why:
            self._time_out(session, record, unanswered_s)
        elif records.is_held and terms.number:  # `former_cluster` decides when anything starts
            if unanswered_s >= EXPIRY_TIMEOUT_S:
                self._time_out(session, record, EXPIRY_TIMEOUT_S)
        elif terms.keepers:
            if (reports := self.reports.of(session)).proven == terms:
                self._ended_at.setdefault(session, reports.ended_at)
                self._time_out(session, record, terms.timeout_s)
        elif unanswered_s >= _timeout_s(record):
            self._time_out(session, record, _timeout_s(record))

    def to_open(self, records: StoredPrograms, now: float) -> list[ReportedWorker]:
        """The workers whose new sessions open with the changes of `to_close`. Of several with one
        node, that is the one that has seen the last session end, or else the newest."""
        stored = records.sessions
        new = [
            worker
            for session, worker in self.workers.items()
            if worker.renew.is_new and session not in stored and self.may_answer(session)
        ]
        new.sort(key=lambda each: (not stored.keys() & each.renew.replaces, -each.heard_at))
        taken = {entry.record.node for each, entry in stored.items() if self.may_answer(each)}
        opening = []
        waiting, self._waiting = self._waiting, {}
        for worker in new:
            session = worker.renew.session
            self._expiry.answered(session, now)  # its timeout begins when it opens
            if worker.node in taken or _may_have_outdated_volume(worker, records):
                self._waiting[session] = waiting.get(session, now)
            else:
                taken.add(worker.node)
                opening.append(worker)
        return opening

    def forget(self, stored: Iterable[str], now: float) -> None:
        """Drop the reports of sessions that are closed, except those that are about to open."""
        open_sessions = set(stored)
        for session in [*self._waiting]:
            if now >= self.workers[session].heard_at + WAITING_TIMEOUT_S:
                del self._waiting[session], self.workers[session]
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
        self._ended_at = {
            key: at
            for key, at in self._ended_at.items()
            if key in open_sessions or key in self._closed
        }
        self.reports.forget(open_sessions)
        self._expiry.forget(open_sessions | self.workers.keys() | self._closed.keys())

    def _is_of(
        self, node: NodeId, session: str, stored: Mapping[str, StoredRecord[WorkerSession]]
    ) -> bool:
        entry = stored.get(session)
        return entry is not None and entry.record.node == node
