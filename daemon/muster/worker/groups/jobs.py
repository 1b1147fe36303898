"""Runs the members of a group that have a schedule, when the leader orders that.

The worker has no timer for them. It starts each numbered run once, and reports its end until the
next one. No run is part of the group's health, and none fails the group.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

import msgspec
import trio
from msgspec.structs import replace

from muster.base.world import Clock
from muster.worker.groups.member import Member, Shared
from muster.worker.instances import NOT_STARTED, STOPPED_EARLY, ExitStatus
from muster_protocol.programs.exchange import (
    HealthChecked,
    Killed,
    MemberRun,
    RunInstance,
    RunOrder,
)
from muster_protocol.programs.member_jobs import jobs_of
from muster_protocol.programs.reasons import Code, Plain, cause_of
from muster_protocol.programs.wording import say


class Jobs(msgspec.Struct, eq=False, kw_only=True):
    """The runs in one instance of a group. `stop_member` returns when a member has ended."""

    shared: Shared
    clock: Clock
    run_member: Callable[[Member], Awaitable[ExitStatus]]
    stop_member: Callable[[Member], Awaitable[None]]
    note: Callable[[str], object]
    on_change: Callable[[], object]
    running: dict[str, Member] = {}
    _newest: dict[str, MemberRun] = {}

    def reports(self, group: RunInstance) -> tuple[MemberRun, ...]:
        names = {**jobs_of(group.task), **group.runs}
        return tuple(self._newest.get(name, MemberRun(name)) for name in names)

    def follow(self, group: RunInstance, nursery: trio.Nursery) -> None:
        """Start and stop runs as this order says. Call it again after each change."""
        jobs = jobs_of(group.task)
        for name, member in self.running.items():
            is_wanted = name in jobs and group.runs.get(name) == RunOrder(self._newest[name].run)
            if not (is_wanted or member.is_outdated):
                member.is_outdated = True
                nursery.start_soon(self.stop_member, member)
        for name, order in group.runs.items():
            if name in self.running or order.run <= self._newest.get(name, MemberRun(name)).run:
                continue
            self._newest[name] = MemberRun(name, order.run, self.clock.wall())
            if order.is_stopping or name not in jobs:
                self._end(name, ExitStatus(NOT_STARTED, STOPPED_EARLY, was_interrupted=True))
            else:
                self.running[name] = Member(group, name, self.shared, _on_event)
                nursery.start_soon(self._run, self.running[name])
                self.on_change()

    async def _run(self, member: Member) -> None:
        self.note(f"{member.name}: a run starts")
        began = self.clock.now()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._enforce_limit, member)
            status = await self.run_member(member)
            nursery.cancel_scope.cancel()
        if member.failed_check:
            status = replace(status, why=member.failed_check)
        elif member.stopping.is_set():
            reason = "it was stopped" if member.is_outdated else "its group has stopped"
            status = ExitStatus(status.code, Plain(reason), was_interrupted=True)
        member.is_dead.set()
        member.has_ended.set()
        del self.running[member.name]
        self._end(member.name, status, self.clock.now() - began)

    async def _enforce_limit(self, member: Member) -> None:
        limit_s = member.run.task.limit_s
        with self.clock.move_on_after(limit_s or math.inf):
            await member.stopping.wait()
            return
        member.failed_check = say(Code.TIME_LIMIT, limit_s=limit_s)
        await self.stop_member(member)

    def _end(self, name: str, status: ExitStatus, took_s: float | None = None) -> None:
        self.note(f"{name}: {status.ending}")
        self._newest[name] = replace(
            self._newest[name],
            code=status.code,
            why=str(status.why),
            cause=cause_of(status.why),
            was_interrupted=status.was_interrupted,
            took_s=took_s,
        )
        self.on_change()


def _on_event(member: Member, event: HealthChecked | Killed) -> None:
    if isinstance(event, Killed):
        member.is_dead.set()
