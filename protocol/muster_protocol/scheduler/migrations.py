"""A planned change of a group waits for its running migration, which a stop would leave half done.

That holds for releases, rollbacks, restarts and moves, but not for `muster stop`. A migration may
hang, so they wait only during its first hour, or with `start-first` until `healthy-within`. A
report may be a second old, so a migration that is next in line counts as running, and the worker
itself waits before it replaces any member.

A member with `once` often migrates, too. But it may as well wait for something that a bad release
lacks, so it holds up no return to the good version.
"""

from __future__ import annotations

from muster_protocol.programs.exchange import InstanceState, MemberPhase, MemberState, Phase
from muster_protocol.programs.reasons import Code, Reason
from muster_protocol.programs.records import START_GRACE_S, Task
from muster_protocol.programs.rollouts import deadline_s, migration_wait_s
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.decision import Decision
from muster_protocol.scheduler.stored import InstanceKey


def why_release_goes_first(decision: Decision, instance: InstanceKey) -> Reason:
    """Why a planned stop waits for an overlapping release; "" if it need not. Otherwise the new
    version would start alone, and visitors would see a bad one. The trial limits this wait."""
    rollout = decision.rollouts.get(instance[0])
    state = decision.state(instance)
    if rollout is None or state is None or state.phase is not Phase.RUNNING:
        return ""
    is_ordered = rollout.overlaps and decision.allocation(instance).version == rollout.version
    is_pending = bool(state.candidates) or state.version < rollout.version
    return say(Code.AWAITS_SWITCH) if rollout.state == "trial" and is_ordered and is_pending else ""


def why_start_goes_first(decision: Decision, instance: InstanceKey) -> Reason:
    """Why an overlapping release waits for the start of the good version; "" if it need not.
    Otherwise it would replace the starting members, and a bad release would prolong the outage."""
    rollout = decision.rollouts.get(instance[0])
    state = decision.state(instance)
    if rollout is None or rollout.good is None or not (rollout.is_new and rollout.overlaps):
        return ""
    allocation = decision.allocation(instance)
    if state is None or state.phase is not Phase.STARTING or allocation.failures:
        return ""
    if instance in decision.previous_leaving:
        return ""
    is_failing = any(each.failures or each.phase is MemberPhase.FAILED for each in state.members)
    is_late = state.age_s > deadline_s(rollout.good)
    is_good = allocation.version in rollout.good_versions
    is_awaited = is_good and not (is_failing or is_late)
    return say(Code.AWAITS_START, detail=instance[0]) if is_awaited else ""


def why_migration_goes_first(
    decision: Decision, instance: InstanceKey, *, in_place: bool = False
) -> Reason:
    """Why a planned stop of a group, or of its members (`in_place`), has to wait; "" if it need
    not."""
    name = instance[0]
    program = decision.stored.programs[name].record
    rollout = decision.rollouts.get(name)
    is_return = rollout is not None and rollout.is_return
    declared = _awaited_members(program.task, is_return=is_return)
    if is_return and decision.stored.is_gated(instance):
        return ""  # the volume returns to its snapshot, which undoes the migration
    if in_place and rollout is not None and is_return and rollout.overlaps:
        return ""  # the worker waits by the deadline of the version that has the migration
    state = decision.state(instance)
    if state is None or _is_being_prepared(state):  # its members are not known yet
        return say(Code.CHECKING) if declared else ""
    if state.phase is Phase.STOPPING or state.age_s - state.updated_s >= migration_wait_s(program):
        return ""
    for candidate in state.candidates:
        if candidate.is_migration and candidate.phase is MemberPhase.STARTING:
            return say(Code.AWAITS_MIGRATION, detail=name, member=candidate.name)
    for member in state.members:
        # Earlier workers do not mark their migrations.
        if not (member.is_migration or member.name in declared):
            continue
        if state.version < decision.allocation(instance).version == _newest(decision, name):
            return say(Code.CHECKING)  # the order that is under way may start it
        if _is_under_way(member, state):
            return say(Code.AWAITS_MIGRATION, detail=name, member=member.name)
    return ""


def _awaited_members(group: Task, *, is_return: bool) -> list[str]:
    return [
        name
        for name, own in zip(group.member_names, group.members, strict=True)
        if own.is_migration or (own.once and not own.schedule and not is_return)
    ]


def _is_being_prepared(state: InstanceState) -> bool:
    """Its first member may have started since this report. One that hangs there is not awaited."""
    return state.phase is Phase.STARTING and not state.members and state.age_s < START_GRACE_S


def _newest(decision: Decision, name: str) -> int:
    """A worker that has missed the order for an earlier version never gets it."""
    return decision.stored.programs[name].record.version


def _is_under_way(migration: MemberState, state: InstanceState) -> bool:
    if migration.phase is MemberPhase.STARTING or migration.is_outdated:
        return True
    earlier = state.members[: state.members.index(migration)]
    is_next = all(each.phase in (MemberPhase.RUNNING, MemberPhase.DONE) for each in earlier)
    return migration.phase is MemberPhase.WAITING and is_next
