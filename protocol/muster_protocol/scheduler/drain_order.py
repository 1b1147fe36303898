"""A drained host loses its front before its services.

Requests wait at a front while their program moves. That of a drained host is stopping, and would
break them if the move took longer than its stop. So a site keeps serving until that front has
ended. Its worker limits that time.

Nothing says which other programs a site needs, such as a cache or a pooler on each host. So all
services of its host wait with it, and then leave together.
"""

from __future__ import annotations

import functools

from muster_protocol.programs import ingress
from muster_protocol.programs.conditions import serves
from muster_protocol.programs.postgres.declaration import belongs_to_database
from muster_protocol.programs.reasons import Code, Reason, with_text
from muster_protocol.programs.records import Program
from muster_protocol.programs.wording import say
from muster_protocol.programs.workloads import is_address
from muster_protocol.scheduler.decision import Decision
from muster_protocol.scheduler.stored import InstanceKey


class DrainOrder:
    """For one decision. It has all programs that matter here: a front that is leaving and an
    instance with a note stay pending."""

    def __init__(self, decision: Decision) -> None:
        self._decision = decision

    def why_front_goes_first(self, instance: InstanceKey) -> Reason:
        """Why an instance that has to leave its host keeps serving there; "" if it does not."""
        node = self._decision.allocation(instance).node
        if node not in self._waiting_nodes or not self._may_wait(instance):
            return ""
        host = self._decision.hosts.name(node)
        listed = say(Code.STILL_LISTED, holder="the ingress", host=host)
        return with_text(listed, f"it serves until the ingress has left {host}")

    def why_stays(self, instance: InstanceKey) -> Reason:
        """The same for an instance without a slot. A drain takes that of a program which runs
        everywhere."""
        entry = self._decision.stored.programs.get(instance[0])
        is_everywhere = entry is not None and entry.record.everywhere
        return self.why_front_goes_first(instance) if is_everywhere else ""

    @functools.cached_property
    def _waiting_nodes(self) -> frozenset[str]:
        """The drained hosts that still have their front, and a site that waits for it."""
        decision = self._decision
        return frozenset(
            node
            for instance, entry in decision.stored.allocations.items()
            if decision.allocation((ingress.FRONT, node := entry.record.node)).session
            if decision.hosts.drains(node) and self._may_wait(instance)
            if decision.stored.programs[instance[0]].record.routes
        )

    def _may_wait(self, instance: InstanceKey) -> bool:
        """Whether it serves, and only the drain takes it away. A move would be cancelled during a
        long wait (`moves`)."""
        decision = self._decision
        stored = decision.stored
        name = instance[0]
        entry = stored.programs.get(name)
        if entry is None or not _is_ordinary_service(name, entry.record):
            return False
        held = stored.allocations[instance]
        if instance in decision.previous_leaving or instance in stored.moves:
            return False
        is_urgent = stored.is_evicted(held) or decision.hosts.disk_error(held.record.node, name)
        return not is_urgent and serves(decision.condition(instance))


def _is_ordinary_service(name: str, program: Program) -> bool:
    """The front waits for its floating address, and the leader gives a database only so long to
    commit without the host (`drains`)."""
    task = program.task
    if name == ingress.FRONT or ingress.is_ingress(task) or belongs_to_database(program):
        return False
    return program.is_wanted and not (task.once or is_address(task))
