"""A month of ordinary operation: who hears that programs would lack capacity?"""

from __future__ import annotations

import math
import random
from collections.abc import Mapping
from types import SimpleNamespace

import pytest

from muster.health.monitor.capacity import CapacityProblems
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.programs.exchange import (
    HostFacts,
    HostLoad,
    InstanceState,
    Phase,
    WorkerRenewal,
)
from muster_protocol.programs.records import Allocation, Program, StoredRecord, Task
from muster_protocol.scheduler.capacity import MemoryHistory
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.overview import HostView, Overview
from muster_protocol.scheduler.worker_sessions import ReportedWorker
from muster_protocol.types import NodeId
from testkit.fake_node import FakeNode

NODES = [NodeId(digit * 32) for digit in "123"]
NAMES = dict(zip(NODES, ("n1", "n2", "n3"), strict=True))
GIB = 2.0**30
STEP_S = 900.0
HOUR_S = 3_600.0
DAY_S = 86_400.0
NEEDS = {"db": 2.0, "shop": 1.0, "mail": 0.8, "wiki": 0.5, "chat": 0.4, "git": 0.6, "backup": 0.8}
"""GiB in the usual hours. `backup` is a nightly job."""


def used(name: str, at: float, rng: random.Random) -> float:
    """The memory of a program, which follows the day. The shop has a report each Sunday."""
    hour = at % DAY_S / HOUR_S
    day = int(at // DAY_S)
    if name == "backup":
        return NEEDS[name] if 2 <= hour < 3 else 0.0
    wave = 1 + 0.1 * math.sin(hour / 24 * math.tau) + 0.03 * rng.random()
    return NEEDS[name] * wave * (1.5 if name == "shop" and day % 7 == 6 and hour < 1 else 1)


class Month:
    """Three hosts, and the programs of a small company. Each host reboots once a week, and has a
    backup of its own each night. The shop is deployed twice a week."""

    def __init__(self, host_gib: float) -> None:
        self.now = 0.0
        self._host_gib = host_gib
        self._rng = random.Random(1)
        self._history = MemoryHistory()
        self._states = dict.fromkeys(NODES, MemberState.ALIVE)
        clock = SimpleNamespace(now=lambda: self.now, wall=lambda: self.now)
        node = FakeNode(
            clock=clock,
            names=lambda: NAMES,
            members=lambda: [SimpleNamespace(state=state) for state in self._states.values()],
        )
        self._problems = CapacityProblems(node)

    def changes(self) -> list[tuple[int, list[str]]]:
        """The day of each change, and the problems from then on."""
        history: list[tuple[int, list[str]]] = [(0, [])]
        while self.now < 30 * DAY_S:
            self.now += STEP_S
            found = sorted(each.key for each in self._problems.read(self._overview()))
            if found != history[-1][1]:
                history.append((int(self.now // DAY_S), found))
        return history[1:]

    def _overview(self) -> Overview:
        """The leader's view."""
        hour = self.now % DAY_S / HOUR_S
        day = int(self.now // DAY_S)
        for number, node in enumerate(NODES):
            is_off = day % 7 == number and 4 <= hour < 4.3
            self._states[node] = MemberState.STOPPED if is_off else MemberState.ALIVE
        alive = [node for node in NODES if self._states[node] is MemberState.ALIVE]
        programs = {
            name: Program(task=Task(once=name == "backup"), version=1 + 2 * day // 7)
            if name in ("shop", "backup")
            else Program(task=Task())
            for name in NEEDS
        }
        allocations = {}
        for epoch, (name, program) in enumerate(programs.items(), 1):
            home = NODES[epoch % 3] if NODES[epoch % 3] in alive else alive[0]
            allocation = Allocation(session=home, node=home, version=program.version)
            allocations[name, "0"] = StoredRecord(epoch, allocation)
        stored = {name: StoredRecord(1, program) for name, program in programs.items()}
        workers = {node: self._worker(node, allocations) for node in alive}
        self._history.read(workers, allocations, now=self.now)
        hosts = Hosts(
            workers=workers,
            counts={},
            allocations=[(name, entry.record) for (name, _), entry in allocations.items()],
            drains={},
            names=NAMES,
            memory=lambda: self._history.now(stored, allocations),
        )
        views = []
        for node in alive:
            held = [
                (n, programs[n]) for (n, _), each in allocations.items() if each.record.node == node
            ]
            views.append(HostView(node, 1, False, "b", shortage=hosts.shortage(node, held)))
        return Overview(is_leader=True, hosts=tuple(views))

    def _worker(
        self, node: NodeId, allocations: Mapping[tuple[str, str], StoredRecord[Allocation]]
    ) -> ReportedWorker:
        """The report of a host. If its memory is full, it swaps."""
        is_backup = 1 <= self.now % DAY_S / HOUR_S < 4
        own = 1.0 + 0.7 * is_backup + 0.1 * self._rng.random()
        held = {
            entry.revision: (name, used(name, self.now, self._rng))
            for (name, _), entry in allocations.items()
            if entry.record.node == node
        }
        total = sum(gib for _, gib in held.values())
        fraction = min(1.0, (self._host_gib - own) / total)
        states = tuple(
            InstanceState(
                name, "0", epoch, Phase.RUNNING, 1.0, memory_bytes=int(gib * fraction * GIB)
            )
            for epoch, (name, gib) in held.items()
        )
        load = HostLoad(memory=1 - (own + total * fraction) / self._host_gib)
        facts = HostFacts("b", memory_bytes=int(self._host_gib * GIB))
        worker = ReportedWorker(node, WorkerRenewal(1, node, False, facts, load))
        worker.update(WorkerRenewal(2, node, False, facts, load, states))
        return worker


@pytest.mark.slow
def test_nobody_hears_of_a_cluster_with_enough_memory() -> None:
    assert Month(host_gib=5.0).changes() == []


@pytest.mark.slow
def test_a_cluster_with_too_little_memory_is_reported_once() -> None:
    changes = Month(host_gib=4.0).changes()
    assert changes[-1][1] == ["fit:n1", "fit:n2", "fit:n3"]
    assert {day for day, _ in changes} == {0}
