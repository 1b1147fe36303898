"""Moves instances away from a host whose lease holds, but whose daemon or disk is dead.

**Only a cluster that can start a program elsewhere takes it away.** So the leader evicts single
instances, and spares those that no other host can take. It *commits* the eviction to the session's
record, and the keepers pass it on. The worker stops the instances gracefully, sends their final
snapshots, and reports their end in its heartbeats. If it does not, the keepers let the lease lapse.
An eviction itself ends nothing: only that report or the proof of the keepers does.

A fault that all hosts share must evict nobody, also not when it is over. So the leader makes small
commits while it waits, and waits anew if one of them was slow. Such a commit proves nothing on a
full disk, where it may take the last space that the next start would need. So the leader also waits
while there is no quorum without the full disks, except for instances that are of no use where they
are. That wait ends after minutes of working commits: the disk is then only low, perhaps for weeks,
and nobody restarts a program that crashes beside a dead daemon.
"""

from __future__ import annotations

import math
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.base.wire.keepers import EVICTED_MAX, Eviction
from muster_protocol.programs import fronts, ingress
from muster_protocol.programs.postgres.declaration import is_database_address
from muster_protocol.programs.records import (
    COMMIT_PROBE,
    LIVE,
    SESSIONS,
    Allocation,
    Program,
    StoredRecord,
    VolumeVersion,
    WorkerSession,
    record_bytes,
)
from muster_protocol.programs.schedule import run_due
from muster_protocol.programs.workloads import is_agent
from muster_protocol.scheduler.backends import serving_fronts
from muster_protocol.scheduler.changes import PlannedChange
from muster_protocol.scheduler.decision import Decision
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms
from muster_protocol.scheduler.survey import Survey
from muster_protocol.scheduler.worker_sessions import CHECK_AHEAD_S, OVERDUE_AFTER_S
from muster_protocol.store.commands import Put
from muster_protocol.types import NodeId

EVICT_AFTER_S: Final = 30.0
EVICT_DEPENDENTS_AFTER_S: Final = 10.0
"""Agents and the ingress depend on their daemon, so they wait less, unless it has announced a
restart. Nothing is evicted before the host's failover time."""

STOP_MARGIN_S: Final = 20.0
SNAPSHOT_TIMEOUT_S: Final = 600.0
HANGING_SNAPSHOT_TIMEOUT_S: Final = 40.0
"""An eviction may take so much longer than its programs' `--stop-within`: to remove containers, and
for final snapshots. Those get less time if the host's disk hangs, because they may hang, too."""

REPLICA_REPORT_TIMEOUT_S: Final = 5.0
"""After the end of an instance, the host with its final snapshot reports it in this time."""

REPLICA_SLACK_S: Final = 15.0
"""Replication still works if a replica is younger than its interval plus this."""

PROBE_INTERVAL_S: Final = 1.0
SLOW_COMMIT_S: Final = 4.0
"""A slower commit counts as an interruption. A disk counts as hanging after 5 s."""

FULL_DISK_WAIT_S: Final = 300.0
"""The probes of this time take far more space than an eviction and the next start."""

Held = tuple[InstanceKey, StoredRecord[Allocation]]


class Disks(msgspec.Struct, frozen=True):
    """Which state disks are full, and whether the quorum needs them."""

    full: tuple[NodeId, ...] = ()
    """If this is empty, the other fields are not needed."""
    voters_with_space: tuple[NodeId, ...] = ()
    """Only those that are alive."""
    majority: int = 0


NO_FULL_DISKS: Final = Disks()


class _CommitProbe:
    """Finds out whether commits work, from the store's revision."""

    def __init__(self) -> None:
        self.resumed_at = -math.inf
        self._worked_at = -math.inf
        self._proposed_at = -math.inf
        self._pending: tuple[int, float] | None = None
        """The revision before the oldest probe that has had no effect, and its time."""

    def observe(self, revision: int, now: float) -> None:
        if self._pending is not None and revision > self._pending[0]:
            if now - self._pending[1] >= SLOW_COMMIT_S:
                self.resumed_at = now
            self._worked_at = now
            self._pending = None

    def works(self, now: float) -> bool:
        return self._pending is None and now < self._worked_at + 2 * PROBE_INTERVAL_S

    def changes(self, revision: int, now: float) -> list[PlannedChange]:
        if now < max(self._proposed_at, self._worked_at) + PROBE_INTERVAL_S:
            return []
        self._proposed_at = now
        self._pending = self._pending or (revision, now)
        return [PlannedChange(Put(COMMIT_PROBE, b""))]


