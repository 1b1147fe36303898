"""The rolling update: one instance at a time gets a new version, while all others run."""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from msgspec.structs import replace

from muster_protocol.programs.conditions import Starting, condition_of, serves
from muster_protocol.programs.exchange import InstanceState, MemberPhase
from muster_protocol.programs.member_jobs import last_started
from muster_protocol.programs.members import outdated_members
from muster_protocol.programs.reasons import Plain
from muster_protocol.programs.records import Allocation, Program, Task
from muster_protocol.programs.slots import in_slot
from muster_protocol.programs.workloads import is_agent
from muster_protocol.scheduler.decision import Decision, HostSearch
from muster_protocol.scheduler.gpus import is_busy
from muster_protocol.scheduler.instances import STABLE_S
from muster_protocol.scheduler.placement import is_refusal, mismatch
from muster_protocol.scheduler.stored import InstanceKey

MIN_HEALTHY_S: Final = 5.0
"""An instance without a health check has to run for so long before the next one is replaced."""

KEEPS_EARLIER: Final = "it keeps the earlier version until {} works"


def is_updated_in_place(
    decision: Decision,
    search: HostSearch,
    instance: InstanceKey,
    program: Program,
    allocation: Allocation,
) -> bool:
    """Whether an instance needs no restart: it has the newest version, or only lacks its health
    check. Its host tries that check first, and the instance does not move for it."""
    if not program.alike_since:
        return False
    state = decision.state(instance)
    if state is None:
        return allocation.version >= program.alike_since  # its host has not reported it yet
    if state.version < program.alike_since:
        return False
    if state.version < program.version:
        decision.check(instance[0])
        for choice in search.choices(instance, allocation):
            if choice.node == allocation.node and is_refusal(choice.why_not):
                decision.refused[instance] = None
                decision.notes[instance] = Plain(
                    f"it keeps its earlier health check: {choice.why_not}"
                )
    return True


def is_its_turn(
    decision: Decision,
    search: HostSearch,
    instance: InstanceKey,
    program: Program,
    *,
    ignored: Container[InstanceKey] = (),
) -> bool:
    """Whether this instance may stop now to get the new version, because all others are available.
    Those that no host can run do not count, nor do those of silent hosts. One that has never become
    healthy may stop at any time: two of them would wait for each other for ever. One that a failed
    version has impaired goes before those that serve, or each further failure would cost a host."""
    name, own_slot = instance
    condition = decision.condition(instance)
    if isinstance(condition, Starting) or _only_discards_candidates(decision, instance, program):
        return True
    for slot in decision.slots(name, program):
        other = name, slot
        goes_first = serves(condition) and _has_failed_version(decision, other, program)
        if slot == own_slot or (_is_available(decision, other, program) and not goes_first):
            continue
        if not (other in ignored or is_absent(decision, search, other, program)):
            which = decision.hosts.name(slot) if program.everywhere else f"instance {slot}"
            decision.notes[instance] = Plain(KEEPS_EARLIER.format(which))
            return False
    return True


def _only_discards_candidates(decision: Decision, instance: InstanceKey, program: Program) -> bool:
    """Such an update costs no availability, and a hung migration must not keep its locks."""
    state = decision.state(instance)
    return state is not None and bool(state.candidates) and outdated_members(program, state) == ()


def lets_others_go(decision: Decision, instance: InstanceKey, program: Program) -> bool:
    """Whether no other instance waits for this one in `is_its_turn`."""
    has_failed = _has_failed_version(decision, instance, program)
    return _is_available(decision, instance, program) and not has_failed


def is_absent(
    decision: Decision, search: HostSearch, instance: InstanceKey, program: Program
) -> bool:
    """Whether the host of an instance is silent, or no host can run it."""
    return decision.is_silent(instance) or _has_no_host(decision, search, instance, program)


def stand_ins(decision: Decision, name: str, program: Program) -> list[InstanceKey]:
    """The instances that a declaration on trial does not want, and that keep serving for now. Call
    this after all other decisions."""
    if program.everywhere:
        return _on_excluded_hosts(decision, name, program)
    surplus = _surplus(decision, name, program)
    return [surplus] if surplus else []


def _on_excluded_hosts(decision: Decision, name: str, program: Program) -> list[InstanceKey]:
    """A program that runs everywhere stays on the hosts of its good version until it runs on a host
    that the new declaration allows. Otherwise a mistyped label would stop all instances."""
    rollout = decision.rollouts[name]
    good = rollout.good
    if good is None or not (good.everywhere and rollout.is_open and program.is_wanted):
        return []
    if any(decision.condition((name, slot)).is_up for slot in decision.slots(name, program)):
        return []
    hosts = decision.hosts

    def is_newly_excluded(node: str) -> bool:
        facts = hosts.facts(node)
        if facts is None or hosts.why_not_here(name, good, node):
            return False
        return bool(mismatch(program, hosts.name(node), facts.labels))

    leaving = (each for each in decision.leaving if each not in decision.previous_leaving)
    return [each for each in leaving if each[0] == name and is_newly_excluded(each[1])]


