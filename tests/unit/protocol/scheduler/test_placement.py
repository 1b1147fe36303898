"""Which host gets an instance, also of a systemd unit that runs on some hosts already."""

from __future__ import annotations

import collections

import pytest

from muster_protocol.programs.exchange import Fit, HostFacts, HostLoad, WorkerRenewal
from muster_protocol.programs.records import (
    ALLOCATIONS,
    AgentCode,
    Allocation,
    Program,
    StoredRecord,
    Task,
    WorkerSession,
)
from muster_protocol.scheduler.director import Director
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.placement import CandidateHost, Strategy, evaluate
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.scheduler.worker_sessions import ReportedWorker
from muster_protocol.types import NodeId

UNIT = "db.service"
NODES = {NodeId(str(number) * 32): f"n{number}" for number in (1, 2, 3)}


def leader(
    program: Program, *fits: Fit | None, now: float, allocation: Allocation | None = None
) -> tuple[Director, StoredPrograms]:
    """A leader with the program "db". `fits`: what each host says; None if it has not checked."""
    director, sessions = Director(now=0.0), {}
    for (node, name), fit in zip(NODES.items(), fits, strict=True):
        sessions[f"{name:0>32}"] = StoredRecord(1, WorkerSession(node=node))
        reported = () if fit is None else (fit,)
        renew = WorkerRenewal(
            1, f"{name:0>32}", False, HostFacts(boot="b"), HostLoad(), fits=reported
        )
        director.worker_sessions.receive(node, renew, now)
    allocations = {("db", "0"): StoredRecord(3, allocation)} if allocation is not None else {}
    return director, StoredPrograms(
        programs={"db": StoredRecord(2, program)}, sessions=sessions, allocations=allocations
    )


def decided(
    program: Program, *fits: Fit | None, now: float = 20.0, allocation: Allocation | None = None
) -> tuple[list[str], str]:
    """The hosts to which a leader gives the program "db", and why it waits."""
    director, stored = leader(program, *fits, now=now, allocation=allocation)
    director.decide(stored, NODES, now=now, wall=now)
    steps = director.decide(stored, NODES, now=now + 5.0, wall=now)
    given = [step.signals[0].data["node"] for step in steps if ALLOCATIONS in step.operation.key]
    return given, str(director.outcome.notes.get(("db", "0"), ""))


def fit(why_not: str = "", *, runs: bool = False) -> Fit:
    return Fit("db", 1, why_not, runs)


def a_unit(**fields: object) -> Program:
    return Program(task=Task(unit=UNIT), **fields)


@pytest.mark.parametrize("prefer", [(), ("n1",)])
def test_a_unit_stays_where_it_runs(prefer: tuple[str, ...]) -> None:
    given, why = decided(a_unit(prefer=prefer), fit(), fit(runs=True), fit())
    assert (given, why) == (["n2"], "")


def test_a_unit_that_runs_twice_is_given_to_nobody() -> None:
    given, why = decided(a_unit(), fit(runs=True), fit(), fit(runs=True))
    assert given == []
    assert "no host can run it: db.service runs on n1, n3: stop it on all but 1" in why


def test_a_unit_starts_nowhere_while_it_runs_where_it_may_not() -> None:
    """The administrator of its host has to stop it, or to allow it."""
    given, why = decided(a_unit(), fit(), fit("it is not allowed", runs=True), fit())
    assert given == []
    assert "(n1, n3: db.service runs on n2; n2: it is not allowed)" in why
    assert decided(a_unit(on=("n1",)), fit(), fit(runs=True), fit())[0] == []


def test_a_unit_does_not_move_to_an_instance_that_somebody_else_has_started() -> None:
    """That one has other data. Where the cluster ran it last, it is the right one."""
    hosts = fit(), fit(runs=True), fit()
    died = Allocation(node="4" * 32, version=1)
    assert decided(a_unit(prefer=("n2",)), *hosts, allocation=died) == (["n1"], "")
    given, why = decided(a_unit(on=("n2",)), *hosts, allocation=died)
    assert given == []
    assert "n2: db.service runs there without the cluster: stop it" in why
    assert decided(a_unit(), *hosts, allocation=Allocation(node="2" * 32, version=1)) == (
        ["n2"],
        "",
    )


def test_a_unit_that_somebody_else_starts_later_is_reported_once() -> None:
    allocation = Allocation(node="1" * 32, session=f"{'n1':0>32}", version=1)
    hosts = fit(), fit("it is not allowed", runs=True), fit()
    director, stored = leader(a_unit(), *hosts, now=20.0, allocation=allocation)
    assert director.decide(stored, NODES, now=20.0, wall=20.0) == []
    (reported,) = director.outcome.alerts
    assert reported.data == {"name": "db", "slot": "0", "nodes": ["n1", "n2"], "is_unit": True}
    assert director.outcome.notes["db", "0"] == "db.service also runs on n2: stop it there"
    director.decide(stored, NODES, now=21.0, wall=21.0)
    assert director.outcome.alerts == ()


def test_a_unit_waits_until_every_host_has_checked() -> None:
    """The last one may be the one where it runs. Another program waits for a second only."""
    given, why = decided(a_unit(on=("n1",)), fit(), fit(), None)
    assert (given, why) == ([], "the hosts check whether they can run it")
    assert decided(Program(task=Task(command=("db",))), fit(), fit(), None)[0] == ["n1"]


def test_an_agent_waits_until_every_host_has_loaded_it() -> None:
    """That can take seconds, and the last one may be the preferred one."""
    agent = Program(task=Task(agent=AgentCode(module="db")), prefer=("n3",))
    assert decided(agent, fit(), fit(), None)[0] == []


