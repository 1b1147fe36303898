"""One random run of a cluster that rebalances its load while hosts join and the network is cut.

Agents are called all the time, as in `agents_swarm`. In each run hosts join, go and come
back, become overloaded and recover, and the network is partitioned at random. The leader moves
agents by itself, with its real cooldowns.

**The checker** of moves: no instance changes its host without a reason, or more often than planned.

It reads the log and keeps its own records. A planned move allows one change of the host, and only
to the host that the plan names. Otherwise the instance's host must be unable to keep it.
"""

from __future__ import annotations

import functools
import itertools
import random
from collections.abc import Mapping, Sequence
from typing import Any, Final

from muster_protocol.programs.exchange import HostLoad
from muster_protocol.programs.records import ALLOCATIONS, DECODERS, MOVES, Allocation, Program
from muster_protocol.scheduler.instances import avoided
from muster_protocol.scheduler.rebalancing import COOLDOWN_S, PLAN_GAP_S
from muster_protocol.scheduler.stored import InstanceKey
from muster_protocol.store.commands import Command, Delete, Done, Operation, Put, StoreResult
from muster_protocol.store.quorum import PartitionKind
from muster_protocol.types import NodeId
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.agents import AgentCluster
from muster_simulator.machines.agents_swarm import AGENT, AgentsOptions, AgentsRun
from muster_simulator.machines.programs import Leader
from muster_simulator.machines.voter import NodePath
from muster_simulator.machines.worker_hosts import WorkerHost

INEXACT: Final = 0.85
"""The checker accepts cooldowns that are shorter by this factor, because leaders' clocks may be
fast and commits take time."""


class MovesChecker:
    """Checks each change of the store. The methods raise Violated."""

    def __init__(self) -> None:
        self.planned = 0
        """The changes of hosts that followed a plan of a leader."""
        self.homeless: Sequence[InstanceKey] = ()
        """The instances that their hosts cannot keep, as the leader knew when it decided."""
        self._allocations: dict[InstanceKey, Allocation] = {}
        self._targets: dict[InstanceKey, tuple[str, bool]] = {}
        """The wanted moves: the new host, and whether the leader has planned it by itself."""
        self._rests_since: dict[InstanceKey, float] = {}
        self._planned_at = float("-inf")

    def changes(self, operation: Operation, names: Mapping[NodeId, str], now: float) -> None:
        """`names`: of the nodes."""
        if not isinstance(operation, Put | Delete):
            return
        name, _, slot = operation.key.removeprefix(MOVES).removeprefix(ALLOCATIONS).partition("/")
        instance = name, slot
        if operation.key.startswith(MOVES):
            if isinstance(operation, Delete):
                self._targets.pop(instance, None)
                return
            is_planned = operation.expected == 0  # otherwise an operator replaces a planned move
            if is_planned:
                self._check_pause(instance, now)
            self._targets[instance] = DECODERS[MOVES].decode(operation.value), is_planned
        elif operation.key.startswith(ALLOCATIONS) and isinstance(operation, Put):
            allocation: Allocation = DECODERS[ALLOCATIONS].decode(operation.value)
            before = self._allocations.get(instance, Allocation())
            if allocation.session and before.node not in ("", allocation.node):
                self._check_move(
                    instance, names[NodeId(before.node)], names[NodeId(allocation.node)], allocation
                )
            if allocation.ended != before.ended:
                self._rests_since[instance] = now
            self._allocations[instance] = allocation

    def _check_pause(self, instance: InstanceKey, now: float) -> None:
        """Check that a leader planned this move late enough after the last plan, and after the last
        move of the same instance."""
        if now != self._planned_at and now - self._planned_at < PLAN_GAP_S * INEXACT:
            raise Violated("moves", f"two plans within {now - self._planned_at:.0f} s")
        rested_s = now - self._rests_since.get(instance, float("-inf"))
        if rested_s < COOLDOWN_S * INEXACT:
            raise Violated("moves", f"{instance[0]} should move again after {rested_s:.0f} s")
        self._planned_at = now

    def _check_move(
        self, instance: InstanceKey, here: str, there: str, allocation: Allocation
    ) -> None:
        target, is_planned = self._targets.get(instance, ("", False))
        if target == there:
            del self._targets[instance]
            self.planned += is_planned
        elif instance not in self.homeless and not avoided(allocation):
            reason = f"instead of {target}" if target else "without a reason"
            raise Violated("moves", f"{instance[0]} moves from {here} to {there} {reason}")


