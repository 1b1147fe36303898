"""Keyed classes have one agent for each key. Their instances are shards (`shards`).

Shards are spread evenly over the hosts. No shard can answer for another, so a rollout is quick: one
shard shows that the new version loads its resources, and then all others follow at once. A shard
never gives up: one of its agents must not stop all others for ever.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from msgspec.structs import replace

from muster_protocol.programs.reasons import Code, Plain, Reason, code_of
from muster_protocol.programs.records import Allocation, InstanceEnd, Program
from muster_protocol.scheduler import instances
from muster_protocol.scheduler.decision import Decision, HostSearch
from muster_protocol.scheduler.kind_agent import AgentService
from muster_protocol.scheduler.placement import Choice, is_awaited
from muster_protocol.scheduler.rollout import KEEPS_EARLIER
from muster_protocol.scheduler.shards import surplus
from muster_protocol.scheduler.stored import InstanceKey

CANARY: Final = "0"
"""The shard that gets a new version first."""

EVICTED_MAX: Final = 2
"""If more shards of a class have left a host because of its faults, it gets no others. Fewer may
have failed for agents of their own."""


class KeyedClass(AgentService):
    """A class with one agent for each key."""

    spreads_evenly = True

    def __init__(self, program: Program) -> None:
        super().__init__(program)
        self._misplaced: frozenset[str] | None = None
        self._evicted: Counter[str] | None = None
        self._waits: dict[tuple[bool, int], Reason] = {}
        """The note of a shard that waits for checks. Evaluating all hosts for its 63 siblings, too,
        would take most of the leader's time while the hosts import the class."""

    def why_not_now(self, allocation: Allocation, wall: float, _boot: str = "") -> Reason:
        longest_s = instances.SHARD_BACKOFF_S_MAX
        return instances.why_not_now(self.program, allocation, wall, backoff_s_max=longest_s)

    def freed(
        self, allocation: Allocation, ended: InstanceEnd, *, lived_s: float | None
    ) -> Allocation:
        return replace(super().freed(allocation, ended, lived_s=lived_s), has_given_up=False)

    def may_replace(
        self, decision: Decision, search: HostSearch, instance: InstanceKey, allocation: Allocation
    ) -> bool:
        if not self._has_replacement(decision, search, instance, allocation):
            return False
        name, slot = instance
        if slot == CANARY or not self._awaits_canary(decision, name):
            return True
        decision.notes[instance] = Plain(KEEPS_EARLIER.format("the first shard"))
        return False

    def _awaits_canary(self, decision: Decision, name: str) -> bool:
        """Whether the canary does not run the new version yet. If a host cannot import it beside
        the running one, there can be no canary."""
        rollout = decision.rollouts.get(name)
        if rollout is None or not (rollout.is_new and rollout.is_open):
            return False
        if Code.LOAD_BLOCKED in map(code_of, decision.hosts.answers(name, self.program).values()):
            return False
        canary = name, CANARY
        is_up = decision.condition(canary).is_up
        return not (is_up and decision.version(canary) == self.program.version)

    def _has_stalled(self, _decision: Decision, _name: str, _running: Allocation) -> bool:
        return False

    def cached_wait(self, allocation: Allocation) -> Reason:
        return self._waits.get((bool(allocation.session), allocation.version), "")

    def cache_wait(self, allocation: Allocation, note: Reason) -> None:
        self._waits[bool(allocation.session), allocation.version] = note

    def pick_host(
        self,
        decision: Decision,
        instance: InstanceKey,
        allocation: Allocation,
        fitting: list[Choice],
    ) -> Choice:
        """The host with the fewest shards of this class; of equal ones, that where it ran last."""
        name = instance[0]
        evicted = self._evicted_from(decision, name)

        def rank(choice: Choice) -> tuple[bool, bool, int, bool]:
            is_home = choice.node == allocation.node
            others = decision.hosts.instances_by_program[name, choice.node]
            if is_home and allocation.session:
                others -= 1
            is_bad = evicted[choice.node] > EVICTED_MAX or choice.node == instances.avoided(
                allocation
            )
            return is_bad, not choice.has_capacity, others, not is_home

        return min(fitting, key=rank)

    def is_misplaced(
        self, decision: Decision, instance: InstanceKey, _allocation: Allocation
    ) -> bool:
        """Also if its host has too many shards."""
        name, slot = instance
        if self._misplaced is None:
            self._misplaced = self._find_misplaced(decision, name)
        return slot in self._misplaced

    def _find_misplaced(self, decision: Decision, name: str) -> frozenset[str]:
        hosts = decision.hosts
        choices = hosts.evaluate(name, self.program)
        shards: dict[str, list[str]] = {each.node: [] for each in choices if each.node}
        for (program_name, slot), entry in decision.stored.allocations.items():
            if program_name == name and entry.record.session and entry.record.node in shards:
                shards[entry.record.node].append(slot)
        excluded = [node for node in shards if hosts.why_not_here(name, self.program, node)]
        displaced = frozenset(slot for node in excluded for slot in shards.pop(node))
        if not surplus(shards):
            return displaced
        # A host without shards may not be able to run the class.
        may_wait = decision.now - decision.check(name) < self.check_timeout_s
        if may_wait and any(is_awaited(each.why_not) for each in choices):
            return displaced
        fitting = [each.node for each in choices if not each.why_not and each.has_capacity]
        evicted = self._evicted_from(decision, name)
        eligible = {
            node: slots
            for node, slots in shards.items()
            if evicted[node] <= EVICTED_MAX and (slots or node in fitting)
        }
        return displaced | surplus(eligible)

    def _evicted_from(self, decision: Decision, name: str) -> Counter[str]:
        """How many shards have left each node because of its faults."""
        if self._evicted is None:
            self._evicted = Counter(
                instances.evicted_from(entry.record, decision.wall)
                for (program_name, _), entry in decision.stored.allocations.items()
                if program_name == name
            )
        return self._evicted
