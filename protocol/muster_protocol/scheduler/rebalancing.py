"""When the leader plans moves that even out the load of the hosts, and with which facts.

A load swings within seconds, and a moved program stays for minutes. So plans use the load that
each host will probably have (`LoadForecast`). With `cluster.auto_rebalance`, the leader plans if

* a host has joined, is back, or is no longer drained,
* a host is overloaded: its average, in which a change counts half after 14 s, has passed
  `OVERLOADED`. It must fall below `RELAXED` before it counts again. Meanwhile, this average
  counts in plans, and not the forecast,
* `PLAN_INTERVAL_S` have passed, because loads drift apart slowly.

In any case, `PLAN_GAP_S` lie between two plans: until then, the loads do not show what the last one
has changed. An instance that has moved, or failed, has a cooldown of `COOLDOWN_S`. The store
remembers this, so a new leader respects it, too. If an operator asks for a plan, the cooldown is
only `PLAN_GAP_S`, so that a host fills again after a short maintenance.

Only single instances move: those of a replicated program are on different hosts already, and so are
the shards of a keyed class (`shards`). A program moves if its user allows it (`Program.balance`)
and names no preferred hosts. An agent needs no permission, because its state moves along.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Final

from muster_protocol.programs.exchange import HostLoad
from muster_protocol.programs.records import Allocation, Program, StoredRecord
from muster_protocol.programs.workloads import is_agent
from muster_protocol.scheduler.balance import Levels, LoadForecast, Movable, Move, mixed
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.instances import may_move
from muster_protocol.scheduler.placement import HostRanking
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.types import NodeId

SAMPLE_INTERVAL_S: Final = 5.0
"""How often loads are added to the averages. Idle workers report theirs as often
(`exchange.IDLE_RENEW_INTERVAL_S`)."""

SMOOTHING_S: Final = 20.0
"""The time constant of the average."""

PLAN_GAP_S: Final = 60.0
PLAN_INTERVAL_S: Final = 300.0
COOLDOWN_S: Final = 600.0
RETRY_HOST_S: Final = 3600.0
"""An instance is not sent to the same host again before this time has passed. If that host cannot
run it, the leader learns this only from a move that is cancelled."""

OVERLOADED: Final = 0.9
RELAXED: Final = 0.75


class Rebalancing:
    """The hosts' loads and the moves that one leader has begun, in one term."""

    def __init__(self, *, now: float) -> None:
        self._loads: Mapping[NodeId, HostLoad] = {}
        """The average load of each host."""
        self._forecast = LoadForecast()
        self._sampled = -math.inf
        self._planned = now
        self._overloaded: Mapping[NodeId, None] = {}
        self._has_changes = False
        self._begun: dict[tuple[str, str, NodeId], float] = {}
        """The newest moves, and those that were cancelled, by program, slot and new host."""

    def add_loads(self, hosts: Hosts, *, now: float) -> None:
        """Add the newest loads of all hosts that take instances to the averages."""
        loads = hosts.loads()
        if now - self._sampled < SAMPLE_INTERVAL_S and loads.keys() == self._loads.keys():
            return
        weight = 1 - math.exp((self._sampled - now) / SMOOTHING_S)
        has_joined = not loads.keys() <= self._loads.keys()
        self._loads = {
            node: mixed(self._loads.get(node, load), load, weight) for node, load in loads.items()
        }
        self._forecast.add(loads, {node: hosts.instance_count(node) for node in loads}, now=now)
        self._sampled = now
        overloaded = {
            node: None
            for node, load in self._loads.items()
            if _busy(load) > (RELAXED if node in self._overloaded else OVERLOADED)
        }
        is_worse = not overloaded.keys() <= self._overloaded.keys()
        self._overloaded = overloaded
        self._has_changes = self._has_changes or has_joined or is_worse

    def is_due(self, *, now: float) -> bool:
        """Whether it is time for a plan."""
        return now - self._planned >= (PLAN_GAP_S if self._has_changes else PLAN_INTERVAL_S)

    def begin(
        self, stored: StoredPrograms, hosts: Hosts, *, now: float, wall: float
    ) -> tuple[Move, ...]:
        """The moves to begin now. Call this when a plan `is_due`."""
        self._planned = now
        self._has_changes = False
        self._begun = {
            (name, slot, to): at
            for (name, slot, to), at in self._begun.items()
            if now - at < RETRY_HOST_S and _was_cancelled(stored.allocations.get((name, slot)), to)
        }
        moves = self.plan(stored, hosts, wall=wall, rest_s=COOLDOWN_S, but=self._begun)
        self._begun.update({(move.name, move.slot, move.to): now for move in moves})
        return moves

    def plan(
        self,
        stored: StoredPrograms,
        hosts: Hosts,
        *,
        wall: float,
        rest_s: float = PLAN_GAP_S,
        but: Container[tuple[str, str, NodeId]] = (),
    ) -> tuple[Move, ...]:
        """The moves that gain enough now. `rest_s`: how long an instance stays on its host after it
        last ended somewhere. `but`: moves to leave out, by program, slot and new host."""
        loads = {
            node: self._loads[node] if node in self._overloaded else self._forecast.of(node, load)
            for node, load in hosts.loads().items()
        }
        scores = dict(HostRanking(hosts.effective_loads(loads), {}))
        levels = Levels(scores, {node: hosts.instance_count(node) for node in scores})
        nodes = levels.extremes()
        movable = []
        for (name, slot), entry in stored.allocations.items():
            program = stored.programs.get(name)
            allocation = entry.record
            if program is None or (name, slot) in stored.moves or allocation.node not in nodes:
                continue
            ended = allocation.ended
            is_cooling_down = ended is not None and 0 <= wall - ended.wall < rest_s
            if not is_cooling_down and _may_rebalance(program.record, allocation):
                others = [
                    node
                    for node in nodes
                    if node != allocation.node
                    and (name, slot, node) not in but
                    and hosts.may_get(node, name, program.record)
                    and not hosts.ports.conflict(name, node).is_possible
                    and (not allocation.gpus or hosts.free_gpus(node) >= allocation.gpus)
                ]
                movable.append(Movable(name, slot, NodeId(allocation.node), tuple(others)))
        moves = levels.plan(movable, {node: hosts.name(node) for node in nodes}, hosts.memory)
        return tuple(_within_free_gpus(_with_free_ports(moves, hosts), stored, hosts))


