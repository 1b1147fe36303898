"""Agents are services that a host checks by importing them (`programs.loading`).

An import may take minutes, and may need what the running version holds. If no host can import a
new version, the leader rolls back to the earlier one.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from muster_protocol.programs.reasons import Code, Plain, code_of
from muster_protocol.programs.records import Allocation, Program, StoredRecord
from muster_protocol.scheduler import rollout
from muster_protocol.scheduler.decision import Decision, HostSearch
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.kind_service import Service
from muster_protocol.scheduler.placement import Choice, is_awaited
from muster_protocol.scheduler.stored import InstanceKey

ROLLBACK_DELAY_S: Final = 10.0
"""How long all hosts refuse the new version of an agent that does not run, before the earlier one
starts again. `muster run` learns of the refusal within this time."""


class AgentService(Service):
    """An agent, or several instances of one."""

    check_timeout_s = 6.0
    """Counted from the end of the first host's import."""

    def on_no_verdict(self, decision: Decision, name: str) -> None:
        # `check_timeout_s` and `ROLLBACK_DELAY_S` count from a verdict.
        decision.checks[name] = decision.now

    def _has_replacement(
        self, decision: Decision, search: HostSearch, instance: InstanceKey, allocation: Allocation
    ) -> bool:
        """Also if a host can try the new version only once this instance has ended."""
        if not _must_stop_first(allocation, search.choices(instance, allocation)):
            return super()._has_replacement(decision, search, instance, allocation)
        decision.check(instance[0])
        if not self._has_stalled(decision, instance[0], allocation):
            return True
        decision.notes[instance] = Plain(rollout.KEEPS_EARLIER.format("the first new instance"))
        decision.refused[instance] = None
        return False

    def _has_stalled(self, decision: Decision, name: str, running: Allocation) -> bool:
        """Whether an instance with the version of the `running` one has ended, and its host has not
        started it again. The others must then keep running."""
        hosts = decision.hosts
        for slot in decision.slots(name, self.program):
            allocation = decision.allocation((name, slot))
            if allocation.session or allocation.version != running.version:
                continue
            if allocation.node in hosts and not hosts.why_not_here(
                name, self.program, allocation.node
            ):
                return True
        return False

    def on_unassigned(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation
    ) -> None:
        """Roll back if no host has ever been able to run the new version. The earlier one has
        ended, perhaps with its host."""
        name = instance[0]
        program = self.program
        if instance not in decision.refused or not _is_verdict(decision.hosts, name, program):
            return
        earlier = _rollback_target(program, allocation, decision.stored.earlier.get(name))
        if earlier is None and decision.hosts.refusals(name, program):
            decision.unloadable[instance] = None
        if earlier is None or decision.now - decision.check(name) < ROLLBACK_DELAY_S:
            return
        earlier = replace(earlier, version=program.version + 1, is_wanted=True)
        reason = str(decision.notes[instance])
        signal = decision.signal("cluster.agent.reverted", instance, allocation, why=reason)
        decision.write_program(name, earlier, signal)


def _must_stop_first(allocation: Allocation, choices: list[Choice]) -> bool:
    """Whether a running agent has to end before any host can import its new version."""
    is_blocked = Code.LOAD_BLOCKED in (
        code_of(c.why_not) for c in choices if c.node == allocation.node
    )
    return is_blocked and all(each.why_not and not is_awaited(each.why_not) for each in choices)


def _is_verdict(hosts: Hosts, name: str, program: Program) -> bool:
    """Whether the hosts refuse this version itself. Hosts that an operator has excluded, or that
    are too slow to answer, say nothing about it."""
    is_slow = Code.LOAD_TOO_SLOW in map(code_of, hosts.refusals(name, program))
    return not is_slow and hosts.unwanted(program) is None


def _rollback_target(
    program: Program, allocation: Allocation, earlier: StoredRecord[Program] | None
) -> Program | None:
    """The earlier version of an agent, if it has other code, and the present one has never run."""
    if earlier is None or earlier.record.task.agent == program.task.agent:
        return None
    return (
        earlier.record if allocation.version <= earlier.record.version < program.version else None
    )
