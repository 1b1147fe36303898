"""Constraints on placement, which combine with any kind of program (`kind`).

`Plan` calls each hook on all constraints of a program. A constraint lives for one decision.
"""

# ruff: noqa: ARG002 (each hook has the parameters that any constraint needs)

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import ClassVar, Final

from msgspec.structs import replace

from muster_protocol.programs.reasons import Code, Plain, Reason, code_of, prefixed
from muster_protocol.programs.records import Allocation, Program
from muster_protocol.programs.rollouts import has_good_data
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.decision import Decision
from muster_protocol.scheduler.placement import Choice, reasons, summary
from muster_protocol.scheduler.replicas import CUSTODIANS
from muster_protocol.scheduler.stored import InstanceKey
from muster_protocol.types import NodeId

NEEDS_CUSTODIAN: Final = "the new version starts once other hosts have a snapshot"


class Constraint:
    """The hooks of a constraint. By default, they do nothing."""

    restricts_hosts: ClassVar[bool] = True
    """It may rule out the host with the best score, so all hosts have to be evaluated."""
    needs_all_answers: ClassVar[bool] = False
    """Placement waits for the checks of all hosts, without a timeout. That ends: the session of an
    unresponsive host times out."""

    def __init__(self, decision: Decision, name: str, program: Program) -> None:
        self._decision = decision
        self._name = name
        self._program = program

    def restrict(
        self, instance: InstanceKey, allocation: Allocation, choices: list[Choice]
    ) -> list[Choice]:
        """These choices, with a reason for each host that it rules out."""
        return choices

    def on_running(self) -> None:
        """An instance runs, and should."""

    def may_replace(self, instance: InstanceKey, allocation: Allocation) -> bool:
        """Whether that instance may stop now to get a new version."""
        return True

    def on_serving(self, instance: InstanceKey, allocation: Allocation) -> None:
        """That instance is no job, and needs no rollout."""

    def on_staying(self, instance: InstanceKey, allocation: Allocation) -> None:
        """A running instance stays on its host."""

    def on_unassigned(self, instance: InstanceKey, allocation: Allocation) -> None:
        """A free instance should start, and has got no host."""

    def assigned(self, allocation: Allocation, after: Allocation) -> Allocation:
        """The allocation with which an instance starts. `allocation`: that before the
        assignment."""
        return after

    def start_fields(self, allocation: Allocation, node: NodeId) -> Mapping[str, object]:
        """More fields for the signal about a start on this node."""
        return {}

    def move_stopped(self, instance: InstanceKey, allocation: Allocation) -> None:
        """An operator moves an instance that should not run."""


class Everywhere(Constraint):
    """One instance on each host. Its slot is the node's id."""

    def restrict(
        self, instance: InstanceKey, allocation: Allocation, choices: list[Choice]
    ) -> list[Choice]:
        return [choice for choice in choices if choice.node == instance[1]]


class SystemdUnits(Constraint):
    """Existing units. Any host may run them already, without the cluster (`placement`)."""

    needs_all_answers = True

    def on_serving(self, instance: InstanceKey, allocation: Allocation) -> None:
        """Find hosts where a unit also runs without the cluster. All hosts go on checking that."""
        if self._program.everywhere:
            return
        decision = self._decision
        decision.check(self._name)
        if others := decision.hosts.strays(self._name, self._program):
            decision.duplicates[instance] = sorted([decision.hosts.name(allocation.node), *others])
            units = " or ".join(self._program.task.units)
            decision.notes[instance] = Plain(
                f"{units} also runs on {', '.join(others)}: stop it there"
            )


class FollowingAddress(Constraint):
    """An address that belongs on the host where a command succeeds (`Task.where`)."""

    restricts_hosts = False

    def on_serving(self, instance: InstanceKey, allocation: Allocation) -> None:
        self._decision.check(self._name)  # the hosts run that command as their check


