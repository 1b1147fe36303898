"""A group with `replicas`, whose slot 0 has the migrations and the schedules (`programs.slots`).

**Slot 0 gets a new version first.** No other slot starts that version until the `Rollout` records
the end of its migrations. The record outlives the leader and the host of slot 0.

**Slot 0 must have a host.** Each host takes one instance, so there may be none left after a
failure. An instance that lacks some of its members then stops, and leaves its host to it.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from muster_protocol.programs.conditions import Starting, serves
from muster_protocol.programs.exchange import MemberPhase
from muster_protocol.programs.members import digests_of
from muster_protocol.programs.reasons import Plain, Reason
from muster_protocol.programs.records import Program
from muster_protocol.programs.rollouts import Rollout, deadline_s
from muster_protocol.programs.slots import FIRST, absent_members, count_of, is_replicated
from muster_protocol.scheduler import rollout
from muster_protocol.scheduler.decision import Decision, HostSearch
from muster_protocol.scheduler.kind_service import Service
from muster_protocol.scheduler.stored import InstanceKey

AWAITS_MIGRATIONS: Final = Plain("it gets the new version once instance 0 has migrated")


def with_migrations(decision: Decision, name: str, record: Rollout) -> Rollout:
    """The rollout with `is_migrated`, if slot 0 has just reported the end of its migrations."""
    program = decision.stored.programs[name].record
    if record.is_migrated or not (is_replicated(program) and _migrations(program)):
        return record
    return replace(record, is_migrated=_reports_them_done(decision, name))


def _migrations(program: Program) -> list[str]:
    """The members that run to their end in slot 0, on behalf of all instances."""
    return [m.name for m in program.task.members if m.once and count_of(program, m) == 1]


def _reports_them_done(decision: Decision, name: str) -> bool:
    program = decision.stored.programs[name].record
    state = decision.state((name, FIRST))
    if state is None or state.version != program.version:
        return False
    done = {m.name: m.digest for m in state.members if m.phase is MemberPhase.DONE}
    wanted = digests_of(program).members
    return all(done.get(member) == wanted[member] for member in _migrations(program))


class ReplicatedGroup(Service):
    """A group with several numbered instances."""

    def why_not_yet(self, decision: Decision, instance: InstanceKey) -> Reason:
        if instance[1] != FIRST and not self._is_migrated(decision, instance[0]):
            return AWAITS_MIGRATIONS
        for other in self._instances(decision, instance[0]):
            allocation = decision.allocation(other)
            is_placed = allocation.session or other in decision.written or other in decision.refused
            has_given_up = allocation.has_given_up and allocation.version == self.program.version
            if not (is_placed or has_given_up) and self._has_more_members(other, instance):
                return Plain(f"it waits until instance {other[1]} has a host")
        return ""

    def _is_its_turn(self, decision: Decision, search: HostSearch, instance: InstanceKey) -> bool:
        name, slot = instance
        if not self._is_migrated(decision, name):
            if slot != FIRST:
                decision.notes[instance] = AWAITS_MIGRATIONS
                return False
            # No other instance can be repaired before the migrations.
            instances = self._instances(decision, name)
            idle = [each for each in instances if not self._is_changing(decision, each)]
            return rollout.is_its_turn(decision, search, instance, self.program, ignored=idle)
        if slot != FIRST and self._follows_first(decision, search, instance):
            decision.notes[instance] = Plain(rollout.KEEPS_EARLIER.format("instance 0"))
            return False
        return super()._is_its_turn(decision, search, instance)

    def displaced_by(
        self, decision: Decision, search: HostSearch, instance: InstanceKey
    ) -> InstanceKey | None:
        name = instance[0]
        if decision.allocation(instance).session or _has_failed(decision, name):
            return None  # a failed version must not cost an instance of the good one
        instances = self._instances(decision, name)
        candidates = [
            each
            for each in reversed(instances)
            if self._has_more_members(instance, each) and _has_fitting_host(decision, search, each)
        ]
        for each in candidates:
            if each in decision.previous_leaving:
                return each
        if any(self._is_changing(decision, each) for each in instances):
            return None
        return min(candidates, key=lambda each: serves(decision.condition(each)), default=None)

    def _instances(self, decision: Decision, name: str) -> list[InstanceKey]:
        return [(name, slot) for slot in decision.slots(name, self.program)]

    def _has_more_members(self, one: InstanceKey, other: InstanceKey) -> bool:
        own, others = (absent_members(self.program, slot) for _, slot in (one, other))
        return len(own) < len(others)

    def _is_migrated(self, decision: Decision, name: str) -> bool:
        """A version that has been healthy has migrated, and so has the good one that returns."""
        record = decision.rollouts.get(name)
        if not _migrations(self.program):
            return True
        if record is None or record.state == "untried":  # systemd runs all members
            return _reports_them_done(decision, name)
        return record.is_migrated or record.is_return or record.passed >= record.version

    def _follows_first(self, decision: Decision, search: HostSearch, instance: InstanceKey) -> bool:
        """Whether an instance waits for slot 0, unless that one is waiting for it."""
        first = instance[0], FIRST
        if not rollout.lets_others_go(decision, instance, self.program):
            return False
        if rollout.is_absent(decision, search, first, self.program):
            return _has_failed(decision, instance[0])
        return self.is_outdated(decision, search, first, decision.allocation(first))

    def _is_changing(self, decision: Decision, instance: InstanceKey) -> bool:
        """Whether an instance stops or starts, and may serve again without anybody's help."""
        if not decision.allocation(instance).session or decision.is_silent(instance):
            return instance in decision.written
        state = decision.state(instance)
        planned = decision.leaving, decision.previous_leaving, decision.updating
        if state is None or any(instance in each for each in planned):
            return True
        is_starting = isinstance(decision.condition(instance), Starting) or state.awaits_members
        members = *state.members, *state.candidates
        is_failing = any(m.failures or m.phase is MemberPhase.FAILED for m in members)
        is_late = state.age_s - state.updated_s > deadline_s(self.program)
        return is_starting and not (is_failing or is_late)


def _has_failed(decision: Decision, name: str) -> bool:
    record = decision.rollouts.get(name)
    return record is not None and record.state == "failed"


def _has_fitting_host(decision: Decision, search: HostSearch, instance: InstanceKey) -> bool:
    """Whether the host of a running instance could start the newest version in its place."""
    allocation = decision.allocation(instance)
    if not allocation.session or decision.is_silent(instance) or instance in decision.written:
        return False
    choices = search.choices(instance, allocation)
    return any(each.node == allocation.node and not each.why_not for each in choices)
