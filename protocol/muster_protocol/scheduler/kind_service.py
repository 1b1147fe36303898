"""Services run until somebody stops them, and get a new version by a rolling update (`rollout`)."""

from __future__ import annotations

from muster_protocol.programs.conditions import serves
from muster_protocol.programs.reasons import Plain
from muster_protocol.programs.records import Allocation
from muster_protocol.scheduler import rollout
from muster_protocol.scheduler.databases import why_not_restart
from muster_protocol.scheduler.decision import Decision, HostSearch
from muster_protocol.scheduler.kind import Kind
from muster_protocol.scheduler.placement import mismatch
from muster_protocol.scheduler.stored import InstanceKey


class Service(Kind):
    """A command, unit, container, group or address that should always run."""

    def is_outdated(
        self, decision: Decision, search: HostSearch, instance: InstanceKey, allocation: Allocation
    ) -> bool:
        if rollout.is_updated_in_place(decision, search, instance, self.program, allocation):
            return False
        newest = decision.rollouts.get(instance[0])
        if newest is not None and decision.version(instance) in newest.continuing:
            return False  # a rollback has returned to its version
        return allocation.version != self.program.version

    def may_replace(
        self, decision: Decision, search: HostSearch, instance: InstanceKey, allocation: Allocation
    ) -> bool:
        if decision.stored.is_gated(instance):
            return True  # it serves nobody, and no other host has its data
        if not self._is_its_turn(decision, search, instance):
            return False
        if reason := why_not_restart(decision, instance, self.program):
            decision.notes[instance] = Plain(reason)
            return False
        return self._has_replacement(decision, search, instance, allocation)

    def may_move(
        self, decision: Decision, search: HostSearch, instance: InstanceKey, allocation: Allocation
    ) -> bool:
        """A declaration that excludes the hosts of several instances is a rollout, too."""
        facts = decision.hosts.facts(allocation.node)
        host = decision.hosts.name(allocation.node)
        is_excluded = facts is not None and mismatch(self.program, host, facts.labels)
        if self.program.keyed or not (is_excluded and serves(decision.condition(instance))):
            return True
        return rollout.is_its_turn(decision, search, instance, self.program)

    def _is_its_turn(self, decision: Decision, search: HostSearch, instance: InstanceKey) -> bool:
        """Whether the other instances let this one get the new version now."""
        return rollout.is_its_turn(decision, search, instance, self.program)

    def _has_replacement(
        self, _decision: Decision, search: HostSearch, instance: InstanceKey, allocation: Allocation
    ) -> bool:
        """Whether a host can run the new version in place of this instance."""
        return search.find_host(instance, allocation) is not None