class SharedAddress(Constraint):
    """An address that other programs have, too (`programs.addresses`). All run on one host."""

    def __init__(
        self, decision: Decision, name: str, program: Program, others: Sequence[str]
    ) -> None:
        super().__init__(decision, name, program)
        self._others = others

    def restrict(
        self, instance: InstanceKey, allocation: Allocation, choices: list[Choice]
    ) -> list[Choice]:
        hosts = self._decision.hosts
        is_running = bool(allocation.session and allocation.node)
        for other, node in self._running_others():
            if is_running and hosts.drains(node):
                continue
            reason = f"its address is on {hosts.name(node)}, with {other}"
            choices = [
                each if each.why_not or each.node == node else replace(each, why_not=reason)
                for each in choices
            ]
        return choices

    def on_staying(self, instance: InstanceKey, allocation: Allocation) -> None:
        """Note the other programs that run with this address."""
        decision = self._decision
        for other, node in self._running_others():
            if node == allocation.node:
                note = f"{other} has the same address, so both run on one host"
                decision.notes.setdefault(instance, Plain(note))
            else:
                decision.duplicates[instance] = sorted(
                    map(decision.hosts.name, (node, allocation.node))
                )
                where = f"{decision.hosts.name(node)}, with {other}"
                decision.notes[instance] = Plain(
                    f"its address is also on {where}: muster restart {other}"
                )

    def _running_others(self) -> Iterator[tuple[str, str]]:
        """The other programs that run with this address, each with its node."""
        for other in self._others:
            for node in self._decision.hosts.nodes_of(other):
                yield other, node


class Volume(Constraint):
    """A volume. Any host may have its newest data, and the program starts there (`replicas`)."""

    needs_all_answers = True

    def restrict(
        self, instance: InstanceKey, allocation: Allocation, choices: list[Choice]
    ) -> list[Choice]:
        return self._decision.replicas.restrict(instance, self._program, allocation, choices)

    def on_running(self) -> None:
        self._decision.check(self._name)  # other hosts may get replicas, or take over

    def on_unassigned(self, instance: InstanceKey, allocation: Allocation) -> None:
        """If no host with the newest data can run the program, they go to one that can."""
        decision = self._decision
        if instance not in decision.refused:
            return
        _, note = decision.replicas.hand_over(instance, self._program, allocation)
        decision.notes[instance] = note or decision.notes[instance]
        if code_of(note) is Code.COPYING:
            del decision.refused[instance]

    def assigned(self, allocation: Allocation, after: Allocation) -> Allocation:
        choice = self._decision.replicas.choose(self._name, self._program, allocation)
        return replace(after, origin=choice.origin)

    def start_fields(self, allocation: Allocation, node: NodeId) -> Mapping[str, object]:
        return self._decision.replicas.start_fields(self._name, self._program, allocation, node)

    def move_stopped(self, instance: InstanceKey, allocation: Allocation) -> None:
        """Move the volume. The allocation then names the host of the next start."""
        decision = self._decision
        decision.check(self._name)
        node, note = decision.replicas.hand_over(instance, self._program, allocation)
        decision.notes[instance] = note
        if node is not None:
            decision.write(instance, replace(allocation, node=node))
            decision.delete_move(instance)