PARTITIONS: Final = tuple(kind.value for kind in PartitionKind if kind is not PartitionKind.NONE)
ALWAYS: Final = ("away", "overload")
SOMETIMES: Final = ("elect", "kill-worker", "stop-worker", "restart-after-save", "full")
AGENTS: Final = ("a1", "a2", "a3", "a4", "a5", "a6", "a7", "a8")

MEASURE_INTERVAL_S: Final = 5.0
BUSY_MAX: Final = 0.5
"""The largest load that a host has without agents and without an overload."""

OVERLOAD: Final = 0.9
FLAP_S: Final = 3.0
AWAY_S_MAX: Final = 100.0

SHORT_S: Final = (150.0,) * 7
LONG_S: Final = 750.0
"""Most runs have time for one or two plans. In the others, agents may move again (`COOLDOWN_S`)."""


def generate_options(seed: int) -> AgentsOptions:
    """The options of this seed."""
    rng = random.Random(f"{seed}/balance")
    cuts = [kind for kind in PARTITIONS if rng.random() < 0.4] or [rng.choice(PARTITIONS)]
    more = [kind for kind in SOMETIMES if rng.random() < 0.2]
    return AgentsOptions(
        seed=seed,
        hosts=rng.choice((3, 3, 4, 5)),
        programs=AGENTS[: rng.randint(3, len(AGENTS))],
        faults=(*ALWAYS, *cuts, *more),
        fault_gap_s=rng.choice((8.0, 15.0, 40.0)),
        change_gap_s=rng.choice((100.0, 1e9)),
        drift=rng.choice((0.0, 0.1)),
        worst_delay_s=rng.choice((0.1, 3.0, 9.0)),
        late=rng.choice((0.01, 0.05)),
        wall_error_s=rng.choice((0.0, 2.0)),
        for_s=rng.choice((*SHORT_S, LONG_S)),
        callers=rng.choice((2, 3)),
        call_gap_s=rng.choice((1.0, 3.0)),
        fresh=rng.choice((0.1, 1.0)),
    )


def partition_paths(kind: str, nodes: list[NodeId], rng: random.Random) -> Mapping[NodePath, None]:
    """The paths on which messages are lost in a partition of this kind."""
    nodes = rng.sample(nodes, len(nodes))
    if kind == PartitionKind.ONE_WAY:
        return {(nodes[0], nodes[1]): None}
    if kind == PartitionKind.PARTIAL:
        return {(nodes[0], nodes[1]): None, (nodes[1], nodes[0]): None}
    first = rng.randint(2, len(nodes) - 1) if kind == PartitionKind.CLEAN else 1
    second = rng.randint(first + 1, len(nodes) - 1) if kind == PartitionKind.SEVERAL else len(nodes)
    sides = (nodes[:first], nodes[first:second], nodes[second:])
    group = {node: number for number, side in enumerate(sides) for node in side}
    paths = itertools.permutations(nodes, 2)
    return {(one, other): None for one, other in paths if group[one] != group[other]}


class BalanceCluster(AgentCluster):
    """A cluster whose leader rebalances the load, with a checker of its moves."""

    def __init__(self, rng: random.Random, **options: Any) -> None:
        self.moves = MovesChecker()
        super().__init__(rng, **options)
        self.rebalances = True
        self.poll_interval_s = 1.0

    def commit(self, command: Command) -> StoreResult:
        result = super().commit(command)
        if isinstance(result, Done):
            self.moves.changes(command.operation, self.names, self.heap.now)
        return result

    def _decide(self, leader: Leader) -> None:
        before = leader.pending
        super()._decide(leader)
        if leader is self.leader and leader.pending is not before:
            allocations = leader.stored.allocations
            self.moves.homeless = [
                instance for instance in allocations if self._must_go(instance, leader)
            ]

    def _must_go(self, instance: InstanceKey, leader: Leader) -> bool:
        """Whether this instance's host cannot keep it, as this leader knows."""
        stored = leader.stored
        worker_sessions = leader.director.worker_sessions
        allocation = stored.allocations[instance].record
        version = stored.programs[instance[0]].record.version
        for session, worker in worker_sessions.workers.items():
            is_open = session in stored.sessions and worker_sessions.may_answer(session)
            if is_open and worker.node == allocation.node:
                is_drained = worker.renew.is_leaving or worker.node in stored.drains
                has_ended = allocation.session not in stored.sessions
                return is_drained or (
                    has_ended
                    and (instance[0], version) not in worker.answers.of  # it may be isolated
                )
        return True

    def has_quorum(self, host: WorkerHost) -> bool:
        """Whether this host could lead: it and a majority are up and reach each other."""
        up = [other for other in self.hosts if self.daemon(other) is not None]
        near = [each for each in up if self.reaches(host, each) and self.reaches(each, host)]
        return host in up and 2 * len(near) > len(self.hosts)


