"""The names of programs: `names.txt` has the answers, and reads like a manual."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from muster_protocol.base.wire.membership import MemberState, NodeMeta
from muster_protocol.membership.member import MemberView
from muster_protocol.programs.exchange import InstanceState, Phase
from muster_protocol.programs.records import Allocation, Program, StoredRecord, Task
from muster_protocol.scheduler.director import Director
from muster_protocol.scheduler.names import Answer, answer, label, named_programs, targets_of
from muster_protocol.scheduler.overview import InstanceView, NamedProgram, OverviewRequest
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.types import Address, NodeId

N1, N2, N3 = (NodeId(f"{number}" * 32) for number in (1, 2, 3))


def member(name: str, node: NodeId, host: str, state: MemberState) -> MemberView:
    return MemberView(node, name, Address(host, 7411), 0, state, 0.0, None, NodeMeta(), ())


def members(*gone: str) -> list[MemberView]:
    hosts = (("n1", N1, "10.0.0.1"), ("n2", N2, "10.0.0.2"), ("n3", N3, "fd00::3"))
    return [
        member(name, node, host, MemberState.FAILED if name in gone else MemberState.ALIVE)
        for name, node, host in hosts
    ]


PROGRAMS = {
    "web": NamedProgram("web", nodes=(N1,)),
    "shop": NamedProgram("shop", nodes=(N1, N2, N3), ports={"http": 8000}),
    "db": NamedProgram("db", nodes=(N2,), address="10.0.0.100", ports={"pg": 5432}),
    "six": NamedProgram("six", nodes=(N1,), address="fd00::100"),
    "beacon": NamedProgram("beacon", nodes=(N2, N3), ports={"http": 80}, may_overlap=True),
    "idle": NamedProgram("idle"),
    "Big_App": NamedProgram("big-app", nodes=(N1,)),
    "a.b": NamedProgram(nodes=(N1,)),
    "a_b": NamedProgram(nodes=(N1,)),
}


def cases() -> Iterator[tuple[str, str, str, str]]:
    """Each line of `names.txt`, after the heading under which it stands."""
    _, *parts = Path(__file__).with_name("names.txt").read_text().split("\n== ")
    for part in parts:
        heading, *lines = part.splitlines()
        yield from ((heading, *line.split(maxsplit=2)) for line in lines if line)  # type: ignore[misc]


def shown(answered: Answer, asked: str) -> str:
    """The records of this kind, as `names.txt` has them."""
    found, addresses = [], dict(answered.extra)
    for kind, value in answered.records:
        if kind == "SRV" == asked:
            priority, weight, port, target = value.split()
            assert (priority, weight) == ("0", "1")
            host = target.removesuffix(".muster.internal.")
            found.append(f"{host}:{port}={addresses[host]}")
        elif asked == kind:
            found.append(value)
    return " ".join(found) or "nothing"


@pytest.mark.parametrize(("when", "asked", "kind", "expected"), [*cases()])
def test_a_question_gets_the_answer_of_the_manual(
    when: str, asked: str, kind: str, expected: str
) -> None:
    is_alone = when == "without a leader"
    programs = {name: each for name, each in PROGRAMS.items() if each.may_overlap or not is_alone}
    there = members("n2") if "n2 is gone" in when else members()
    found = answer(asked.split("."), programs, there, is_cut_off=is_alone)
    unknown = "SERVFAIL" if is_alone else "NXDOMAIN"
    actual = shown(found, kind) if found is not None else unknown
    assert actual == expected


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("web", "web"),
        ("Web", "web"),
        ("shop_v2.1", "shop-v2-1"),
        ("nightly@db", "nightly-db"),
        ("a_.-b", "a-b"),
        ("xn--x", "xn-x"),
        ("web-", "web"),
        ("a" * 63, "a" * 63),
    ],
)
def test_a_program_gets_a_host_name(name: str, expected: str) -> None:
    assert label(name) == expected


def test_a_shared_name_belongs_to_the_program_that_is_called_so_or_to_nobody() -> None:
    programs = dict.fromkeys(["a_b", "a-b", "A.b", "c.d", "c_d", "e.f"], Program(task=Task()))
    found = named_programs(programs, ())
    owners = {each.host_name: name for name, each in found.items() if each.host_name}
    assert owners == {"a-b": "a-b", "e-f": "e.f"}


# --- the leader's answer --------------------------------------------------------------------------


def instance(name: str, node: NodeId, phase: Phase | None, *, epoch: int = 7) -> InstanceView:
    state = InstanceState(name, "0", epoch, phase, 5.0) if phase is not None else None
    return InstanceView(name, "0", epoch, Allocation(session=f"of {node}", node=node), state)


@pytest.mark.parametrize(
    ("phase", "unheard", "is_found"),
    [
        (Phase.RUNNING, (), True),
        (Phase.STARTING, (), False),
        (Phase.STOPPING, (), False),
        (None, (), False),
        (None, (f"of {N1}",), True),
    ],
)
def test_clients_find_instances_that_work(
    phase: Phase | None, unheard: tuple[str, ...], is_found: bool
) -> None:
    """A new leader has not heard of all hosts yet. Their instances count."""
    found = named_programs({"web": Program(task=Task())}, [instance("web", N1, phase)], unheard)
    assert found["web"].nodes == ((N1,) if is_found else ())


def test_an_instance_that_nobody_holds_is_not_found() -> None:
    found = named_programs({"web": Program(task=Task())}, [instance("web", N1, None, epoch=0)])
    assert found["web"].nodes == ()


def test_clients_get_the_moving_address_without_its_network() -> None:
    program = Program(task=Task(address="10.0.0.100/24"))
    assert named_programs({"db": program}, ())["db"].address == "10.0.0.100"


def test_a_job_has_no_name_and_takes_none() -> None:
    jobs = {name: Program(task=Task(command=("x",), once=True)) for name in ("shop", "dump")}
    found = named_programs({**jobs, "Shop": Program(task=Task(command=("serve",)))}, ())
    assert {name: program.host_name for name, program in found.items()} == {"Shop": "shop"}


def test_an_agent_with_keys_is_on_each_host_once() -> None:
    shares = [instance("cart", node, Phase.RUNNING) for node in (N1, N2, N1, N2)]
    assert named_programs({"cart": Program(task=Task())}, shares)["cart"].nodes == (N1, N2)


def test_the_leader_sends_only_names_if_somebody_asks_for_them() -> None:
    stored = StoredPrograms(programs={"web": StoredRecord(3, Program(task=Task()))})
    found = Director(now=0.0).overview(OverviewRequest(names=True), stored, {}, now=1.0)
    assert (found.names, found.programs) == ({"web": NamedProgram("web")}, {})


def test_prometheus_gets_each_port_of_each_instance() -> None:
    found = targets_of(PROGRAMS, members())
    assert [(each["targets"], *each["labels"].values()) for each in found] == [  # type: ignore[union-attr]
        (["10.0.0.1:8000"], "shop", "http", "n1"),
        (["10.0.0.2:8000"], "shop", "http", "n2"),
        (["[fd00::3]:8000"], "shop", "http", "n3"),
        (["10.0.0.100:5432"], "db", "pg", "n2"),
        (["10.0.0.2:80"], "beacon", "http", "n2"),
        (["[fd00::3]:80"], "beacon", "http", "n3"),
    ]
