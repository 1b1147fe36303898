"""When the leader evens out the load of hosts, and which instances it may move."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from muster_protocol.programs.exchange import HostFacts, HostLoad, WorkerRenewal
from muster_protocol.programs.records import (
    AgentCode,
    Allocation,
    Drain,
    InstanceEnd,
    Program,
    StoredRecord,
    Task,
)
from muster_protocol.scheduler.capacity import Memory
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.rebalancing import (
    COOLDOWN_S,
    PLAN_GAP_S,
    PLAN_INTERVAL_S,
    Rebalancing,
)
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.scheduler.worker_sessions import ReportedWorker
from muster_protocol.types import NodeId

N1, N2, N3 = (NodeId(digit * 32) for digit in "123")
NAMES = {N1: "n1", N2: "n2", N3: "n3"}
AGENT = Program(task=Task(agent=AgentCode(module="m")))
SERVICE = Program(task=Task(command=("x",)))
IDLE = HostLoad(cpu=0.9, memory=0.5)
WALL = 1e6


class Site:
    """Programs on n1, and hosts whose loads are set."""

    def __init__(self, program: Program = AGENT, *, count: int = 6, **allocation: Any) -> None:
        self.loads = {N1: IDLE, N2: IDLE}
        self.drains: dict[str, StoredRecord[Drain]] = {}
        self.memory = Memory()
        self.now = 0.0
        self.rebalancing = Rebalancing(now=0.0)
        held = Allocation(**{"session": "s", "node": N1, "version": 1, **allocation})
        self.stored = StoredPrograms(
            programs={f"a{n}": StoredRecord(1, program) for n in range(count)},
            allocations={(f"a{n}", "0"): StoredRecord(2, held) for n in range(count)},
        )

    def hosts(self) -> Hosts:
        workers = {
            node: ReportedWorker(node, WorkerRenewal(1, node, False, HostFacts(boot="b"), load))
            for node, load in self.loads.items()
        }
        allocations = [(name, entry.record) for (name, _), entry in self.stored.allocations.items()]
        copies = {N1: len(allocations)}
        return Hosts(
            workers=workers,
            counts=copies,
            allocations=allocations,
            drains=self.drains,
            names=NAMES,
            memory=lambda: self.memory,
        )

    def moves(self) -> list[str]:
        """The whys of the moves that are worth it now."""
        self.rebalancing.add_loads(self.hosts(), now=self.now)
        return [m.why for m in self.rebalancing.plan(self.stored, self.hosts(), wall=WALL)]

    def due(self, for_s: float) -> list[float]:
        """Let time pass. Returns when the leader began moves."""
        began = []
        for _ in range(int(for_s)):
            self.now += 1.0
            self.rebalancing.add_loads(self.hosts(), now=self.now)
            is_due = self.rebalancing.is_due(now=self.now)
            if is_due and self.rebalancing.begin(
                self.stored, self.hosts(), now=self.now, wall=WALL
            ):
                began.append(self.now)
        return began


def test_agents_share_an_idle_host_and_programs_only_if_they_may() -> None:
    assert Site().moves() == ["n1 has 6 programs, n2 has 0"] * 3
    assert Site(SERVICE).moves() == []
    may = Program(task=Task(command=("x",)), balance=True)
    assert len(Site(may).moves()) == 3


def test_no_host_is_full_after_a_plan() -> None:
    site = Site()
    site.memory = Memory({N1: -50, N2: 250}, {f"a{n}": 100 for n in range(6)})
    assert len(site.moves()) == 2


@pytest.mark.parametrize(
    "program",
    [
        Program(task=AGENT.task, on=("n1",)),
        Program(task=AGENT.task, prefer=("n1",)),
        Program(task=AGENT.task, labels={"disk": "ssd"}),
        Program(task=Task(agent=AgentCode(module="m", keyed=True))),
        Program(task=Task(command=("x",), once=True), balance=True),
        Program(task=Task(command=("x",)), balance=True, replicas=2),
    ],
)
def test_what_belongs_to_its_host_stays(program: Program) -> None:
    assert Site(program).moves() == []


def test_an_instance_cools_down_after_it_has_moved_or_failed() -> None:
    """It rests longer if no operator asks for a plan."""

    def site(age_s: float) -> Site:
        return Site(ended=InstanceEnd(node=N2, epoch=1, wall=WALL - age_s))

    assert site(PLAN_GAP_S - 1).moves() == []
    assert site(PLAN_GAP_S).moves()
    assert site(COOLDOWN_S - 1).due(PLAN_INTERVAL_S) == []
    assert site(COOLDOWN_S).due(PLAN_INTERVAL_S)


def test_nothing_moves_without_a_host_that_takes_instances() -> None:
    site = Site()
    site.drains = {N2: StoredRecord(1, Drain())}
    assert site.moves() == []
    site.loads = {}
    assert site.moves() == []


def test_a_busy_host_gets_rid_of_agents_if_it_stays_busy() -> None:
    site = Site(count=2)
    site.loads = {N1: HostLoad(cpu=1.0, memory=0.5), N2: HostLoad(cpu=0.0, memory=0.5)}
    assert site.moves() == [], "n2 has no agents, but more work"
    site.loads = {N1: HostLoad(cpu=0.0, memory=0.5), N2: HostLoad(cpu=1.0, memory=0.5)}
    site.now = 5.0
    assert site.moves() == [], "this may be a peak"
    site.now = 60.0
    assert site.moves() == ["n1 is busier than n2"]


def test_the_leader_plans_soon_after_a_host_is_free_and_else_seldom() -> None:
    site = Site()
    site.drains = {N2: StoredRecord(1, Drain())}
    assert site.due(PLAN_GAP_S + 10) == []
    site.drains = {}
    joined = site.now
    (began,) = site.due(PLAN_INTERVAL_S)
    assert began <= joined + PLAN_GAP_S


def test_a_move_that_did_not_happen_is_not_tried_again_soon() -> None:
    """The new host could not run it."""
    site = Site()
    assert len(site.due(4 * PLAN_INTERVAL_S)) == 2, "there are six agents, and three move at a time"


def test_a_move_is_planned_again_if_the_host_has_died_since() -> None:
    site = Site(count=2)
    assert len(site.due(PLAN_INTERVAL_S)) == 1
    there, here = (
        Allocation(session="s", node=N2, version=1),
        Allocation(session="s", node=N1, version=1),
    )
    homes = site.stored.allocations
    site.stored = replace(site.stored, allocations=dict.fromkeys(homes, StoredRecord(3, there)))
    assert site.due(PLAN_INTERVAL_S) == [], "they share a host again, and n1 is empty"
    site.stored = replace(site.stored, allocations=dict.fromkeys(homes, StoredRecord(4, here)))
    assert len(site.due(PLAN_INTERVAL_S)) == 1


def test_the_leader_plans_at_once_when_a_host_is_overloaded() -> None:
    site = Site(count=2)
    site.loads = {N1: HostLoad(cpu=0.5, memory=0.5), N2: HostLoad(cpu=0.3, memory=0.5)}
    assert site.due(PLAN_INTERVAL_S + 100) == []
    site.loads[N1] = HostLoad(cpu=0.0, memory=0.5)
    overloaded = site.now
    assert site.due(100.0)[0] < overloaded + 60.0
