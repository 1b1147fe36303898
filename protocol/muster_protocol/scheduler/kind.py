"""The interface between `Plan` and the kinds of programs.

    Kind ─┬─ Service ┬─ AgentService ── KeyedClass     kind_service, kind_agent, kind_keyed
          │          └─ ReplicatedGroup                kind_group
          └─ Job ────── ScheduledJob ── BootJob        kind_job, kind_scheduled

An object has the rules for one program. `Plan` makes new ones for each decision, so they may cache.
"""

# ruff: noqa: ARG002, B027 (the defaults name and ignore the parameters that other kinds use)

from __future__ import annotations

import abc
from typing import ClassVar

from muster_protocol.programs.reasons import Reason
from muster_protocol.programs.records import Allocation, InstanceEnd, Program
from muster_protocol.scheduler import instances
from muster_protocol.scheduler.changes import ClusterSignal
from muster_protocol.scheduler.decision import Decision, HostSearch
from muster_protocol.scheduler.placement import Choice
from muster_protocol.scheduler.stored import InstanceKey
from muster_protocol.types import NodeId


class Kind(abc.ABC):
    """The rules for one program, with the defaults that most kinds share."""

    check_timeout_s: ClassVar[float] = 1.0
    """How long an instance waits until all hosts have checked whether they can run it. Then the
    leader chooses among the hosts that have answered."""
    runs_to_completion: ClassVar[bool] = False
    """A running instance never moves, not even from a drained host."""
    has_planned_starts: ClassVar[bool] = False
    """Each run starts anew, so one on another host is no move."""
    spreads_evenly: ClassVar[bool] = False
    """`pick_host` may prefer another host than the one with the best score."""

    def __init__(self, program: Program) -> None:
        self.program = program

    # --- the allocation of an instance -----------------------------------------------------------

    def why_not_now(self, allocation: Allocation, wall: float, boot: str = "") -> Reason:
        """Why a free instance should not start now; "" if it should. `boot`: the boot id of the
        host that its slot names, if it names one."""
        return instances.why_not_now(self.program, allocation, wall)

    def assigned(
        self, allocation: Allocation, session: str, node: NodeId, wall: float, boot: str = ""
    ) -> Allocation:
        """The allocation of an instance that a host gets. `boot`: as in `why_not_now`."""
        return instances.assigned(self.program, allocation, session, node)

    def freed(
        self, allocation: Allocation, ended: InstanceEnd, *, lived_s: float | None
    ) -> Allocation:
        """The allocation of an instance that has ended. `lived_s`: None if only its lost host
        knew."""
        return instances.freed(self.program, allocation, ended, lived_s=lived_s)

    def correct_records(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation
    ) -> bool:
        """Correct the records of a free instance. True if it has to wait for that commit."""
        return False

    def retained(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation
    ) -> Allocation | None:
        """The allocation that a free instance keeps although its slot is not wanted now, if any."""
        return None

    # --- running instances ------------------------------------------------------------------

    @abc.abstractmethod
    def is_outdated(
        self, decision: Decision, search: HostSearch, instance: InstanceKey, allocation: Allocation
    ) -> bool:
        """Whether an instance needs a restart to get the newest version."""

    @abc.abstractmethod
    def may_replace(
        self, decision: Decision, search: HostSearch, instance: InstanceKey, allocation: Allocation
    ) -> bool:
        """Whether an outdated instance may stop now."""

    def is_misplaced(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation
    ) -> bool:
        """Whether an instance should move: its host is drained, or may not run it any more."""
        return bool(decision.hosts.why_not_here(instance[0], self.program, allocation.node))

    def may_move(
        self, decision: Decision, search: HostSearch, instance: InstanceKey, allocation: Allocation
    ) -> bool:
        """Whether a misplaced instance may stop now."""
        return True

    # --- the search for a host --------------------------------------------------------------

    def why_not_yet(self, decision: Decision, instance: InstanceKey) -> Reason:
        """Why a free instance waits for another instance of its program; "" if it does not."""
        return ""

    def displaced_by(
        self, decision: Decision, search: HostSearch, instance: InstanceKey
    ) -> InstanceKey | None:
        """The running instance that leaves its host to this one, which all hosts have refused."""
        return None

    def pick_host(
        self,
        decision: Decision,
        instance: InstanceKey,
        allocation: Allocation,
        fitting: list[Choice],
    ) -> Choice:
        """Of these hosts, the one where the instance ran last, since nothing moves without a
        reason. Otherwise the best."""
        for choice in fitting:
            if choice.node == allocation.node and choice.node != instances.avoided(allocation):
                return choice
        return fitting[0]

    def cached_wait(self, allocation: Allocation) -> Reason:
        """The note from `cache_wait`, if it holds for this instance, too; else ""."""
        return ""

    def cache_wait(self, allocation: Allocation, note: Reason) -> None:
        """An instance waits for the checks of hosts, with this note."""

    def on_no_verdict(self, decision: Decision, name: str) -> None:
        """No host can run the program yet, but not all have refused it."""

    # --- events -----------------------------------------------------------------------------

    def on_staying(self, decision: Decision, instance: InstanceKey, allocation: Allocation) -> None:
        """A running instance stays on its host."""

    def on_ended(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation, ended: InstanceEnd
    ) -> list[ClusterSignal]:
        """More signals about an end. `allocation`: that before the end."""
        return []

    def on_assigned(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation, after: Allocation
    ) -> list[ClusterSignal]:
        """More signals about a start. `allocation`, `after`: before and after the assignment."""
        return []

    def on_unassigned(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation
    ) -> None:
        """A free instance should start, and has got no host."""
