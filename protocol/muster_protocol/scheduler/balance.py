"""Which programs should change their host, so that the hosts share the load.

Each host has a *level*: the worse its score for a new instance (`placement`) and the more instances
it has, the higher. An instance that moves lowers one level and raises another by the same `step`.
The plan moves one instance after the other from the highest level to the lowest, as long as that
gains more than `GAIN_MIN` and the new host has enough memory (`capacity`). So after a plan, the
next one is empty until the levels have changed.

A minimum-cost flow would also find moves that gain something only together. They even out one
program at most, so they are not worth its code.

All instances count as equally heavy. The load by which hosts are busier than the idlest one is
divided among them.

**The forecast** is the load that each host will probably have in the next minutes. It is the mean
of the last hour. On recorded loads of servers, this was nearer to the next ten minutes than the
newest load was, and much nearer than a trend (benchmarks/load.py). When a host gets or loses an
instance, its load changes for a known reason, and the mean begins anew.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from muster_protocol.programs.exchange import HostLoad
from muster_protocol.programs.records import ProgramName
from muster_protocol.scheduler.capacity import Memory
from muster_protocol.types import NodeId

GAIN_MIN: Final = 0.04
"""An instance moves only if its score rises by more than this. With equal free processor and
memory, the numbers of instances on two hosts may differ by one and a fifth of the average."""

COUNT_WEIGHT: Final = 0.2
"""The weight of the number of instances in a level, as in the score of `placement`."""

HOSTS_MAX: Final = 32
"""A plan for so many hosts takes the leader some hundredths of a second, in which it does nothing
else. The next plan takes the next hosts."""

EPSILON: Final = 1e-9
"""Smaller differences of scores are rounding errors."""


class Movable(msgspec.Struct, frozen=True):
    """An instance that may move from `node` to each of `hosts`."""

    name: str
    slot: str
    node: NodeId
    hosts: tuple[NodeId, ...]


class Move(msgspec.Struct, frozen=True, array_like=True):
    """A move of a plan. `gain`: by how much the old host's level is above that of the new one with
    this instance, before the plan. It is small for an instance that makes way for another one."""

    name: ProgramName
    slot: str
    node: NodeId
    to: NodeId
    gain: float
    why: str


class Levels:
    """The levels of the hosts before a plan."""

    def __init__(self, scores: Mapping[NodeId, float], counts: Mapping[NodeId, int]) -> None:
        """`scores`: of the hosts that may get instances, as if they had none yet. `counts`: how
        many each of them has."""
        self._counts = counts
        total = sum(counts.values())
        best = max(scores.values(), default=0.0)
        per_instance = COUNT_WEIGHT / (1 + total / max(1, len(scores)))
        self._busy = {node: best - score for node, score in scores.items()}
        self._levels = {
            node: busy + per_instance * counts[node] for node, busy in self._busy.items()
        }
        self._step = per_instance + sum(self._busy.values()) / max(1, total)

    def extremes(self) -> list[NodeId]:
        """The hosts between which instances may move: of a large cluster, those with the highest
        and the lowest levels."""
        nodes = sorted(self._levels, key=lambda node: (self._levels[node], node))
        return (
            nodes
            if len(nodes) <= HOSTS_MAX
            else [*nodes[: HOSTS_MAX // 2], *nodes[-HOSTS_MAX // 2 :]]
        )

    def plan(
        self, movable: Sequence[Movable], names: Mapping[NodeId, str], memory: Memory
    ) -> tuple[Move, ...]:
        """The moves that gain more than `GAIN_MIN`. `movable`: instances on `extremes`."""
        levels = {node: self._levels[node] for node in self.extremes()}
        return tuple(
            Move(
                instance.name,
                instance.slot,
                instance.node,
                to,
                *self._reason(instance.node, to, names),
            )
            for instance, to in arranged(levels, self._step, movable, memory)
        )

    def _reason(self, node: NodeId, to: NodeId, names: Mapping[NodeId, str]) -> tuple[float, str]:
        """The gain of a move, and its reason for users."""
        ahead = self._levels[node] - self._levels[to]
        here = names[node]
        there = names[to]
        if ahead - self._step < EPSILON:
            reason = f"it makes room on {here}"
        elif self._busy[node] - self._busy[to] > ahead / 2:
            reason = f"{here} is busier than {there}"
        else:
            reason = f"{here} has {self._counts[node]} programs, {there} has {self._counts[to]}"
        return round(ahead - self._step, 3), reason


def arranged(
    levels: Mapping[NodeId, float], step: float, movable: Sequence[Movable], memory: Memory
) -> list[tuple[Movable, NodeId]]:
    """The instances that should move, each with its new host. `step`: what one instance adds to the
    level of its host."""
    current = dict(levels)
    free = dict(memory.free)
    needs = memory.needs
    held: dict[NodeId, list[Movable]] = {node: [] for node in levels}
    for instance in movable:
        if instance.node in held:
            held[instance.node].append(instance)

    def best() -> tuple[NodeId, NodeId, Movable] | None:
        """The next move: from the highest to the lowest level, if an instance may go there."""
        lowest = sorted(current, key=current.__getitem__)
        for node, to in itertools.product(reversed(lowest), lowest):
            if current[node] - current[to] > step + GAIN_MIN:
                for instance in held[node]:
                    need = needs.get(instance.name, 0)
                    has_room = not need or free.get(to, math.inf) >= need
                    if has_room and to in (instance.node, *instance.hosts):
                        return node, to, instance
        return None

    while move := best():
        node, to, instance = move
        held[node].remove(instance)
        held[to].append(instance)
        need = needs.get(instance.name, 0)
        current[node] -= step
        current[to] += step
        free[node] = free.get(node, math.inf) + need
        free[to] = free.get(to, math.inf) - need
    return [(instance, node) for node in held for instance in held[node] if instance.node != node]


MEAN_S: Final = 3600.0

FIRST_S: Final = 20.0
"""The first load counts as if it had lasted so long, because the next one may be a peak."""


class _Mean(msgspec.Struct, frozen=True):
    load: HostLoad
    since: float
    at: float
    instances: int


class LoadForecast:
    """The mean load of each host."""

    def __init__(self) -> None:
        self._means: dict[NodeId, _Mean] = {}

    def add(
        self, loads: Mapping[NodeId, HostLoad], counts: Mapping[NodeId, int], *, now: float
    ) -> None:
        """Add the newest loads. `counts`: how many each host has."""
        self._means = {node: self._next(node, loads[node], counts[node], now) for node in loads}

    def of(self, node: NodeId, newest: HostLoad) -> HostLoad:
        """The expected load of a host. `newest`: returned if the host is new."""
        mean = self._means.get(node)
        return newest if mean is None else mean.load

    def _next(self, node: NodeId, load: HostLoad, instances: int, now: float) -> _Mean:
        mean = self._means.get(node)
        if mean is None or mean.instances != instances:
            return _Mean(load, now - FIRST_S, now, instances)
        weight = (now - mean.at) / min(MEAN_S, now - mean.since)
        return _Mean(mixed(mean.load, load, weight), mean.since, now, instances)


def mixed(before: HostLoad, new: HostLoad, weight: float) -> HostLoad:
    """An average of two loads. `weight`: of the new one."""
    cpu = _between(before.cpu, new.cpu, weight)
    memory = _between(before.memory, new.memory, weight)
    return HostLoad(cpu, memory, new.nearness)


def _between(before: float | None, new: float | None, weight: float) -> float | None:
    return new if before is None or new is None else before + weight * (new - before)
