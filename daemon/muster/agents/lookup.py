"""Finds the agent that a caller names, and the node that has it now.

**Instances.** A call that names only the program goes to the instance on this host, if no call of
this node is in flight there, and otherwise to the one with the fewest. Each instance has a state of
its own. So after an attempt with an unknown outcome, only the same instance knows whether the call
was done. An instance that loads or stops takes no calls, so the next attempt goes to another one,
and so do new calls for a moment.

**An agent that no host can load** will not come by waiting, so its calls are refused.

**A dead instance** usually starts on another host, and then knows what it did. If the leader finds
no host for it, a call that it may have done ends with an unknown outcome.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

from muster_protocol.base.wire.membership import MemberState
from muster_protocol.errors import OutcomeUnknown, Refused, UsageError
from muster_protocol.programs.agent_names import full_name, held_name, instance_of, slots_of
from muster_protocol.programs.reasons import FAILED_LOADS, code_of
from muster_protocol.programs.records import (
    ALLOCATIONS,
    DECODERS,
    PROGRAMS,
    Program,
    allocation_key,
)
from muster_protocol.programs.workloads import is_agent
from muster_protocol.types import NodeId

if TYPE_CHECKING:
    from muster.agents.ports import CallerContext
    from muster.agents.store_client import StoreClient
    from muster_protocol.agents.link import CallAttempts
    from muster_protocol.scheduler.overview import Overview
    from muster_protocol.store.registry import Registry

ASK_LEADER_INTERVAL_S: Final = 0.5
"""How often a node asks the leader why agents do not run, however many calls wait, and how long it
waits for the reply."""

UNREADY_S: Final = 0.5
"""How long new calls avoid an instance that has not taken one. It is idle, so each would try it."""

FAILED_LOADS_MAX: Final = 3
"""After so many failed loads in a row, calls no longer wait for an instance."""

PLACES_MAX: Final = 1_024
"""Decoded allocations that are cached: the shards of 16 keyed classes."""


class Load:
    """This node's calls in flight to one instance. `chosen_at`: a counter's value when it was last
    chosen. `unready_until`: see `UNREADY_S`."""

    def __init__(self) -> None:
        self.calls = 0
        self.chosen_at = 0
        self.unready_until = -math.inf

    def __enter__(self) -> None:
        self.calls += 1

    def __exit__(self, *_: object) -> None:
        self.calls -= 1


class Target(NamedTuple):
    """An agent that takes calls now. `agent`: its full name. `load`: to enter during a call."""

    agent: str
    node: NodeId
    load: Load


NodeOf = Callable[[str], NodeId | None]
"""The node of the instance with this slot; None if nobody runs it."""


class AgentFinder:
    """Finds agents for the calls of one node."""

    def __init__(self, node: CallerContext, store: StoreClient) -> None:
        self._node = node
        self._store = store
        self._names = node.names
        self._program = functools.lru_cache(DECODERS[PROGRAMS].decode)
        self._allocation = functools.lru_cache(PLACES_MAX)(DECODERS[ALLOCATIONS].decode)
        self._no_load = Load()
        """For all agents without instances: nobody reads it."""
        self._loads: dict[str, Load] = {}
        """By the full names of instances."""
        self._choices = itertools.count(1)
        self._asked_at = -math.inf
        self._unloadable: dict[tuple[str, int], str] = {}
        """Why no host can load an agent, by its program's name and version."""
        self._expected: set[tuple[str, str]] | None = None
        """The instances that run or may start, by name and slot. None if no leader has answered."""

    def find_here(self, call: CallAttempts) -> Target | None:
        """The agent for the next attempt. None if it takes no calls now, or if this node does not
        know it. Errors: Refused, UsageError."""
        placement = self._local_placement(call.agent.partition("/")[0])
        return self._target(call, *placement) if placement is not None else None

    async def find(self, call: CallAttempts, *, deadline: float) -> Target | None:
        """Find the agent for the next attempt. If this node does not know it, ask the leader.
        Errors: also Refused("not-loaded") if no host can load the agent; OutcomeUnknown if the
        instance that may have done the call is dead, and starts nowhere."""
        name = call.agent.partition("/")[0]
        program, node_of = await self._placement(name, deadline)
        target = self._target(call, program, node_of)
        if target is None and program.is_wanted and not call.may_be_done:
            await self._ask_leader()
            if reason := self._unloadable.get((name, program.version)):
                raise Refused("not-loaded", f"{name} does not run: {reason}")
        if target is None and self.has_lost_host(call):
            await self._ask_leader()
            if self._expected is not None and instance_of(call.instance) not in self._expected:
                host = self._names().get(NodeId(call.node), call.node[:8])
                reason = f"{host} has failed while {call.agent} did this, and no host takes it over"
                raise OutcomeUnknown(f"{reason}: muster explain {name}")
        return target

    def note_unready(self, target: Target) -> None:
        """This instance has not taken a call."""
        target.load.unready_until = self._node.clock.now() + UNREADY_S

    def has_lost_host(self, call: CallAttempts) -> bool:
        """Whether the host of an attempt with an unknown outcome has failed since."""
        members = self._node.members() if call.node else ()
        return any(peer.id == call.node and peer.state is MemberState.FAILED for peer in members)

    async def has_other_instances(self, call: CallAttempts, *, deadline: float) -> bool:
        """Whether any instance may answer this call. Errors: Refused."""
        name, names_one, _ = call.agent.partition("/")
        program, node_of = await self._placement(name, deadline)
        if names_one or program.keyed or not program.has_many_agents:
            return False
        return self._least_loaded(call.for_failover(), program, node_of) is not None

    async def has_instances(self, name: str, *, deadline: float) -> bool:
        """Whether a call of this program may go to any of several instances. Errors: Refused."""
        program, _ = await self._placement(name, deadline)
        return program.has_many_agents and not program.keyed

    async def _ask_leader(self) -> None:
        """Find out which agents cannot start, unless that is known from a moment ago."""
        node = self._node
        worker_link = node.worker_link()
        now = node.clock.now()
        if worker_link is None or now < self._asked_at + ASK_LEADER_INTERVAL_S:
            return
        self._asked_at = now
        self._unloadable = {}
        self._expected = None
        with contextlib.suppress(Refused):  # no leader answers now, so the calls go on waiting
            overview = await worker_link.overview(deadline=now + ASK_LEADER_INTERVAL_S)
            self._expected = {(c.name, c.slot) for c in overview.instances if not c.is_refused}
            self._unloadable = _unloadable(overview)

    async def instances(self, agent: str, *, deadline: float) -> dict[str, str]:
        """The names of all instances of an agent, by the number of each or its node's name. Errors:
        Refused, UsageError."""
        name, is_one, _ = agent.partition("/")
        program, node_of = await self._placement(name, deadline)
        if not is_agent(program.task):
            raise Refused("not-found", f"{name} is a program, and takes no calls")
        if program.keyed:
            raise UsageError(f"{name} has one agent for each key, and no instances")
        if is_one:
            raise UsageError(f"{agent} is one instance: name {name} to call all")
        return {
            label: f"{name}/{slot}"
            for slot, label in slots_of(program, self._names())
            if node_of(slot) or not program.everywhere
        }

    def _target(self, call: CallAttempts, program: Program, node_of: NodeOf) -> Target | None:
        name, has_more, _ = call.agent.partition("/")
        if not is_agent(program.task):
            raise Refused("not-found", f"{name} is a program, and takes no calls")
        if program.has_many_agents and not (has_more or program.keyed or call.instance):
            return self._least_loaded(call, program, node_of)
        nodes = self._names() if program.everywhere else {}
        full = call.instance or full_name(program, call.agent, nodes)
        node = node_of(instance_of(full)[1])
        return None if node is None else Target(full, node, self._loads.get(full, self._no_load))

    def _least_loaded(self, call: CallAttempts, program: Program, node_of: NodeOf) -> Target | None:
        instances = []
        for slot, _ in slots_of(program, self._names()):
            full = held_name(program, call.agent, slot)
            if (node := node_of(slot)) is not None and full not in call.avoided:
                instances.append(Target(full, node, self._loads.setdefault(full, Load())))
        if not instances:
            return None
        me = self._node.me
        now = self._node.clock.now()

        def rank(each: Target) -> tuple[int, ...]:
            load = each.load
            misses = call.misses.get(each.agent, 0)
            is_other = each.agent != call.prefer
            is_unready = now < load.unready_until
            return misses, is_other, is_unready, load.calls, each.node != me, load.chosen_at

        chosen = min(instances, key=rank)
        chosen.load.chosen_at = next(self._choices)
        return chosen

    # --- placement ----------------------------------------------------------------------------

    def _local_placement(self, name: str) -> tuple[Program, NodeOf] | None:
        """A program and its instances, as this node's replica of the store has them."""
        replica = self._store.current().applied
        if replica is None or (entry := replica.entry(PROGRAMS + name)) is None:
            return None
        return self._program(entry.value), functools.partial(self._node_of, replica, name)

    def _node_of(self, replica: Registry, name: str, slot: str) -> NodeId | None:
        entry = replica.entry(allocation_key(name, slot))
        allocation = self._allocation(entry.value) if entry is not None else None
        return NodeId(allocation.node) if allocation is not None and allocation.session else None

    async def _placement(self, name: str, deadline: float) -> tuple[Program, NodeOf]:
        placement = self._local_placement(name)
        if placement is not None:
            return placement
        worker_link = self._node.worker_link()  # this node may be behind
        if worker_link is None:
            raise Refused("unsupported", "the component `hosting` is switched off on this node")
        overview = await worker_link.overview(deadline=deadline)
        if name not in overview.programs:
            raise Refused("not-found", f"there is no agent {name!r}")
        instances = [
            instance for instance in overview.instances if instance.name == name and instance.epoch
        ]
        return overview.programs[name], {c.slot: NodeId(c.allocation.node) for c in instances}.get


def _unloadable(overview: Overview) -> dict[tuple[str, int], str]:
    """Why no host can load an agent, by its program's name and version."""
    reasons = {}
    starting = set()
    for instance in overview.instances:
        program = overview.programs.get(instance.name)
        if program is None or instance.epoch:
            continue
        key = instance.name, program.version
        allocation = instance.allocation
        keeps_failing = (
            allocation.version == program.version and allocation.failures >= FAILED_LOADS_MAX
        )
        if instance.is_unloadable:
            reasons[key] = instance.note
        elif (
            keeps_failing and allocation.ended and code_of(allocation.ended.reason) in FAILED_LOADS
        ):
            reasons[key] = allocation.ended.why
        else:
            starting.add(key)
    return {key: reason for key, reason in reasons.items() if key not in starting}
