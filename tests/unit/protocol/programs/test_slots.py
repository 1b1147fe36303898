"""The counts of a group's members, and what each slot runs."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.programs import declare
from muster_protocol.programs.exchange import (
    InstanceState,
    MemberPhase,
    MemberRun,
    MemberState,
    Phase,
)
from muster_protocol.programs.member_jobs import started_names
from muster_protocol.programs.members import digests_of
from muster_protocol.programs.records import (
    Allocation,
    Container,
    MemberSchedule,
    Program,
    Route,
    StoredRecord,
    Task,
)
from muster_protocol.programs.slots import in_slot
from muster_protocol.scheduler.backends import route_views
from muster_protocol.scheduler.names import named_programs
from muster_protocol.scheduler.overview import InstanceView
from muster_protocol.scheduler.stored import StoredPrograms


def member(name: str, replicas: int = 0, **fields: object) -> Task:
    container = Container(image="example.org/shop:1")
    return replace(Task(name=name, replicas=replicas, container=container), **fields)


MIGRATE = member("migrate", is_migration=True)
NIGHTLY = member("nightly", schedule=MemberSchedule(cron="@daily"))


def group(*members: Task, replicas: int = 1, **fields: object) -> Program:
    task = replace(Task(members=members, has_network=True), **fields)
    routes = (Route(name="shop.test", port=80, member="web"),)
    program = Program(task=task, replicas=replicas, routes=routes)
    return declare.completed(program, name="shop", files=(), size=0)


def slots(program: Program) -> list[str]:
    views = (in_slot(program, str(slot)) for slot in range(program.replicas))
    return [" ".join(started_names(each.task)) for each in views]


def test_the_largest_count_is_the_groups_and_the_default_is_one() -> None:
    program = group(MIGRATE, member("web", 3), member("mail", 2), member("beat"), NIGHTLY)
    assert slots(program) == ["migrate web mail beat", "web mail", "web"]
    assert declare.completed(program, name="shop", files=(), size=0) == program


def test_the_count_of_a_group_is_the_default_of_its_members() -> None:
    program = group(
        MIGRATE, member("assets", once=True), member("web"), member("beat", 1), replicas=2
    )
    assert slots(program) == ["migrate assets web beat", "assets web"]


def test_counts_of_one_are_stored_as_earlier_releases_know_them() -> None:
    assert group(replace(MIGRATE, replicas=1), member("web", 1)) == group(MIGRATE, member("web"))


@pytest.mark.parametrize("slot", ["0", "1"])
def test_scaling_changes_no_digest_but_that_of_a_member_that_comes_or_goes(slot: str) -> None:
    before = digests_of(in_slot(group(MIGRATE, member("web", 2), member("mail", 1)), slot))
    after = digests_of(in_slot(group(MIGRATE, member("web", 3), member("mail", 2)), slot))
    changed = [name for name in before.members if before.members[name] != after.members[name]]
    assert (before.group, changed) == (after.group, ["mail"] * (slot == "1"))


@pytest.mark.parametrize(
    ("members", "fields", "reason"),
    [
        ((), {"data": "/srv/shop"}, "cannot share a volume: keep uploads in shared storage"),
        ((), {"address": "192.0.2.9/24"}, "give `replicas` a `route` instead"),
        ((), {"may_overlap": True}, 'leave out when-alone = "keep"'),
        ((replace(MIGRATE, replicas=2),), {}, "member 1: with `migration`, it runs once"),
        ((replace(NIGHTLY, replicas=3),), {}, "member 1: with `cron`, it runs once"),
        ((member("db"),), {}, "web reaches only .* db, which has fewer replicas"),
        ((member("db", 2, restarts_alone=True),), {}, "db, which has fewer replicas"),
        ((Task(command=("migrate",), is_migration=True),), {}, "member 1: .* give it a `name`"),
    ],
)
def test_a_group_that_cannot_work_is_refused(
    members: tuple[Task, ...], fields: dict[str, object], reason: str
) -> None:
    with pytest.raises(UsageError, match=reason):
        group(*members, member("web", 3), **fields)


@pytest.mark.parametrize("is_reported", [True, False])
def test_clients_find_only_the_slots_with_the_routed_member(is_reported: bool) -> None:
    program = group(member("web", 1), member("mail", 2))
    instances = []
    for slot in "01":
        started = started_names(in_slot(program, slot).task)
        members = tuple(MemberState(name, MemberPhase.RUNNING, serves=True) for name in started)
        runs = () if "web" in started else (MemberRun("web"),)
        state = InstanceState("shop", slot, 5, Phase.RUNNING, 9.0, members=members, runs=runs)
        allocation = Allocation(session="s", node=f"n{slot}", ports=("80:80",))
        instances.append(InstanceView("shop", slot, 5, allocation, state if is_reported else None))
    stored = StoredPrograms(programs={"shop": StoredRecord(1, program)})
    (route,) = route_views(stored, instances, ["s"], {})
    named = named_programs({"shop": program}, instances, ["s"], ())
    assert route.nodes == named["shop"].nodes == ("n0",)