def _with_free_ports(moves: Iterable[Move], hosts: Hosts) -> Iterator[Move]:
    """Leave out the moves for which earlier ones have taken a port."""
    for move in moves:
        if not hosts.ports.conflict(move.name, move.to).is_possible:
            hosts.ports.reserve((move.name, move.slot), move.to)
            yield move


def _within_free_gpus(
    moves: Iterable[Move], stored: StoredPrograms, hosts: Hosts
) -> Iterator[Move]:
    """Leave out the moves for which earlier ones have taken the free GPUs."""
    taken: Counter[str] = Counter()
    for move in moves:
        needed = stored.allocations[move.name, move.slot].record.gpus
        if not needed or taken[move.to] + needed <= hosts.free_gpus(move.to):
            taken[move.to] += needed
            yield move


def _was_cancelled(entry: StoredRecord[Allocation] | None, to: NodeId) -> bool:
    """Whether this instance has not arrived on the host `to`, although the next plan is due."""
    return entry is not None and entry.record.node != to


def _may_rebalance(program: Program, allocation: Allocation) -> bool:
    """Whether this instance may move for the sake of the load."""
    is_allowed = program.balance or is_agent(program.task)
    is_steady = (
        bool(allocation.session) and allocation.version == program.version and program.is_wanted
    )
    is_bound = program.task.once or bool(program.prefer) or not may_move(program)
    is_bound |= program.keyed
    return is_allowed and is_steady and not is_bound


def _busy(load: HostLoad) -> float:
    """The utilisation of the processor or the memory, whichever is scarcer."""
    return 1 - min(1.0 if free is None else free for free in (load.cpu, load.memory))
