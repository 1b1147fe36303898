"""Members of a group start in order, stop in the other, and end together."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from muster.base.world import TrioClock
from muster.worker.groups.group import Group
from muster.worker.groups.member import Member, Shared
from muster.worker.instances import ExitStatus
from muster_protocol.programs.exchange import Described, HealthChecked, Killed, RunInstance
from muster_protocol.programs.members import digests_of
from muster_protocol.programs.reasons import Code, code_of
from muster_protocol.programs.records import Allocation, Health, InstanceEnd, Program, Task
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.instances import FAILURES_MAX, FAILURES_PER_HOST, freed

NAS = "mnt-nas.mount"
DB = "redis"
WEB = "nginx"
MEMBERS: Final = (
    Task(unit=NAS, stop_within_s=90.0),
    Task(unit=f"{DB}.service", stop_within_s=60.0),
    Task(command=("/usr/sbin/nginx", "-g", "daemon off;")),
)


class Running:
    """One member that runs. It notes what happens to it."""

    source = None

    def __init__(self, name: str, events: list[str], member: Member) -> None:
        self.name = name
        self.events = events
        self.member = member
        self.is_up = trio.Event()
        self.end = trio.Event()
        self.status = ExitStatus(0)
        self.ignores_stop = self.hangs = False

    def ask_to_stop(self) -> None:
        self.events.append(f"stop {self.name}")
        if not self.ignores_stop:
            self.end.set()

    def kill(self) -> None:
        self.events.append(f"kill {self.name}")
        if not self.hangs:
            self.end.set()

    async def wait(self) -> ExitStatus:
        await self.end.wait()
        self.events.append(f"{self.name} has ended")
        return self.status

    def works(self, why: str = "", may_go_on: bool = True) -> None:
        self.member.report(HealthChecked(7, why, may_go_on))


def order(members: tuple[Task, ...], version: int = 1) -> RunInstance:
    task = Task(members=members)
    return RunInstance("shop", "0", 7, version, task, digests=digests_of(Program(task=task)))


class Host:
    """Runs a group."""

    def __init__(self, members: tuple[Task, ...] = MEMBERS) -> None:
        self.events: list[str] = []
        self.notes: list[str] = []
        self.reported: list[HealthChecked | Killed] = []
        self.running: dict[str, Running] = {}
        self.described: list[Described] = []
        self.ended: ExitStatus | None = None
        self.group = Group(
            order(members),
            Shared(),
            run_member=self._live,
            report=self.reported.append,
            describe=self.described.append,
            note=self.notes.append,
            clock=TrioClock(),
        )

    async def _live(self, member: Member) -> ExitStatus:
        self.events.append(f"start {member.name}")
        running = self.running[member.name] = Running(member.name, self.events, member)
        member.started(running)
        return await running.wait()

    async def run(self) -> None:
        self.ended = await self.group.wait()

    async def all_up(self) -> None:
        for name in (NAS, DB, WEB):
            await trio.testing.wait_all_tasks_blocked()
            self.running[name].works()
        await self.group.is_up.wait()
        self.events.clear()
        self.reported.clear()


async def test_each_starts_once_the_one_before_is_up() -> None:
    host = Host()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        await trio.testing.wait_all_tasks_blocked()
        assert host.events == [f"start {NAS}"]
        host.running[NAS].works()
        await trio.testing.wait_all_tasks_blocked()
        assert host.events == [f"start {NAS}", f"start {DB}"]
        host.running[DB].works("port 6379: Connection refused")
        await trio.testing.wait_all_tasks_blocked()
        assert len(host.events) == 2
        assert host.reported == [
            HealthChecked(7, f"{DB}: port 6379: Connection refused", may_go_on=True)
        ]
        host.running[DB].works()
        await trio.testing.wait_all_tasks_blocked()
        assert host.events[2:] == [f"start {WEB}"]
        assert len(host.reported) == 1, "it is not up yet"
        assert not host.group.is_up.is_set()
        host.running[WEB].works()
        await host.group.is_up.wait()
        host.group.ask_to_stop()


async def test_they_stop_in_the_other_order(autojump_clock: object) -> None:
    host = Host()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        await host.all_up()
        host.running[DB].ignores_stop = True
        began = trio.current_time()
        host.group.ask_to_stop()
    assert host.events == [
        *(f"stop {WEB}", f"{WEB} has ended"),
        *(f"stop {DB}", f"kill {DB}", f"{DB} has ended"),
        *(f"stop {NAS}", f"{NAS} has ended"),
    ]
    assert trio.current_time() - began == pytest.approx(60.0, abs=1.0), (
        "it had its own time to stop"
    )
    assert host.ended == ExitStatus(0)


@pytest.mark.parametrize(
    ("status", "why"),
    [(ExitStatus(-9), f"{DB} has ended"), (ExitStatus(1, "no room"), f"{DB}: no room")],
)
async def test_if_one_ends_the_rest_ends_and_the_reason_names_it(
    status: ExitStatus, why: str
) -> None:
    host = Host()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        await host.all_up()
        host.running[DB].status = status
        host.running[DB].end.set()
    assert host.events == [
        f"{DB} has ended",
        *(f"stop {WEB}", f"{WEB} has ended", f"stop {NAS}", f"{NAS} has ended"),
    ]
    assert host.ended == ExitStatus(status.code, why)


async def test_a_member_that_ends_at_its_start_keeps_the_others_from_starting() -> None:
    host = Host()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        await trio.testing.wait_all_tasks_blocked()
        host.running[NAS].status = ExitStatus(127, "no such device")
        host.running[NAS].end.set()
    assert host.events == [f"start {NAS}", f"{NAS} has ended"]
    assert host.ended == ExitStatus(127, f"{NAS}: no such device")
    assert not host.group.is_up.is_set()


async def _dies(host: Host, by: Callable[[], object]) -> list[str]:
    by()
    await trio.testing.wait_all_tasks_blocked()
    return [word for word in host.events if word.startswith("kill")]


async def test_all_are_killed_at_once_and_then_the_mount_goes() -> None:
    host = Host()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        await host.all_up()
        for running in host.running.values():
            running.ignores_stop = running.hangs = True
        assert await _dies(host, host.group.kill) == [f"kill {DB}", f"kill {WEB}"]
        host.running[DB].member.report(Killed(7))
        host.running[WEB].end.set()
        await trio.testing.wait_all_tasks_blocked()
        assert f"kill {NAS}" in host.events
        assert host.reported == []
        host.running[NAS].member.report(Killed(7))
        await trio.testing.wait_all_tasks_blocked()
        assert host.reported == [Killed(7)], "nothing goes on, although systemd still cleans up"
        for running in host.running.values():
            running.end.set()


async def test_a_mount_does_not_wait_for_one_that_cannot_be_killed(autojump_clock: object) -> None:
    host = Host()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        await host.all_up()
        host.running[DB].hangs = host.running[DB].ignores_stop = True
        host.group.kill()
        await trio.sleep(0.15)
        assert f"kill {NAS}" in host.events
        assert host.reported == [], "the worker may have to end with it"
        host.running[DB].end.set()


async def test_a_problem_of_a_member_names_it_until_it_is_over() -> None:
    host = Host()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        await host.all_up()
        host.running[DB].works("slow")
        host.running[WEB].works("status 503")
        host.running[WEB].works()
        host.running[DB].works()
        host.running[WEB].works("its health check failed 3 times", may_go_on=False)
        host.group.ask_to_stop()
    assert [
        (news.why, news.may_go_on) for news in host.reported if isinstance(news, HealthChecked)
    ] == [
        (f"{DB}: slow", True),
        (f"{WEB}: status 503", True),
        (f"{DB}: slow", True),
        ("", True),
        (f"{WEB}: its health check failed 3 times", False),
    ]


CHECK: Final = Health(target="localhost:1")
SLOW: Final = Task(name="db", command=("db",), health=CHECK, awaits_health=False)
APP: Final = Task(name="app", command=("app",), restarts_alone=True)
MIGRATE: Final = Task(name="migrate", command=("migrate",), once=True)


async def _crash(host: Host, name: str, *, after_s: float = 0.5) -> None:
    """Wait until a member runs, as the worker reports it, and end it."""
    while name not in host.running or host.running[name].end.is_set():  # noqa: ASYNC110 (polls)
        await trio.sleep(0.125)
    host.running[name].works()
    await trio.sleep(after_s)
    host.running[name].status = ExitStatus(3)
    host.running[name].end.set()
    await trio.testing.wait_all_tasks_blocked()


async def test_an_application_comes_up_however_slow_its_database_is(autojump_clock: object) -> None:
    host = Host((SLOW, APP))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        for _ in range(30):
            await _crash(host, "app")
        assert str(host.group.problem) == "app: it restarts, because it ended with exit code 3"
        assert code_of(host.group.problem) is Code.MEMBER_RESTARTS
        host.running["db"].works()
        assert not host.group.is_up.is_set()
        with trio.fail_after(12):
            await host.group.is_up.wait()
        assert host.events.count("start db") == 1
        assert all(event.why for event in host.reported), "it would have counted as healthy"
        assert host.group.problem == ""
        host.group.ask_to_stop()


async def test_a_crash_loop_never_counts_as_up_and_then_fails_the_group(
    autojump_clock: object,
) -> None:
    host = Host((APP,))
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        for after_s in (3.0, *[8.0] * 9):
            await _crash(host, "app", after_s=after_s)
    assert not host.group.is_up.is_set()
    assert all(event.why for event in host.reported)
    assert host.ended == ExitStatus(3, "app failed 10 times in a row")
    backoffs = [note.split()[-2] for note in host.notes[:-1]]
    assert backoffs == ["1", "2", "4", "8", "16", "32", "60", "60", "60"]
    assert host.notes[-1] == "app: ended with exit code 3, so the group stops"
    ended = InstanceEnd(node="n1", epoch=7, code=3)
    program = Program(task=Task(members=(APP,)))
    place = freed(program, Allocation(failures=4), ended, lived_s=trio.current_time() - began)
    assert place.failures == FAILURES_PER_HOST, "the leader goes on counting, and moves the group"


async def test_failures_of_a_member_that_has_run_for_a_minute_do_not_add_up(
    autojump_clock: object,
) -> None:
    host = Host((APP,))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        for _ in range(12):
            await _crash(host, "app", after_s=61.0)
        assert set(host.notes) == {"app: ended with exit code 3; it starts again in 1 s"}
        host.group.kill()  # during the backoff
    assert host.events.count("start app") == 12
    assert host.ended == ExitStatus(0)


async def test_a_failing_check_restarts_only_its_member(autojump_clock: object) -> None:
    host = Host((SLOW, replace(APP, health=CHECK)))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        await trio.testing.wait_all_tasks_blocked()
        for running in host.running.values():
            running.works()
        await host.group.is_up.wait()
        host.events.clear()
        host.running["app"].ignores_stop = True
        host.running["app"].works("its health check failed 3 times", may_go_on=False)
        await trio.sleep(7)
        assert host.events == ["stop app", "kill app", "app has ended", "start app"]
        assert str(host.group.problem).endswith("exit code 0: its health check failed 3 times")
        host.running["app"].works()
        assert host.reported[-1] == HealthChecked(7, "", may_go_on=True)
        assert all(event.may_go_on for event in host.reported)
        host.group.ask_to_stop()


@pytest.mark.parametrize("code", [0, 4])
async def test_the_next_member_starts_only_after_one_with_once_has_succeeded(code: int) -> None:
    host = Host((MIGRATE, Task(command=("web",))))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        await trio.testing.wait_all_tasks_blocked()
        host.running["migrate"].works()
        await trio.testing.wait_all_tasks_blocked()
        assert host.events == ["start migrate"]
        host.running["migrate"].status = ExitStatus(code)
        host.running["migrate"].end.set()
        await trio.testing.wait_all_tasks_blocked()
        assert ("start web" in host.events) == (code == 0)
        if not code:
            host.running["web"].works()
            await host.group.is_up.wait()
            host.group.ask_to_stop()
    assert host.ended == (ExitStatus(4, "migrate has failed") if code else ExitStatus(0))


@pytest.mark.parametrize("seed", range(20))
async def test_random_events_never_run_a_member_twice_or_after_the_stop(
    seed: int, autojump_clock: object
) -> None:
    rng = random.Random(seed)
    kinds = [rng.choice((SLOW, APP, APP, replace(APP, health=CHECK), MIGRATE)) for _ in range(4)]
    host = Host(tuple(replace(kind, name=f"m{number}") for number, kind in enumerate(kinds)))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        for _ in range(rng.randrange(1, 25)):
            await trio.sleep(rng.choice((0.01, 1.0, 6.0)))
            for running in [each for each in host.running.values() if not each.end.is_set()]:
                task = running.member.run.task
                running.works()
                if rng.random() < 0.3 and (task.restarts_alone or task.once):
                    running.end.set()
                elif rng.random() < 0.2 and task.restarts_alone and task.health:
                    running.works("sick", may_go_on=False)
        await trio.testing.wait_all_tasks_blocked()
        host.events.append("the end")
        rng.choice((host.group.ask_to_stop, host.group.kill))()
    assert not any(each.startswith("start") for each in host.events[host.events.index("the end") :])
    for name in host.running:
        life = [each for each in host.events if each in (f"start {name}", f"{name} has ended")]
        assert life == [f"start {name}", f"{name} has ended"] * (len(life) // 2)


@pytest.mark.parametrize(
    ("policy", "codes", "phase"),
    [("on-failure", (1, 1, 0), "done"), ("no", (0,), "done"), ("no", (1,), "failed")],
)
async def test_a_one_shot_member_neither_delays_nor_ends_its_group(
    policy: str, codes: tuple[int, ...], phase: str, autojump_clock: object
) -> None:
    host = Host((Task(command=("seed",), restart=policy, restarts_alone=True), MEMBERS[1]))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        for name in ("seed", DB):
            await trio.sleep(0.1)
            host.running[name].works()
        for code in codes:
            host.running["seed"].status = ExitStatus(code)
            host.running["seed"].end.set()
            await trio.sleep(3.0)
        await trio.sleep(100.0)
        seed, db = host.described[-1].members
        assert (seed.phase, seed.restarts, db.serves) == (phase, len(codes) - 1, True)
        assert host.events.count("start seed") == len(codes)
        assert host.group.is_up.is_set()
        assert not host.group.problem
        host.group.ask_to_stop()


@pytest.mark.parametrize("seed", range(40))
async def test_overlapping_updates_end_with_the_last_and_spare_the_unchanged(
    seed: int, autojump_clock: object
) -> None:
    rng = random.Random(seed)

    def random_members() -> tuple[Task, ...]:
        names = rng.sample("abcd", rng.randint(0, 4))
        tasks = (Task(name=n, command=(rng.choice("xy"),), restarts_alone=True) for n in names)
        return (MEMBERS[1], *tasks)

    async def run_for(steps: int, crash_probability: float) -> None:
        for _ in range(steps):
            await trio.sleep(0.7)
            for each in [each for each in host.running.values() if not each.end.is_set()]:
                each.ignores_stop = rng.random() < 0.3
                each.works()
                if each.name != DB and rng.random() < crash_probability:
                    each.end.set()

    host = Host(random_members())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        for version in range(2, 10):
            await run_for(rng.randint(0, 8), 0.1)
            wanted = random_members()
            host.group.update(order(wanted, version))
            assert not any(each.serves and each.is_outdated for each in host.described[-1].members)
        await run_for(200, 0.0)
        assert tuple(each.run.task for each in host.group.members) == wanted
        assert [each.phase for each in host.described[-1].members] == ["running"] * len(wanted)
        assert host.group.is_up.is_set()
        assert not host.group.problem
        host.group.ask_to_stop()
    assert host.events.count(f"start {DB}") == 1
    for name in "abcd":
        cycle = [f"start {name}", f"{name} has ended"]
        events = [each for each in host.events if each in cycle]
        assert events == cycle * (len(events) // 2), "it never runs twice"


def with_mailer(*later: Task) -> Host:
    """A group whose second member is a side member."""
    alone = Task(name="web", command=("x",), health=Health(command=("x",)), restarts_alone=True)
    members = (alone, replace(alone, name="mailer"), *later)
    host = Host(members)
    run = order(members)
    host.group.update(replace(run, digests=replace(run.digests, side=("mailer",))))
    return host


async def crash_for_an_hour(host: Host, name: str) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        await trio.sleep(1)
        host.running["web"].works()
        for _ in range(360):
            await trio.sleep(10)
            host.running[name].end.set()
        nursery.cancel_scope.cancel()


async def test_a_side_member_fails_alone_for_ever(autojump_clock) -> None:
    host = with_mailer()
    await crash_for_an_hour(host, "mailer")
    assert host.group.is_up.is_set()
    assert (host.ended, host.events.count("start web")) == (None, 1)
    assert host.events.count("start mailer") > 40
    assert code_of(host.group.problem) is Code.MEMBER_RESTARTS


async def test_a_server_before_a_side_member_still_fails_its_group(autojump_clock) -> None:
    host = with_mailer()
    await crash_for_an_hour(host, "web")
    assert host.ended.why == "web failed 10 times in a row"


async def test_a_group_ends_with_the_code_of_a_unit_that_systemd_would_restart() -> None:
    """Otherwise, the leader would give up on the group during an outage of that unit's server."""
    host = Host()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.run)
        await host.all_up()
        host.running[DB].status = ExitStatus(1, say(Code.UNIT_RETRIES))
        host.running[DB].end.set()
    assert code_of(host.ended.why) is Code.UNIT_RETRIES
    assert str(host.ended.why) == "redis: it failed soon after its start"


async def test_a_side_member_fails_a_group_that_cannot_start_without_it(autojump_clock) -> None:
    host = with_mailer(Task(name="last", command=("x",)))
    await crash_for_an_hour(host, "mailer")
    assert not host.group.is_up.is_set()
    assert host.ended.why == "mailer failed 10 times in a row"


@pytest.mark.parametrize(
    ("is_alone", "failures", "may_overlap", "expected"),
    [
        (False, 0, False, False),
        (True, FAILURES_MAX - 2, False, True),
        (True, FAILURES_MAX - 1, False, False),
        (False, 0, True, True),
    ],
)
def test_a_sick_member_needs_the_leader_if_its_end_would_stop_the_group(
    is_alone, failures, may_overlap, expected
):
    run = order((replace(MEMBERS[2], restarts_alone=is_alone),))
    run = replace(run, task=replace(run.task, may_overlap=may_overlap))
    member = Member(run, WEB, Shared(), lambda *_: None)
    member.failures = failures
    assert member.restarts_without_leader is expected