def test_instances_of_a_unit_stay_where_they_run() -> None:
    given, _ = decided(a_unit(replicas=2), fit(), fit(runs=True), fit(runs=True))
    assert sorted(given) == ["n2", "n3"]
    given, _ = decided(a_unit(replicas=2), fit(), fit(runs=True), fit())
    assert sorted(given) == ["n1", "n2"]
    given, _ = decided(a_unit(everywhere=True), fit(), fit(runs=True), fit(runs=True))
    assert sorted(given) == ["n1", "n2", "n3"]


def placed(programs: int, *loads: HostLoad) -> list[int]:
    """How many of these programs each host gets, one after the other."""
    copies = collections.Counter[NodeId]()
    for _ in range(programs):
        hosts = [
            CandidateHost(node, name, load, instances=copies[node])
            for (node, name), load in zip(NODES.items(), loads, strict=True)
        ]
        copies[evaluate(Program(task=Task()), hosts)[0].node] += 1
    return [copies[node] for node in NODES]


def test_programs_that_start_together_are_shared_out() -> None:
    """The loads are seconds old. By them alone, the first host would get all twelve."""
    assert placed(12, HostLoad(0.95), HostLoad(0.85), HostLoad(0.85)) == [4, 4, 4]


def test_a_busy_host_gets_less() -> None:
    assert placed(12, HostLoad(0.9, 0.9), HostLoad(0.9, 0.9), HostLoad(0.1, 0.3)) == [6, 6, 0]


def test_a_load_that_was_not_measured_counts_as_average() -> None:
    assert placed(3, HostLoad(0.9), HostLoad(), HostLoad(0.1)) == [2, 1, 0]


def test_a_far_host_comes_last_among_equals_and_is_used_all_the_same() -> None:
    """Its processor and memory count more than its allocation."""
    near, far = HostLoad(0.5, 0.5, nearness=1.0), HostLoad(0.5, 0.5, nearness=0.1)
    assert placed(1, far, near, near) == [0, 1, 0]
    assert placed(3, far, near, near) == [1, 1, 1]
    assert placed(1, HostLoad(0.9, 0.9, nearness=0.1), near, near) == [1, 0, 0]


def test_the_reasons_against_a_host_and_the_order_of_the_others() -> None:
    program = Program(
        task=Task(), on=("n1", "n2", "n3", "n4"), labels={"disk": "ssd"}, prefer=("n3",)
    )
    ssd = {"disk": "ssd"}
    hosts = [
        CandidateHost(NodeId("1"), "n1", HostLoad(0.9), ssd),
        CandidateHost(NodeId("2"), "n2", HostLoad(0.5), ssd),
        CandidateHost(NodeId("3"), "n3", HostLoad(0.1), ssd),
        CandidateHost(NodeId("4"), "n4", HostLoad(), {"disk": "hdd"}),
        CandidateHost(NodeId("5"), "n5", HostLoad(), ssd),
        CandidateHost(NodeId("6"), "n1", HostLoad(), ssd, is_drained=True),
        CandidateHost(NodeId("7"), "n1", HostLoad(), ssd, siblings=1),
        CandidateHost(NodeId("8"), "n1", HostLoad(), ssd, fit="no such user"),
    ]
    choices = evaluate(program, hosts, avoid="1")
    assert [choice.node for choice in choices if not choice.why_not] == ["3", "2", "1"]
    assert {choice.node: choice.why_not for choice in choices if choice.why_not} == {
        "4": "the host lacks the label disk=ssd",
        "5": "it may run on n1, n2, n3, n4 only",
        "6": "the host is drained",
        "7": "an instance runs there already",
        "8": "no such user",
    }


@pytest.mark.parametrize(
    ("strategy", "expected"),
    [
        ("weighted", "n3"),  # n2 is busy
        ("least_connections", "n2"),
        ("round_robin", "n1"),  # n2 and n3 got instances later
    ],
)
def test_the_strategy_chooses_the_host(strategy: Strategy, expected: str) -> None:
    loads = dict(
        zip(NODES, (HostLoad(0.5, 0.5), HostLoad(0.0, 0.0), HostLoad(1.0, 0.5)), strict=True)
    )
    workers = {
        n: ReportedWorker(n, WorkerRenewal(1, n, False, HostFacts(boot="b"), loads[n]))
        for n in NODES
    }
    n1, n2, n3 = NODES
    hosts = Hosts(
        workers=workers,
        counts={n1: 3, n2: 1, n3: 2},
        allocations=(),
        drains={},
        names=NODES,
        strategy=strategy,
        turns={n1: 1, n2: 2, n3: 3},
    )
    scores = hosts.evaluate("db", Program(task=Task(command=("x",))))
    assert max(scores, key=lambda choice: choice.score).name == expected


def test_hosts_take_turns_until_all_programs_have_one() -> None:
    workers = {
        n: ReportedWorker(n, WorkerRenewal(1, n, False, HostFacts(boot="b"), HostLoad()))
        for n in NODES
    }
    n1, _, n3 = NODES
    hosts = Hosts(
        workers=workers,
        counts={n3: 9},
        allocations=(),
        drains={},
        names=NODES,
        strategy="round_robin",
        turns={n3: 1, n1: 2},
    )
    turns = []
    for number in range(6):
        best = max(hosts.evaluate("db", Program(task=Task())), key=lambda choice: choice.score)
        hosts.add(f"p{number}", best.node)
        turns.append(best.name)
    assert turns == ["n2", "n3", "n1"] * 2
