"""Migrations and members with a schedule run while their group does."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from muster.worker.instances import ExitStatus
from muster_protocol.programs.exchange import Killed, RunOrder
from muster_protocol.programs.records import MemberSchedule, Task
from unit.daemon.worker.groups.test_group import Host, order

DB = Task(name="db", command=("db",))
DUMP = Task(
    name="dump", command=("dump",), schedule=MemberSchedule(cron="0 3 * * *"), limit_s=100.0
)
MIGRATE = Task(name="migrate", command=("migrate",), once=True, is_migration=True)
APP = Task(name="app", command=("app",))
STACK = DB, DUMP, MIGRATE, APP
RELEASE = DB, DUMP, replace(MIGRATE, command=("migrate", "2")), APP


async def end(host, name, code=0):
    host.running[name].status = ExitStatus(code)
    host.running[name].end.set()
    await trio.sleep(1)


async def update(host, members=STACK, version=1, **runs):
    host.group.update(replace(order(members, version), runs=runs))
    await trio.sleep(1)


@pytest.fixture
async def host(nursery):
    made = Host(STACK)
    nursery.start_soon(made.run)
    await trio.sleep(1)
    made.running["db"].works()
    await trio.sleep(1)
    await end(made, "migrate")
    made.running["app"].works()
    assert made.group.is_up.is_set()
    assert "dump" not in made.running
    made.events.clear()
    return made


async def test_a_new_migration_stops_only_the_members_after_it(host, autojump_clock):
    await update(host, RELEASE, 2)
    assert host.events == ["stop app", "app has ended", "start migrate"]
    await end(host, "migrate")
    assert host.events[3:] == ["migrate has ended", "start app"]


@pytest.mark.parametrize(
    "members", [STACK, (replace(DB, command=("db", "2")), *RELEASE[1:]), (DB,)]
)
async def test_no_member_is_replaced_while_a_migration_runs(host, members, autojump_clock):
    await update(host, RELEASE, 2)
    await update(host, members, 3)
    await trio.sleep(600)
    assert host.events == ["stop app", "app has ended", "start migrate"]
    assert any(each.is_migration for each in host.described[-1].members)
    await end(host, "migrate")
    assert host.events[3] == "migrate has ended"
    assert len(host.events) > 4 or members == (DB,)


@pytest.mark.slow
@pytest.mark.parametrize("is_stopped", [False, True])
async def test_a_hung_migration_ends_with_its_group_or_after_an_hour(
    host, is_stopped, autojump_clock
):
    await update(host, RELEASE, 2)
    await update(host, STACK, 3)
    if is_stopped:
        host.group.ask_to_stop()
    await trio.sleep(1 if is_stopped else 3_600)
    assert host.events[3:5] == ["stop migrate", "migrate has ended"]


async def test_a_failed_migration_leaves_the_database_running_until_the_next_version(
    host, autojump_clock
):
    await update(host, RELEASE, 2)
    await end(host, "migrate", 1)
    await update(host, RELEASE, 2, dump=RunOrder(5))
    assert [each.phase for each in host.described[-1].members] == ["running", "failed", "waiting"]
    await update(host, RELEASE, 3)
    await end(host, "migrate")
    assert host.events[-1] == "start app"
    assert "stop db" not in host.events


async def test_a_run_starts_once_and_does_not_fail_its_group(host, autojump_clock):
    await update(host, dump=RunOrder(5))
    await end(host, "dump", 3)
    await update(host)
    await update(host, dump=RunOrder(5))
    assert host.events == ["start dump", "dump has ended"]
    assert (host.described[-1].runs[0].code, host.group.problem, host.ended) == (3, "", None)


async def test_a_run_fails_at_its_time_limit(host, autojump_clock):
    await update(host, dump=RunOrder(5))
    host.running["dump"].ignores_stop = True
    await trio.sleep(110)
    (run,) = host.described[-1].runs
    assert host.events == ["start dump", "stop dump", "kill dump", "dump has ended"]
    assert (run.cause.code, run.was_interrupted) == ("time-limit", False)


@pytest.mark.parametrize("has_started", [False, True])
async def test_a_stopped_run_reports_its_end(host, has_started, autojump_clock):
    if has_started:
        await update(host, dump=RunOrder(5))
    await update(host, dump=RunOrder(5, is_stopping=True))
    assert host.described[-1].runs[0].was_interrupted
    assert ("start dump" in host.events) is has_started


async def test_a_group_is_not_dead_before_its_run(host, autojump_clock):
    await update(host, dump=RunOrder(5))
    host.running["dump"].ignores_stop = host.running["dump"].hangs = True
    host.group.kill()
    await trio.sleep(1)
    assert "kill dump" in host.events
    assert Killed(7) not in host.reported
    await end(host, "dump", -9)
    assert host.ended is not None


async def test_a_member_that_loses_its_schedule_starts_after_its_last_run(host, autojump_clock):
    await update(host, dump=RunOrder(5))
    await update(host, (DB, replace(DUMP, schedule=None), MIGRATE, APP), 2)
    assert host.events == ["start dump", "stop dump", "dump has ended", "start dump"]
