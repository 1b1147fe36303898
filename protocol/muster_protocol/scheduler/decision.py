"""The inputs and results of one scheduling pass. `Plan`, the kinds and the constraints share it."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Protocol

from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.programs.conditions import Condition, condition_of
from muster_protocol.programs.exchange import InstanceState
from muster_protocol.programs.reasons import Cause, Reason, cause_of
from muster_protocol.programs.records import (
    MOVES,
    PROGRAMS,
    Allocation,
    Program,
    allocation_key,
    record_bytes,
)
from muster_protocol.programs.rollouts import Rollout
from muster_protocol.programs.schedule import ReportedMisses
from muster_protocol.scheduler import instances
from muster_protocol.scheduler.changes import NOTHING, ClusterSignal, PlannedChange
from muster_protocol.scheduler.fencing import Fencing
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.list_holders import ListHolders
from muster_protocol.scheduler.placement import Choice
from muster_protocol.scheduler.replicas import Replicas
from muster_protocol.scheduler.returning_hosts import ReturningHosts
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms
from muster_protocol.scheduler.worker_sessions import WorkerSessions
from muster_protocol.store.commands import Delete, Put
from muster_protocol.types import NodeId


class HostSearch(Protocol):
    """The search for hosts, by all rules of a program. `Plan` offers it to the kinds."""

    def choices(self, instance: InstanceKey, allocation: Allocation) -> list[Choice]:
        """All hosts for this instance, the best first."""

    def find_host(self, instance: InstanceKey, allocation: Allocation) -> Choice | None:
        """The host for this instance. None if there is none yet; a note then has the reason."""


class Decision:
    """One decision about all pending programs. Read the results after `Plan.make`."""

    def __init__(
        self,
        stored: StoredPrograms,
        hosts: Hosts,
        states: Mapping[tuple[str, int], InstanceState],
        replicas: Replicas,
        *,
        lists: ListHolders,
        returning: ReturningHosts,
        starting: Collection[str],
        rollouts: Mapping[str, Rollout],
        checks: Mapping[str, float],
        missed: Mapping[InstanceKey, ReportedMisses],
        leaving: Mapping[InstanceKey, None],
        sessions: WorkerSessions,
        has_clock_jumped: bool,
        may_assign: bool,
        full_disks: tuple[NodeId, ...],
        cluster_version: int,
        now: float,
        wall: float,
    ) -> None:
        """`states`: what the workers report, by session and epoch. `checks`, `missed`, `leaving`:
        these results of the previous decision. Workers may not know yet that an instance is
        leaving. `has_clock_jumped`: the wall clock has just been set ahead, so there were no runs
        to miss. `may_assign`: whether free instances are assigned to hosts. `full_disks`: the hosts
        whose state disks are full. `starting`: the names of those whose worker is expected soon."""
        self.stored = stored
        self.hosts = hosts
        self.states = states
        self.replicas = replicas
        self.lists = lists
        self.returning = returning
        self.starting = starting
        self.rollouts = rollouts
        self.previous_missed = missed
        self.previous_leaving = leaving
        self.has_clock_jumped = has_clock_jumped
        self.may_assign = may_assign
        self.full_disks = full_disks
        self.cluster_version = cluster_version
        self.now = now
        self.wall = wall
        self._sessions = sessions
        self._previous_checks = checks
        self._nodes = dict.fromkeys(entry.record.node for entry in stored.sessions.values())
        """The nodes with a worker, also those that have not reported to this leader yet."""
        self._silent_nodes = self._nodes.keys() - (
            entry.record.node
            for key, entry in stored.sessions.items()
            if key not in sessions.silent
        )

        self.changes: list[PlannedChange] = []
        self.written: dict[InstanceKey, None] = {}
        """The instances whose allocations change."""
        self.leaving: dict[InstanceKey, None] = {}
        """Running instances that have to end on their host: they stop, move or are replaced."""
        self.updating: dict[InstanceKey, None] = {}
        """Running groups that are about to replace members."""
        self.checks: dict[str, float] = {}
        """The programs that the hosts should check, and since when."""
        self.notes: dict[InstanceKey, Reason] = {}
        """Why an instance does not run yet, or does not leave its host yet."""
        self.refused: dict[InstanceKey, None] = {}
        """The instances that all hosts have refused."""
        self.awaiting_gpus: dict[InstanceKey, None] = {}
        """The instances that a host would take if it had free GPUs."""
        self.unloadable: dict[InstanceKey, None] = {}
        """The refused agents that do not run because their checks fail. Calls need not wait."""
        self.duplicates: dict[InstanceKey, list[str]] = {}
        """The hosts where a unit runs, or which have an address, if there are too many."""
        self.missed: dict[InstanceKey, ReportedMisses] = {}
        """The scheduled jobs with a run that goes on or waits, and their last reported misses."""
        self.without_custodian: dict[InstanceKey, None] = {}
        """The instances for whose rollback no other host can keep a snapshot."""
        self.on_trial: dict[str, None] = {}
        """The programs whose rollouts have to be followed."""
        records = (entry.record for entry in stored.sessions.values())
        back = {each.node for each in records if not each.may_be_clone}
        self.fencing = Fencing(stored.fences, present=back, left=sessions.left, name=hosts.name)

    def unsettled(self) -> list[str]:
        """The programs for which this decision leaves something to do."""
        unsettled = (*self.written, *self.notes, *self.leaving, *self.missed)
        return [*self.checks, *self.on_trial, *(name for name, _ in unsettled)]

    def port_targets(self) -> dict[InstanceKey, str]:
        """The reservations of ports that the next decision has to keep: those of instances that
        are stopping, or have stopped and wait for the hosts' checks."""
        return {
            instance: node
            for instance, node in self.hosts.ports.targets.items()
            if instance in self.leaving
            or instance in self.written
            or self._is_about_to_start(instance)
        }

    def _is_about_to_start(self, instance: InstanceKey) -> bool:
        is_waiting = instance in self.notes and not self.allocation(instance).session
        return is_waiting and instance[0] in self.checks and instance not in self.refused

    def slots(self, name: str, program: Program) -> list[str]:
        """The slots of the instances that there should be. A program that runs everywhere leaves
        out those hosts where an operator does not want it, and gets no new slot on a silent one."""
        slots = instances.slots_of(program, self._nodes)
        if not program.everywhere:
            return slots
        if name in self.stored.programs:  # otherwise this decision lacks its allocations
            known = self.stored.allocations
            slots = [
                each for each in slots if each not in self._silent_nodes or (name, each) in known
            ]
        return [slot for slot in slots if not self.hosts.why_not_here(name, program, slot)]

    def allocation(self, instance: InstanceKey) -> Allocation:
        """The stored allocation of an instance; an empty one if it has none."""
        entry = self.stored.allocations.get(instance)
        return entry.record if entry is not None else Allocation()

    def has_worker(self, node: str) -> bool:
        """Whether a node has a session, also if that has not reported to this leader yet."""
        return node in self._nodes

    def with_success(self, program: Program, allocation: Allocation) -> Allocation:
        """The allocation of an instance that has ended, with the time if a job has succeeded."""
        if not (program.task.once and features.JOB_SUCCESSES.in_cluster(self.cluster_version)):
            return allocation
        return replace(allocation, succeeded_wall=instances.last_success(allocation))

    def is_silent(self, instance: InstanceKey) -> bool:
        """Whether a session holds this instance that gets no orders, and whose reports are stale.
        That may last for hours, so nothing should wait for it."""
        return self.allocation(instance).session in self._sessions.silent

    def unanswered_s(self, instance: InstanceKey) -> float:
        """How long this leader has not replied to the worker that holds an instance."""
        return self._sessions.unanswered_s(self.allocation(instance).session, self.now)

    def state(self, instance: InstanceKey) -> InstanceState | None:
        """What the worker that holds an instance reports of it."""
        entry = self.stored.allocations.get(instance)
        return None if entry is None else self.states.get((entry.record.session, entry.revision))

    def version(self, instance: InstanceKey) -> int:
        """The version that an instance runs, or ran. It may have got a newer health check."""
        state = self.state(instance)
        return max(self.allocation(instance).version, state.version if state is not None else 0)

    def check(self, name: str) -> float:
        """Let the hosts check whether they can run a program. Returns when they began."""
        return self.checks.setdefault(name, self._previous_checks.get(name, self.now))

    def condition(self, instance: InstanceKey) -> Condition:
        entry = self.stored.programs.get(instance[0])
        return condition_of(entry.record if entry is not None else None, self.state(instance))

    def stored_cause(self, reason: Reason) -> Cause | None:
        """The cause for a record. It is None until all members know that field."""
        return cause_of(reason) if features.CAUSES.in_cluster(self.cluster_version) else None

    def ran_until(self, session: str) -> float:
        """`InstanceEnd.ran_until` for an instance of this session."""
        at = self._sessions.ran_until(session, self.stored.sessions, self.now)
        if at is None or not features.KEEPERS.in_cluster(self.cluster_version):
            return 0.0
        return self.wall - (self.now - at)

    def likely_until(self, session: str) -> float:
        """`InstanceEnd.likely_until` for an instance of this session."""
        if not features.KEEPER_STAMPS.in_cluster(self.cluster_version):
            return 0.0
        return self._sessions.reports.likely_end(session, now=self.now, wall=self.wall)

    def signal(
        self, signal_type: str, instance: InstanceKey, allocation: Allocation, **fields: object
    ) -> ClusterSignal:
        """A signal about an instance on the host of this allocation."""
        name, slot = instance
        node = self.hosts.name(allocation.node)
        return ClusterSignal(signal_type, {"name": name, "slot": slot, "node": node, **fields})

    def publish(self, signals: list[ClusterSignal]) -> None:
        """Publish signals that belong to no change."""
        if signals:
            self.changes.append(PlannedChange(NOTHING, tuple(signals)))

    def write_program(self, name: str, program: Program, *signals: ClusterSignal) -> None:
        """Replace the record of a program."""
        put = Put(PROGRAMS + name, record_bytes(program), self.stored.programs[name].revision)
        self.changes.append(PlannedChange(put, signals))

    def write(
        self, instance: InstanceKey, allocation: Allocation | None, *signals: ClusterSignal
    ) -> None:
        """Store an instance's new allocation; None deletes it."""
        self.written[instance] = None
        entry = self.stored.allocations.get(instance)
        revision = entry.revision if entry is not None else 0
        key = allocation_key(*instance)
        if allocation is None:
            self.changes.append(PlannedChange(Delete(key, revision), signals))
            self.delete_move(instance)
        else:
            self.changes.append(
                PlannedChange(Put(key, record_bytes(allocation), revision), signals)
            )

    def delete_move(self, instance: InstanceKey) -> None:
        """Delete the request to move an instance, if there is one."""
        move = self.stored.moves.get(instance)
        if move is not None:
            name, slot = instance
            self.changes.append(PlannedChange(Delete(f"{MOVES}{name}/{slot}", move.revision)))