class BalanceRun(AgentsRun):
    """One run. `run` raises Violated for a violated invariant."""

    programs: Mapping[str, Program] = dict.fromkeys(AGENTS, AGENT)
    changes = ("move", "drain", "undrain", "undrain")
    cluster: BalanceCluster

    def __init__(self, options: AgentsOptions) -> None:
        super().__init__(options)
        self._faults = {
            **self._faults,
            **{kind: functools.partial(self._partition, kind) for kind in PARTITIONS},
            "elect": self._lose_leader,
            "away": self._go_away,
            "overload": self._overload,
        }
        rng = self._rng
        hosts = self.cluster.hosts
        self._busy = {host.node: rng.uniform(0.0, BUSY_MAX) for host in hosts}
        self._work = {name: rng.uniform(0.01, 0.2) for name in options.programs}
        self._overloaded_until = dict.fromkeys(self._busy, 0.0)
        for host in hosts[rng.randint(1, len(hosts)) :]:  # the others join later
            self.cluster.end_worker(host)
            self._heap.at(rng.uniform(5.0, 100.0), self.cluster.start_worker, host)
        self._measure()

    def _make_cluster(self, **options: Any) -> BalanceCluster:
        return BalanceCluster(self._rng, agents=self._options.programs, **options)

    def _heal(self) -> None:
        self.cluster.cut = {}
        super()._heal()

    # --- load ---------------------------------------------------------------------------------

    def _measure(self) -> None:
        """All hosts measure their load, which drifts."""
        for host in self.cluster.hosts:
            drifted = self._busy[host.node] + self._rng.gauss(0.0, 0.02)
            busy = min(BUSY_MAX, max(0.0, drifted))
            self._busy[host.node] = busy
            busy += sum(self._work[each.copy[0]] for each in host.processes.values())
            if self._heap.now < self._overloaded_until[host.node]:
                busy += OVERLOAD
            free = max(0.0, 1.0 - busy)
            self.cluster.measure(host, HostLoad(cpu=free, memory=free))
        self._heap.at(MEASURE_INTERVAL_S, self._measure)

    def _overload(self) -> None:
        self._overloaded_until[self._host().node] = self._heap.now + self._rng.uniform(20.0, 100.0)

    # --- hosts and the network ----------------------------------------------------------------

    def _go_away(self) -> None:
        """A host loses power. It comes back later, and before the end of all faults."""
        left_s = self._options.for_s - self._heap.now
        self.cluster.reboot(self._host(), self._rng.uniform(0.0, min(AWAY_S_MAX, left_s)))
        self._check_leader()

    def _partition(self, kind: str) -> None:
        """Partition the network anew. This ends the previous partition."""
        paths = partition_paths(kind, [host.node for host in self.cluster.hosts], self._rng)
        if kind != PartitionKind.FLAPPING:
            self._cut_paths(paths, self._rng.uniform(1.0, 60.0))
            return
        for turn in range(self._rng.randint(2, 10)):
            self._heap.at(2 * turn * FLAP_S, self._cut_paths, paths, FLAP_S)

    def _cut_paths(self, paths: Mapping[NodePath, None], for_s: float) -> None:
        if not self._is_over:
            self.cluster.cut = paths
            self._heap.at(for_s, self._heal_paths, paths)
            self._check_leader()

    def _heal_paths(self, paths: Mapping[NodePath, None]) -> None:
        if self.cluster.cut is paths:
            self.cluster.cut = {}

    def _check_leader(self) -> None:
        """A leader without a quorum is deposed."""
        leader = self.cluster.leader
        if leader is not None and not self.cluster.has_quorum(leader.host):
            self._lose_leader()

    def _lose_leader(self) -> None:
        self.cluster.depose()
        self._heap.at(self._rng.uniform(0.5, 5.0), self._elect_again)

    def _elect_again(self) -> None:
        """The voters elect a leader, as soon as one of them reaches enough others."""
        if self.cluster.leader is None:
            able = [host for host in self.cluster.hosts if self.cluster.has_quorum(host)]
            if able:
                self.cluster.elect(self._rng.choice(able))
            else:
                self._heap.at(1.0, self._elect_again)
