"""Decides which instance gets the free GPUs.

`Plan` decides about the instances with GPUs in the order of `Priority`. Each one reserves what it
needs on one host, also if it cannot start yet, so later ones do not overtake it there. Reservations
are not stored: each decision derives them again from the records.

- A service keeps its GPUs between two starts. Otherwise a job that runs for days would take them
  during a rollout, or during the backoff after a crash.
- A running instance counts its own GPUs as free. It stops for a move or a new version only once the
  others that it needs are reserved, so two never stop for the same free GPU.
- An instance that needs several GPUs collects them as they become free. It reserves none on a host
  where services hold too many, or it would block the queue for ever.

Nothing is preempted.
"""

from __future__ import annotations

import enum
from collections import Counter, defaultdict
from collections.abc import Iterable

from msgspec.structs import replace

from muster_protocol.programs.exchange import Phase
from muster_protocol.programs.reasons import Code, Reason
from muster_protocol.programs.records import Allocation, Program
from muster_protocol.programs.schedule import next_run, why_never
from muster_protocol.programs.wording import say
from muster_protocol.scheduler import gpus, instances
from muster_protocol.scheduler.decision import Decision
from muster_protocol.scheduler.placement import Choice, is_refusal
from muster_protocol.scheduler.stored import InstanceKey


class Priority(enum.IntEnum):
    """The lowest comes first."""

    LEAVING = enum.auto()
    """It has been ordered to stop, and relies on its reservation."""
    RESTARTING = enum.auto()
    """It is between two starts. Of these, the last one to end comes first: the others have
    waited while it ran."""
    SERVICE = enum.auto()
    JOB = enum.auto()


class GpuQueue:
    """The reservations of one decision."""

    def __init__(self, decision: Decision, wanted: Iterable[InstanceKey]) -> None:
        """`wanted`: the instances that there should be."""
        self._decision = decision
        self._hosts = decision.hosts
        self._reservations: dict[InstanceKey, tuple[str, int]] = {}
        """The node and the number of GPUs."""
        self._reserved: Counter[str] = Counter()
        self._waiting: dict[str, set[InstanceKey]] = defaultdict(set)
        """For each node, the instances so far that would take its next free GPUs."""
        needing = (each for each in wanted if self._program(each).task.gpus)
        self.instances = dict.fromkeys(sorted(needing, key=self._rank))
        """Those that need GPUs, in their order."""
        self._reserve_previous()

    def restrict(self, instance: InstanceKey, choices: list[Choice]) -> list[Choice]:
        """These choices, with a reason for each host that lacks only free GPUs."""
        needed = self._program(instance).task.gpus
        return [
            each
            if each.why_not or self._available(instance, each.node) >= needed
            else replace(each, why_not=say(Code.GPUS_BUSY))
            for each in choices
        ]

    def reserve(self, instance: InstanceKey, choices: list[Choice]) -> None:
        """Reserve GPUs on the one of these hosts that is closest to having enough free. That
        replaces the instance's earlier reservation."""
        needed = self._program(instance).task.gpus
        move = self._decision.stored.moves.get(instance)
        home = self._decision.allocation(instance).node

        def rank(choice: Choice) -> tuple[int, bool, bool]:
            missing = max(0, needed - self._available(instance, choice.node))
            return missing, move is None or choice.name != move.record, choice.node != home

        node, count = self._reservations.pop(instance, ("", 0))
        self._reserved[node] -= count
        if possible := self._possible(instance, choices):
            node = min(possible, key=rank).node
            self._take(instance, node, needed - self._own(instance, node))

    def enqueue(self, instance: InstanceKey, choices: list[Choice]) -> Reason:
        """Add an instance for which the hosts are busy. Returns its note."""
        program = self._program(instance)
        self._decision.awaiting_gpus[instance] = None
        queues = [self._waiting[each.node] for each in self._possible(instance, choices)]
        if not queues:
            return gpus.blocked_note(program)
        for queue in queues:
            queue.add(instance)
        return gpus.queued_note(program, ahead=min(map(len, queues)) - 1)

    def _reserve_previous(self) -> None:
        """Reserve for free instances the GPUs that they had. One that may overlap even runs on
        them still, if its host was cut off."""
        free = [each for each in self.instances if not self._decision.allocation(each).session]
        for instance in free:
            task = self._program(instance).task
            if task.may_overlap and (node := self._hosts.still_running(*instance)):
                self._take(instance, node, task.gpus)
        for instance in free:
            program = self._program(instance)
            allocation = self._decision.allocation(instance)
            if instance in self._reservations or not _is_restarting(program, allocation):
                continue
            if not self._hosts.why_not_here(instance[0], program, allocation.node):
                self._take(instance, allocation.node, min(allocation.gpus, program.task.gpus))

    def _take(self, instance: InstanceKey, node: str, wanted: int) -> None:
        count = max(0, min(wanted, self._hosts.free_gpus(node) - self._reserved[node]))
        self._reservations[instance] = node, count
        self._reserved[node] += count

    def _available(self, instance: InstanceKey, node: str) -> int:
        """How many GPUs this instance could have on a node now."""
        reserved_on, count = self._reservations.get(instance, ("", 0))
        for_others = self._reserved[node] - (count if reserved_on == node else 0)
        return self._hosts.free_gpus(node) - for_others + self._own(instance, node)

    def _possible(self, instance: InstanceKey, choices: list[Choice]) -> list[Choice]:
        """The hosts that may take this instance once their checks and jobs have ended."""
        task = self._program(instance).task

        def attainable(node: str) -> int:
            own = 0 if task.once else self._own(instance, node)
            return self._hosts.gpus_beside_services(node) + own

        willing = (each for each in choices if not is_refusal(each.why_not))
        return [each for each in willing if attainable(each.node) >= task.gpus]

    def _own(self, instance: InstanceKey, node: str) -> int:
        allocation = self._decision.allocation(instance)
        return allocation.gpus if allocation.session and allocation.node == node else 0

    def _rank(self, instance: InstanceKey) -> tuple[Priority, float, int]:
        decision = self._decision
        declared = decision.stored.programs[instance[0]]
        program = declared.record
        allocation = decision.allocation(instance)
        state = decision.state(instance)
        is_ending = state is not None and state.phase in (Phase.STOPPING, Phase.ENDED)
        if is_ending or instance in decision.previous_leaving:
            priority = Priority.LEAVING
        elif _is_restarting(program, allocation):
            return Priority.RESTARTING, 0.0, -decision.stored.allocations[instance].revision
        else:
            priority = Priority.JOB if program.task.once else Priority.SERVICE
        return priority, _due_since(program, allocation), declared.revision

    def _program(self, instance: InstanceKey) -> Program:
        return self._decision.stored.programs[instance[0]].record


def _is_restarting(program: Program, allocation: Allocation) -> bool:
    """Whether a free instance is between two starts. A job is, if it was replaced while it ran, or
    is retried."""
    ended = allocation.ended
    if allocation.session or ended is None:
        return False
    if not program.task.once:
        return not (allocation.has_given_up and allocation.version == program.version)
    if program.has_schedule or instances.is_over(program, allocation):
        return False
    return ended.was_interrupted and ended.wall >= program.declared_wall


def _due_since(program: Program, allocation: Allocation) -> float:
    """When an instance began to wait. A schedule keeps its position while more runs come due."""
    if program.asked_wall > allocation.due_wall and program.has_schedule:
        return program.asked_wall
    if not program.cron or why_never(program.cron, program.zone):
        return program.declared_wall
    last = max(program.declared_wall, allocation.due_wall)
    return next_run(program.cron, program.zone, after=last, delay_s=program.delay_s)
