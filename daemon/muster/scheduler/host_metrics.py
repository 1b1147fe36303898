"""What `musterd` adds to its worker's renewals: network distance, and metrics of instances."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING

from msgspec.structs import replace

from muster_protocol.effects import Emit
from muster_protocol.programs.exchange import (
    InstanceState,
    MemberPhase,
    MemberState,
    Phase,
    WorkerRenewal,
)
from muster_protocol.types import Scope

if TYPE_CHECKING:
    from muster.scheduler.ports import WorkerLinkContext


class HostMetrics:
    """The metrics of the instances on this host, since `musterd` started."""

    def __init__(self, node: WorkerLinkContext, emit: Callable[[Emit], object]) -> None:
        self._emit = emit
        self._members: dict[tuple[int, str], MemberState] | None = None
        """By epoch and name, as in the last renewal."""
        self._node = node
        self._newest: dict[tuple[str, str], tuple[int, bool]] = {}
        """For each instance, the epoch of its newest start here, and whether that has failed."""
        self._restarts: Counter[str] = Counter()
        """By program."""

    def complete(self, renew: WorkerRenewal) -> WorkerRenewal:
        """The renewal as it goes to the leader."""
        self._count_members(renew)
        topology = self._node.topology()
        nearness = None if topology is None else topology.nearness
        newest = {state.name: state for state in renew.states}
        states = tuple(
            self._complete(state, has_histogram=state is newest[state.name])
            for state in renew.states
        )
        return replace(renew, load=replace(renew.load, nearness=nearness), states=states)

    def _count_members(self, renew: WorkerRenewal) -> None:
        """Count and announce the new failures of members. The first renewal has only old ones."""
        before = self._members
        self._members = {}
        for state in renew.states:
            for member in state.members:
                key = state.epoch, member.name
                self._members[key] = member
                old = (before or {}).get(key) or MemberState(member.name, MemberPhase.WAITING)
                restarts = max(0, member.restarts - old.restarts)
                self._restarts[state.name] += restarts
                has_failed = member.phase is MemberPhase.FAILED and (old.phase, old.version) != (
                    member.phase,
                    member.version,
                )
                if before is not None and (restarts or has_failed):
                    self._announce(state, member)

    def _announce(self, state: InstanceState, member: MemberState) -> None:
        fields = {
            "name": state.name,
            "slot": state.slot,
            "node": self._node.config.node.name,
            "member": member.name,
            "why": member.ending,
        }
        self._emit(Emit("cluster.group.degraded", fields, subject=state.name, scope=Scope.CLUSTER))

    def _complete(self, state: InstanceState, *, has_histogram: bool) -> InstanceState:
        instance = (state.name, state.slot)
        epoch, has_failed = self._newest.get(instance, (0, False))
        if state.epoch >= epoch:
            if has_failed and state.epoch > epoch:
                self._restarts[state.name] += 1
            has_failed = (
                state.phase is Phase.ENDED and state.code != 0 and not state.was_asked_to_stop
            )
            self._newest[instance] = state.epoch, has_failed
        calls = self._node.recent_calls().get(state.name)
        metrics = calls.figures(self._node.clock.now()) if calls is not None else None
        if metrics is not None and not has_histogram:  # all shards of a class have the same
            metrics = replace(metrics, histogram={})
        return replace(state, restarts=self._restarts[state.name], calls=metrics)