class Evictions:
    """The evictions of one leader, in one term."""

    def __init__(self, survey: Survey) -> None:
        self._survey = survey
        self._sessions = survey.sessions
        self._probe = _CommitProbe()
        self._lacks_space_since = math.inf
        """Since when an eviction would depend on a full disk; infinite if it would not."""
        self._lacked_space_at = -math.inf
        """When that last held evictions back."""
        self._since: dict[str, float] = {}
        """Since when each host in trouble could have been evicted, by session."""
        self._ended_at: dict[int, float] = {}
        """When the keepers first reported the end of each evicted instance, by epoch."""

    def under_way(self, session: str, stored: StoredPrograms) -> list[Held]:
        """The evicted instances whose end is not stored yet."""
        epochs = stored.sessions[session].record.eviction.epochs
        held = self._survey.held_in(stored).by_session.get(session, ()) if epochs else ()
        return [(instance, entry) for instance, entry in held if entry.revision in epochs]

    def ended(self, stored: StoredPrograms, *, now: float) -> dict[int, None]:
        """The epochs of the evicted instances that may start elsewhere now."""
        before = self._ended_at
        self._ended_at = {}
        ended: dict[int, None] = {}
        for session, entry in stored.sessions.items():
            for (name, _), allocation in self.under_way(session, stored):
                epoch = allocation.revision
                progress = self._sessions.reports.of(session).progress
                if progress.number != entry.record.eviction.number or epoch in progress.remaining:
                    continue
                since = self._ended_at[epoch] = before.get(epoch, now)
                is_complete = allocation.record.origin is None or self._has_arrived(
                    name, allocation
                )
                if is_complete or now >= since + REPLICA_REPORT_TIMEOUT_S:
                    ended[epoch] = None
        return ended

    def _has_arrived(self, name: str, entry: StoredRecord[Allocation]) -> bool:
        final = VolumeVersion(entry.revision, LIVE)
        workers = self._sessions.workers.values()
        others = (each.data.get(name) for each in workers if each.node != entry.record.node)
        return any(data is not None and data.mark == final for data in others)

    def decide(
        self, stored: StoredPrograms, decision: Decision, disks: Disks
    ) -> list[PlannedChange]:
        """The next evictions. `stored`: all records, not only those of the decision."""
        now = decision.now
        self._probe.observe(stored.revision, now)
        self._find_trouble(stored, now)
        self._observe_disks(disks, stored, now)
        for session in stored.sessions:
            for (name, _), _ in self.under_way(session, stored):
                if name in stored.programs:
                    decision.check(name)  # or no host would report the final snapshot
        changes = []
        needs_probe = False
        for session, since in self._since.items():
            held = self._survey.held_in(stored).by_session.get(session, [])
            if not held or not self._is_alive(session, now) or self.under_way(session, stored):
                continue
            entry = stored.sessions[session]
            waited_s = now - max(since, self._probe.resumed_at)
            evicted = self._choose(held, entry.record, waited_s, stored, decision)
            probed_s = min(waited_s, now - self._lacked_space_at)
            needs_probe |= bool(evicted) or probed_s < _wait_s(entry.record, None)
            if evicted and self._probe.works(now):
                record = replace(entry.record, eviction=self._eviction(session, evicted, stored))
                put = Put(SESSIONS + session, record_bytes(record), entry.revision)
                changes.append(PlannedChange(put))
        return changes + (self._probe.changes(stored.revision, now) if needs_probe else [])

    def _find_trouble(self, stored: StoredPrograms, now: float) -> None:
        before = self._since
        self._since = {}
        if stored.pause is not None or stored.is_held:
            self._probe.resumed_at = now
            return
        for session, entry in stored.sessions.items():
            if not entry.record.terms.keepers or not self._sessions.may_answer(session):
                continue
            unanswered_s = self._sessions.unanswered_s(session, now)
            if unanswered_s < OVERDUE_AFTER_S and not self._sessions.is_hanging(session):
                continue
            # After an outage of the network, heartbeats return long before renewals.
            is_cut_off = self._is_alive(session, now) is False
            self._since[session] = now if is_cut_off else before.get(session, now - unanswered_s)

    def _observe_disks(self, disks: Disks, stored: StoredPrograms, now: float) -> None:
        troubled = {stored.sessions[session].record.node for session in self._since}
        has_quorum = len(set(disks.voters_with_space) - troubled) >= disks.majority
        if has_quorum or not (troubled and disks.full):
            self._lacks_space_since = math.inf
            return
        self._lacks_space_since = min(self._lacks_space_since, now)
        if now < max(self._lacks_space_since, self._probe.resumed_at) + FULL_DISK_WAIT_S:
            self._lacked_space_at = now

    def _is_alive(self, session: str, now: float) -> bool | None:
        renews = self._sessions.unanswered_s(session, now) < OVERDUE_AFTER_S
        return renews or self._sessions.reports.of(session).is_alive(now)

    def _choose(
        self,
        held: list[Held],
        record: WorkerSession,
        waited_s: float,
        stored: StoredPrograms,
        decision: Decision,
    ) -> list[Held]:
        """The instances to evict now. The other hosts check their programs shortly before."""
        chosen = []
        staying = set()
        for instance, entry in held:
            declared = stored.programs.get(instance[0])
            program = declared.record if declared is not None else None
            with_space_s = decision.now - self._lacked_space_at
            is_useless = _is_useless(instance, program, decision)
            counted_s = waited_s if is_useless else min(waited_s, with_space_s)
            left_s = _wait_s(record, program) - counted_s
            helps = left_s <= CHECK_AHEAD_S and (
                self._helps(instance, entry, program, decision)
                or self._is_spare_front(instance[0], entry.record, stored)
            )
            address = program.task.address if program is not None else ""
            if helps and left_s <= 0 and instance not in decision.written:
                chosen.append((address, (instance, entry)))
            elif address:
                staying.add(address)  # programs that share an address run on one host
        return [each for address, each in chosen if address not in staying][:EVICTED_MAX]

    def _is_spare_front(self, name: str, allocation: Allocation, stored: StoredPrograms) -> bool:
        """Whether this is a front without the floating address, and another one serves. It gets no
        new backends, so it would keep all sites from moving."""
        if name != ingress.FRONT or not fronts.serves_routes(name, allocation):
            return False
        address = stored.allocations.get((ingress.ADDRESS, "0"))
        if address is not None and address.record.session in (allocation.session, ""):
            return False
        serving = serving_fronts(stored, self._sessions)
        return any(session not in self._since for session in serving)

    def _helps(
        self,
        instance: InstanceKey,
        entry: StoredRecord[Allocation],
        program: Program | None,
        decision: Decision,
    ) -> bool:
        """Whether an instance should not run at all, or would start on another host."""
        name = instance[0]
        if program is None or _is_unwanted(instance, program, decision):
            return True
        if program.everywhere or decision.lists.why_not_withdraw(name):
            return False
        if program.task.once and not program.retry:
            is_due = program.has_schedule and run_due(program, entry.record, decision.wall)
            if not is_due:
                return False  # nobody would repeat this run
        decision.check(name)
        if name not in decision.stored.programs:
            return False  # the next decision knows where its other instances are
        hosts = decision.hosts
        full = () if _is_useless(instance, program, decision) else decision.full_disks
        nodes = [
            each.node
            for each in hosts.evaluate(name, program)
            if not (each.why_not or each.node in full or hosts.session(each.node) in self._since)
        ]
        if program.data is None or decision.stored.is_gated(instance):
            return bool(nodes)
        return any(self._has_data(node, name, entry, program, decision) for node in nodes)

    def _has_data(
        self,
        node: NodeId,
        name: str,
        entry: StoredRecord[Allocation],
        program: Program,
        decision: Decision,
    ) -> bool:
        """Whether a program could go on with this node's replica. A host with a sound disk keeps it
        unless the final snapshot can follow: that needs a connection from before its daemon died.
        A hanging disk may give no final snapshot, so the loss has to be within `--max-loss`."""
        assert program.data is not None
        data = decision.hosts.data(name, program).get(node)
        if data is None or data.is_changed or data.mark.term != entry.revision:
            return False
        age_s = decision.wall - data.wall
        session = entry.record.session
        if self._sessions.is_hanging(session):
            renews = self._sessions.unanswered_s(session, decision.now) < OVERDUE_AFTER_S
            if renews and ingress.is_ingress(program.task):
                # It serves without a disk, but all sites would wait for its final snapshot.
                return age_s <= 2 * program.data.every_s
            stop_s = program.task.stop_within_s + STOP_MARGIN_S + HANGING_SNAPSHOT_TIMEOUT_S
            return age_s + stop_s + REPLICA_SLACK_S <= program.data.max_loss_s
        return data.mark.number == LIVE or age_s <= program.data.every_s + REPLICA_SLACK_S

    def _eviction(self, session: str, evicted: list[Held], stored: StoredPrograms) -> Eviction:
        programs = (stored.programs.get(name) for (name, _), _ in evicted)
        stops = [fronts.stop_timeout_s(x.record.task) if x else EVICT_AFTER_S for x in programs]
        within_s = max(stops) + STOP_MARGIN_S
        if any(entry.record.origin is not None for _, entry in evicted):
            is_hanging = self._sessions.is_hanging(session)
            within_s += HANGING_SNAPSHOT_TIMEOUT_S if is_hanging else SNAPSHOT_TIMEOUT_S
        number = stored.sessions[session].record.eviction.number + 1
        return Eviction(number, tuple(entry.revision for _, entry in evicted), within_s)


def _is_unwanted(instance: InstanceKey, program: Program, decision: Decision) -> bool:
    name, slot = instance
    return not program.is_wanted or slot not in decision.slots(name, program)


def _is_useless(instance: InstanceKey, program: Program | None, decision: Decision) -> bool:
    """Whether an eviction does no harm even if no start follows. An agent needs its daemon, and a
    database's address is evicted only if its primary is elsewhere."""
    if program is None or _is_unwanted(instance, program, decision):
        return True
    return is_agent(program.task) or is_database_address(program)


def _wait_s(record: WorkerSession, program: Program | None) -> float:
    depends = program is not None and (is_agent(program.task) or fronts.is_part(program.task))
    is_urgent = depends and not record.extension.is_wanted
    failover_s = 0.0 if record.terms.pause else record.terms.timeout_s
    return max(EVICT_DEPENDENTS_AFTER_S if is_urgent else EVICT_AFTER_S, failover_s)
