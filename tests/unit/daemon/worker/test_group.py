"""Members of a group start in order, stop in the other, and end together."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import pytest
import trio
import trio.testing

from muster.base.world import TrioClock
from muster.worker.group import Group, Member, Shared
from muster.worker.instances import ExitStatus
from muster_protocol.programs.exchange import HealthChecked, Killed, RunInstance
from muster_protocol.programs.records import Task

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


class Host:
    """Runs a group of three."""

    def __init__(self) -> None:
        self.events: list[str] = []
        self.notes: list[str] = []
        self.reported: list[HealthChecked | Killed] = []
        self.running: dict[str, Running] = {}
        self.ended: ExitStatus | None = None
        run = RunInstance("shop", "0", 7, 1, Task(members=MEMBERS))
        self.group = Group(
            run,
            Shared(),
            run_member=self._live,
            report=self.reported.append,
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
