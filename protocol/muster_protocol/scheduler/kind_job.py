"""One-off jobs are done when they end, whatever their exit code (`instances.is_over`).

One that was interrupted, because its host died or had to stop it, is repeated only with
`Program.retry`: nobody knows how far it came.

Only its allocation says that a job has run, or awaits its retry. So one that runs everywhere keeps
it for a host that is absent or drained, although that host has no slot meanwhile.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from muster_protocol.programs.reasons import Plain
from muster_protocol.programs.records import Allocation, InstanceEnd
from muster_protocol.scheduler import instances, rollout
from muster_protocol.scheduler.decision import Decision, HostSearch
from muster_protocol.scheduler.kind import Kind
from muster_protocol.scheduler.stored import InstanceKey

RETRY_BOOT: Final = "again"
"""In `Allocation.boot`, in place of the id of a boot whose run has to be repeated."""


class Job(Kind):
    """A program that runs to its end (`Task.once`)."""

    runs_to_completion = True

    def freed(
        self, allocation: Allocation, ended: InstanceEnd, *, lived_s: float | None
    ) -> Allocation:
        after = super().freed(allocation, ended, lived_s=lived_s)
        if ended.was_interrupted and self.program.retry:
            return self._due_again(after)
        return after

    def _due_again(self, allocation: Allocation) -> Allocation:
        """The allocation with which an interrupted run counts as not started."""
        return replace(
            allocation, due_wall=allocation.due_wall - 1, boot=RETRY_BOOT if allocation.boot else ""
        )

    def retained(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation
    ) -> Allocation | None:
        program = self.program
        may_return = program.everywhere and decision.hosts.is_member(instance[1], program)
        if not may_return or allocation.ended is None or allocation.version != program.version:
            return None
        if not instances.is_over(program, allocation):
            host = decision.hosts.name(instance[1])
            note = f"its run on {host} was interrupted, and is repeated once that host takes it"
            decision.notes[instance] = Plain(note)
        return allocation

    def is_outdated(
        self,
        _decision: Decision,
        _search: HostSearch,
        _instance: InstanceKey,
        allocation: Allocation,
    ) -> bool:
        return allocation.version != self.program.version

    def may_replace(
        self, decision: Decision, search: HostSearch, instance: InstanceKey, allocation: Allocation
    ) -> bool:
        if not rollout.is_its_turn(decision, search, instance, self.program):
            return False
        return search.find_host(instance, allocation) is not None