def _surplus(decision: Decision, name: str, program: Program) -> InstanceKey | None:
    """The surplus instance that keeps running after a program was scaled down during a rollout.

    One of the remaining instances is on trial, and may never work. So one instance of an earlier
    version stays until the verdict, unless the new version needs its host. Agents have no stand-in,
    because each of their instances has its own state.
    """
    rollout = decision.rollouts.get(name)
    if rollout is None or not (rollout.is_new and rollout.is_open and program.is_wanted):
        return None
    if is_agent(program.task) or program.task.data or program.task.address:
        return None
    wanted = [(name, slot) for slot in decision.slots(name, program)]
    lacks_host = any(each in decision.refused or each in decision.awaiting_gpus for each in wanted)
    replies = decision.hosts.answers(name, program) if lacks_host else {}
    needed = [node for node, reason in replies.items() if not reason]

    def may_stay(instance: InstanceKey) -> bool:
        state = decision.state(instance)  # None until its host has reported to a new leader
        is_up = state is None or condition_of(program, state).is_up
        allocation = decision.allocation(instance)
        return is_up and allocation.version < program.version and allocation.node not in needed

    surplus = [each for each in decision.leaving if each[0] == name and each not in wanted]
    surplus = sorted(each for each in surplus if each not in decision.previous_leaving)
    surplus.sort(key=lambda each: decision.allocation(each).version not in rollout.good_versions)
    return next(filter(may_stay, surplus), None)


def _is_available(decision: Decision, instance: InstanceKey, program: Program) -> bool:
    if instance in decision.leaving or instance in decision.previous_leaving:
        return False
    if instance in decision.updating:
        return False
    return _is_healthy(program, decision.allocation(instance), decision.state(instance))


def _has_failed_version(decision: Decision, instance: InstanceKey, program: Program) -> bool:
    """Whether an instance does not serve with an earlier version that has never been healthy."""
    rollout = decision.rollouts.get(instance[0])
    allocation = decision.allocation(instance)
    if rollout is None or not rollout.passed < allocation.version < program.version:
        return False
    state = decision.state(instance)
    return (
        state is None or is_replacing(allocation, state) or not serves(condition_of(program, state))
    )


def _is_healthy(program: Program, allocation: Allocation, state: InstanceState | None) -> bool:
    """Whether an instance runs. One of the new version may still crash: it has to run for a while,
    and for longer if it has failed before."""
    if state is None or allocation.version != program.version:
        return condition_of(program, state).is_up
    condition = condition_of(program, without_failed_members(state, keep=program.version))
    if is_replacing(allocation, state) or not serves(condition) or condition.why:
        return False
    return proven_s(program, state) >= min_healthy_s(program, allocation)


def without_failed_members(state: InstanceState, *, keep: int | None = None) -> InstanceState:
    """A new version is not to blame for a member that has failed for good under an earlier one.
    `keep`: the version whose failed members stay."""
    members = (m for m in state.members if m.phase is not MemberPhase.FAILED or m.version == keep)
    return replace(state, members=tuple(members))


def is_replacing(allocation: Allocation, state: InstanceState) -> bool:
    """Whether a group has not brought up all members of its version yet."""
    return bool(state.members) and (state.version < allocation.version or state.awaits_members)


def proven_s(program: Program, state: InstanceState) -> float:
    """How long an instance has shown that it works. If only time shows that, its start does not
    count: a group may spend a minute on a migration before its application runs for the first
    time. The worker itself waits for a member that restarts alone."""
    task = in_slot(program, state.slot).task
    last = task.members[last_started(task)] if task.members else task
    if state.updated_s:
        return state.age_s - state.updated_s
    is_checked = _has_own_check(last) or is_agent(last) or last.restarts_alone or last.once
    return state.age_s if is_checked else state.age_s - state.start_s


def min_healthy_s(program: Program, allocation: Allocation) -> float:
    """How long an instance of the newest version has to run until it counts as healthy."""
    if allocation.failures:
        return STABLE_S
    return 0.0 if _has_own_check(program.task) or is_agent(program.task) else MIN_HEALTHY_S


def _has_own_check(task: Task) -> bool:
    """An image may turn out to have no HEALTHCHECK."""
    return task.health is not None and not task.health.from_image


def has_failures(program: Program, allocation: Allocation) -> bool:
    """Whether an instance has failed with the newest version."""
    return allocation.version == program.version and allocation.failures > 0


def _has_no_host(
    decision: Decision, search: HostSearch, instance: InstanceKey, program: Program
) -> bool:
    allocation = decision.allocation(instance)
    if allocation.session or instance in decision.written:
        return False  # it has one, and is only starting or stopping
    # A version that has failed, and has lost its GPUs since, must not replace further instances.
    is_untried = not has_failures(program, allocation)
    reasons = (choice.why_not for choice in search.choices(instance, allocation))
    return all(is_refusal(reason) or (is_untried and is_busy(reason)) for reason in reasons)
