"""An instance leaves DNS and `/targets` before it is stopped, so that no client meets a closed
port.

That is worth the wait only while another instance serves, or if the program has routes, since the
ingress holds their requests. A new leader begins the wait again.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Final

from muster_protocol.programs.workloads import is_agent
from muster_protocol.scheduler.changes import PlannedChange
from muster_protocol.scheduler.decision import Decision
from muster_protocol.scheduler.member_updates import MemberUpdate
from muster_protocol.scheduler.stored import InstanceKey

WITHDRAWAL_S: Final = 2.5
"""A node caches the leader's reply for 0.5 s, and a client the node's for the TTL of 1 s. Requests
that are under way then get another second."""

ROUTE_WITHDRAWAL_S: Final = 1.0
"""The ingress asks four times a second. The backend then accepts the connections in its backlog."""


class Withdrawals:
    """The instances that one leader takes out of service, in one term."""

    def __init__(self) -> None:
        self.stopping: dict[InstanceKey, None] = {}
        """The instances whose workers get the order to stop them."""
        self.members: dict[int, tuple[str, ...]] = {}
        """The members of routed groups that are about to be replaced, by epoch."""
        self._since: dict[int, float] = {}
        self._members_since: dict[tuple[int, tuple[str, ...]], float] = {}

    @property
    def epochs(self) -> Container[int]:
        """Of the instances that clients no longer find."""
        return self._since

    def update(self, decision: Decision) -> None:
        """Follow the instances that have to leave their hosts after this decision."""
        before = self._since
        were_stopping = self.stopping
        self._since = {}
        self.stopping = {}
        for instance in decision.leaving:
            epoch = decision.stored.allocations[instance].revision
            waited_s = 0.0
            wait_s = 0.0 if instance in were_stopping else _wait_s(decision, instance)
            if wait_s or epoch in before:
                self._since[epoch] = before.get(epoch, decision.now)
                waited_s = decision.now - self._since[epoch]
            if waited_s >= wait_s:
                self.stopping[instance] = None

    def due_updates(
        self, decision: Decision, updates: Mapping[InstanceKey, MemberUpdate]
    ) -> list[PlannedChange]:
        """The replacements of members that may begin, because the ingress sends them nothing."""
        before = self._members_since
        self._members_since = {}
        due = []
        for instance, update in updates.items():
            if update.members and decision.stored.programs[instance[0]].record.routes:
                key = decision.stored.allocations[instance].revision, update.members
                since = self._members_since[key] = before.get(key, decision.now)
                if decision.now - since < ROUTE_WITHDRAWAL_S:
                    continue
            due.append(update.change)
        self.members = dict(self._members_since.keys())
        return due


def _wait_s(decision: Decision, instance: InstanceKey) -> float:
    if _has_sibling(decision, instance):
        return WITHDRAWAL_S
    entry = decision.stored.programs.get(instance[0])
    is_routed = entry is not None and entry.record.routes and decision.condition(instance).is_up
    return ROUTE_WITHDRAWAL_S if is_routed else 0.0


def _has_sibling(decision: Decision, instance: InstanceKey) -> bool:
    """Whether clients find this instance by its name, and another one that stays. Calls of agents
    follow their instances by themselves."""
    name = instance[0]
    entry = decision.stored.programs.get(name)
    if entry is None or entry.record.task.once or is_agent(entry.record.task):
        return False
    others = [(name, slot) for slot in decision.slots(name, entry.record)]
    staying = [other for other in others if other not in decision.leaving]
    has_other = any(decision.condition(other).is_up for other in staying)
    return has_other and decision.condition(instance).is_up