class KeptSnapshot(Volume):
    """A volume whose program is on trial, and may have to return to its good version. It starts
    only while another host has the same data, and that start is gated (`programs.rollouts`). It
    waits for a second such host as long as one is getting ready."""

    _copying: Reason = ""
    """The note about a copy for which the free instance waits."""

    def may_replace(self, instance: InstanceKey, allocation: Allocation) -> bool:
        """Only with replicas of this run, so that the final snapshots are small."""
        decision = self._decision
        if decision.stored.is_gated(instance):
            return True  # the snapshot is kept already
        is_leaving = instance in decision.previous_leaving
        if not is_leaving and (note := decision.lists.why_not_withdraw(self._name)):
            decision.notes[instance] = note
            return False
        lacks = decision.replicas.request_replica(instance, allocation)
        custodians = [node for node, reason in lacks.items() if not reason]
        if len(custodians) >= (1 if is_leaving else CUSTODIANS):
            return True
        if note := self._coming_custodian(instance, lacks):
            decision.notes[instance] = note
            return False
        if not custodians:
            choices = decision.hosts.evaluate(self._name, self._program)
            causes = {each.node: each.why_not for each in choices}
            self._note_no_custodian(
                instance, {n: causes.get(n) or reason for n, reason in lacks.items()}
            )
        return bool(custodians)

    def _coming_custodian(self, instance: InstanceKey, lacks: Mapping[NodeId, Reason]) -> Reason:
        """The note about a host that will soon have a replica; "" if there is none."""
        decision = self._decision
        if not decision.replicas.has_chosen_custodians(instance, self._program):
            return say(Code.CHECKING)
        for node, reason in lacks.items():
            if code_of(reason) is Code.COPYING:
                return prefixed(decision.hosts.name(node), reason)
        answers = decision.hosts.answers(self._name, self._program)
        replies = (reply for node, reply in answers.items() if lacks.get(node))
        return next((reply for reply in replies if code_of(reply) is Code.PULLING), "")

    def restrict(
        self, instance: InstanceKey, allocation: Allocation, choices: list[Choice]
    ) -> list[Choice]:
        choices = super().restrict(instance, allocation, choices)
        if allocation.session or any(code_of(each.why_not) is Code.UNCHECKED for each in choices):
            self._copying = ""
        else:
            self._copying = self._decision.replicas.add_custodian(
                self._name, self._program, allocation
            )
        if not (self._copying or self._only_holder(allocation)):
            return choices
        return [replace(each, why_not=each.why_not or NEEDS_CUSTODIAN) for each in choices]

    def on_unassigned(self, instance: InstanceKey, allocation: Allocation) -> None:
        decision = self._decision
        if self._copying:
            decision.notes[instance] = self._copying
            decision.refused.pop(instance, None)
        elif instance in decision.refused and self._only_holder(allocation):
            self._note_no_custodian(instance, decision.hosts.answers(self._name, self._program))
        else:
            super().on_unassigned(instance, allocation)

    def assigned(self, allocation: Allocation, after: Allocation) -> Allocation:
        choice = self._decision.replicas.choose(self._name, self._program, allocation)
        others = tuple(node for node in choice.nodes if node != after.node)
        return replace(after, origin=replace(choice.origin, kept_on=others))

    def _only_holder(self, allocation: Allocation) -> str:
        """The node that alone has the data of a free instance; "" if several have them, or none, or
        if an operator has chosen it."""
        if allocation.session:
            return ""
        choice = self._decision.replicas.choose(self._name, self._program, allocation)
        return choice.nodes[0] if len(choice.nodes) == 1 and not choice.origin.is_told else ""

    def _note_no_custodian(self, instance: InstanceKey, whys: Mapping[NodeId, Reason]) -> None:
        decision = self._decision
        named = [
            Choice(node, decision.hosts.name(node), reason, 0.0)
            for node, reason in whys.items()
            if reason
        ]
        note = "no other host can keep a snapshot for the rollback"
        note += f" ({reasons(named)})" if named else ""
        decision.notes[instance] = summary(Plain(note), named)
        decision.without_custodian[instance] = None


def _keeps_snapshot(decision: Decision, name: str, program: Program) -> bool:
    """Whether a program with a volume could return to its good version, and wants that."""
    rollout = decision.rollouts.get(name)
    if rollout is None or rollout.good is None or program.on_failure != "rollback":
        return False
    if rollout.overlaps or not (rollout.is_new and rollout.is_open):
        return False
    if rollout.good.task.volume != program.task.volume:
        return False
    return has_good_data(rollout, decision.allocation((name, "0")), decision.stored.cluster)


def constraints_of(
    decision: Decision, name: str, program: Program, same_address: Sequence[str]
) -> list[Constraint]:
    """The constraints of a program. Of their reasons against a host, the first one is shown.
    `same_address`: the other programs with its address."""
    task = program.task
    constraints: list[Constraint] = []
    if task.where:
        constraints.append(FollowingAddress(decision, name, program))
    if (task.unit or task.members) and task.units:  # `units` is slow, and most tasks have none
        constraints.append(SystemdUnits(decision, name, program))
    if same_address:
        constraints.append(SharedAddress(decision, name, program, same_address))
    if program.data is not None:
        volume = KeptSnapshot if _keeps_snapshot(decision, name, program) else Volume
        constraints.append(volume(decision, name, program))
    if program.everywhere:
        constraints.append(Everywhere(decision, name, program))
    return constraints
