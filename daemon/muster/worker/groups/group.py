"""A group: services, commands and mounts that run on one host, and start in sequence.

Each member starts once the one before is up: its health check works. Without a check, it runs, or
is mounted. If one ends, the group has failed: the others stop in reverse order, and the leader
starts all of them again, here or elsewhere. A member with `once` is up when it has succeeded.

**A member that restarts alone** has its own backoff, and its failures count as those of an instance
do. Too many fail the group, so that it can move. While an earlier member is not up, they never do:
that one may be the cause, and has its own limit. Without a health check, such a member is up only
after it has run for a while. Otherwise, a crash loop would count as a healthy group.

**At the end of the lease** all are killed at once, because there is no time for a sequence. Only
the mounts wait for a moment: what still runs could otherwise write below their empty directories.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from muster.base.process_tree import Source
from muster.base.world import Clock
from muster.volumes.freeze import thaw
from muster.worker.groups.parents import Parent
from muster.worker.instances import ExitStatus, OrderedInstance, RunningInstance
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.programs.exchange import HealthChecked, Killed, RunInstance
from muster_protocol.programs.reasons import Code, Reason, prefixed
from muster_protocol.programs.records import Allocation, InstanceEnd, Program, Task
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.instances import BACKOFF_S_MAX, FAILURES_MAX, STABLE_S, freed

MOUNTS_WAIT_S: Final = 0.1
"""Mounts wait so long for the end of the killed members. One that hangs on a dead disk never ends,
and the lease lasts for 0.25 s only."""

SETTLE_S: Final = 5.0
"""A member that restarts alone, and has no health check, is up after this time. The leader waits as
long for a program without a check."""

EXCUSED_FAILURES_MAX: Final = 3
"""A member's count stays there while an earlier one is not up, and its backoff at 4 s."""


class Shared(msgspec.Struct, frozen=True, kw_only=True):
    """What the members of a group share on this host."""

    parent: Parent | None = None
    """For a group with a volume."""
    volume: tuple[str, ...] = ()
    variables: Mapping[str, str] = {}
    """For its commands."""
    networks: Sequence[tuple[str, ...]] = ()
    """For a group with a network: the options of `podman run` for each member."""


class Member(OrderedInstance):
    """One start of a member of a group."""

    def __init__(self, run: RunInstance, number: int, group: Group) -> None:
        """`run`: of the group. `number`: the member's place in it."""
        self.shared = group.shared
        task = run.task.member(number)
        if task.container is None:
            task = replace(task, environment={**task.environment, **self.shared.variables})
        super().__init__(replace(run, task=task), partial(group.on_member_event, self))
        self.number = number
        self.name = run.task.member_names[number]
        self.network = self.shared.networks[number] if self.shared.networks else ()
        self.problem: Reason = ""
        self.is_up = False
        self.failed_check: Reason = ""
        """Why its health check ends it, if it restarts alone."""
        self.has_started = trio.Event()
        self.is_dead = trio.Event()
        """Set once it is certain that none of its processes runs any more."""
        self.has_ended = trio.Event()

    @property
    def must_settle(self) -> bool:
        """Whether only time shows that it is up."""
        task = self.run.task
        return task.restarts_alone and task.health is None and not task.once

    def started(self, running: RunningInstance) -> None:
        super().started(running)
        self.has_started.set()


class Group:
    """A `RunningInstance`."""

    def __init__(
        self,
        run: RunInstance,
        shared: Shared,
        *,
        run_member: Callable[[Member], Awaitable[ExitStatus]],
        report: Callable[[HealthChecked | Killed], object],
        note: Callable[[str], object],
        clock: Clock,
    ) -> None:
        """`run_member` runs a member to its end. `report`: as in `OrderedInstance`. `note` writes
        to the group's log."""
        self.shared = shared
        self.is_up = trio.Event()
        self.culprit = ""
        """The member that has failed the group."""
        self._run = run
        self._run_member = run_member
        self._report = report
        self._note = note
        self._clock = clock
        self._members: list[Member] = []
        """The newest start of each member that has had its turn."""
        self._lets_next_start = [trio.Event() for _ in run.task.members]
        self._must_stop = trio.Event()
        self._must_die = trio.Event()
        self._status = ExitStatus(0)

    @property
    def problem(self) -> Reason:
        """Why a member does not work well; "" if all do."""
        return next((member.problem for member in self._members if member.problem), "")

    @property
    def source(self) -> Source | None:
        """The processes of all members, if the group has a volume and does not stop."""
        parent = self.shared.parent
        return None if parent is None or self._must_stop.is_set() else parent.path

    @property
    def sources(self) -> list[Source]:
        """The processes of each member, for `usage.Meter`."""
        running = [member for member in self._members if not member.has_ended.is_set()]
        return [member.source for member in running if member.source is not None]

    def ask_to_stop(self) -> None:
        if source := self.source:
            thaw(source)  # it may be frozen for a snapshot, and would not get the signals
        self._must_stop.set()
        for event in self._lets_next_start:
            event.set()  # nobody waits for its start any more

    def kill(self) -> None:
        self.ask_to_stop()
        self._must_die.set()

    async def wait(self) -> ExitStatus:
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._kill_all)
            for number, lets_next_start in enumerate(self._lets_next_start):
                if not self._must_stop.is_set():
                    self._members.append(Member(self._run, number, self))
                    self._nursery.start_soon(self._supervise, number)
                    await lets_next_start.wait()
            await self._must_stop.wait()
            for member in reversed(self._members):
                await self._stop(member)
            self._nursery.cancel_scope.cancel()
        return self._status

    # --- health -------------------------------------------------------------------------------

    def on_member_event(self, member: Member, event: HealthChecked | Killed) -> None:
        """Take a member's health report, or the news that it was killed."""
        task = member.run.task
        if isinstance(event, Killed):
            member.is_dead.set()
        elif event.may_go_on and event.why:
            self._set_problem(member, event.why)
        elif event.may_go_on and not task.once:
            self._lets_next_start[member.number].set()
            if member.is_up or not member.must_settle:
                self._set_up(member)
        elif event.why and task.restarts_alone:
            member.failed_check = event.why
            self._set_problem(member, event.why)
            self._nursery.start_soon(self._stop, member)
        elif event.why:
            member.problem = f"{member.name}: {event.why}"
            self._blame(member, ExitStatus(0, member.problem))
            self._report(replace(event, why=member.problem))  # the worker then stops the group

    def _set_problem(self, member: Member, reason: Reason) -> None:
        member.problem = prefixed(member.name, reason)
        self._report(HealthChecked(self._run.epoch, member.problem, may_go_on=True))

    def _set_up(self, member: Member) -> None:
        member.is_up = True
        member.problem = ""
        self._lets_next_start[member.number].set()
        if self.is_up.is_set() or self.problem:  # without a problem, the group would count as up
            self._report(HealthChecked(self._run.epoch, self.problem, may_go_on=True))
        are_up = sum(each.is_up for each in self._members) == len(self._lets_next_start)
        is_troubled = self.problem and self._run.task.has_stack_options
        if are_up and not is_troubled and not self._must_stop.is_set():
            self.is_up.set()

    def _blame(self, member: Member, status: ExitStatus) -> None:
        """The first failure is the reason for the group's end."""
        if not self.culprit and not self._must_stop.is_set():
            self.culprit = member.name
            self._status = status

    # --- one member ---------------------------------------------------------------------------

    async def _supervise(self, number: int) -> None:
        """Run a member, and restart it if it restarts alone."""
        failures = 0
        settle_s = SETTLE_S
        while True:
            member = self._members[number]
            task = member.run.task
            began = self._clock.now()
            status = await self._run_to_end(member, settle_s)
            lived_s = self._clock.now() - began
            if self._must_stop.is_set():
                return
            if task.once and not status.code and not status.why:
                self._note(f"{member.name}: {_ending(status)}")
                self._set_up(member)
                return
            member.is_up = False
            failures = _count_failure(task, failures, status, lived_s)
            if not all(earlier.is_up for earlier in self._members[:number]):
                failures = min(failures, EXCUSED_FAILURES_MAX)
            if not task.restarts_alone or failures >= FAILURES_MAX:
                self._fail(member, status, failures)
                return
            # It has to outlive its last start clearly, or each round of a loop would count as up.
            settle_s = SETTLE_S + (2 * lived_s if lived_s < STABLE_S else 0.0)
            if not await self._restart(member, status, failures):
                return

    async def _run_to_end(self, member: Member, settle_s: float) -> ExitStatus:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_start, member, settle_s)
            status = await self._run_member(member)
            nursery.cancel_scope.cancel()
        member.is_dead.set()
        member.has_ended.set()
        return replace(status, why=member.failed_check or status.why)

    async def _follow_start(self, member: Member, settle_s: float) -> None:
        task = member.run.task
        await member.has_started.wait()
        if not task.awaits_health and not task.once:
            self._lets_next_start[member.number].set()
        if not member.problem and task.once:
            self._set_problem(member, "it has not finished yet")
        if not member.problem and member.must_settle:
            self._set_problem(member, "it has only just started")
        if member.must_settle:
            await self._clock.sleep(settle_s)
            self._set_up(member)

    async def _restart(self, member: Member, status: ExitStatus, failures: int) -> bool:
        """Wait for the backoff, and prepare the next start. Returns False if the group stops."""
        backoff_s = ExponentialBackoff(1.0, BACKOFF_S_MAX).delay_s(failures - 1)
        self._note(f"{member.name}: {_ending(status)}; it starts again in {backoff_s:.0f} s")
        self._set_problem(member, say(Code.MEMBER_RESTARTS, ending=_ending(status)))
        with self._clock.move_on_after(backoff_s):
            await self._must_stop.wait()
        if self._must_stop.is_set():
            return False
        self._members[member.number] = Member(self._run, member.number, self)
        self._members[member.number].problem = member.problem
        return True

    def _fail(self, member: Member, status: ExitStatus, failures: int) -> None:
        task = member.run.task
        name = member.name
        if task.restarts_alone:
            reason = f"{name} failed {failures} times in a row"
        else:
            reason = f"{name} has failed" if task.once else f"{name} has ended"
        if status.why:
            reason = f"{reason if task.restarts_alone else name}: {status.why}"
        self._note(f"{name}: {_ending(status)}, so the group stops")
        self._blame(member, replace(status, why=reason))
        self.ask_to_stop()

    # --- the end ------------------------------------------------------------------------------

    async def _stop(self, member: Member) -> None:
        if not member.has_ended.is_set():
            member.ask_to_stop()
            with self._clock.move_on_after(member.run.task.stop_within_s):
                await member.has_ended.wait()
        if not member.has_ended.is_set():
            member.kill()
            await member.has_ended.wait()

    async def _kill_all(self) -> None:
        await self._must_die.wait()
        mounts = [member for member in self._members if member.run.task.is_mount]
        others = [member for member in self._members if member not in mounts]
        for member in others:
            member.kill()
        with self._clock.move_on_after(MOUNTS_WAIT_S):
            for member in others:
                await member.is_dead.wait()
        for member in mounts:
            member.kill()
        for member in self._members:
            await member.is_dead.wait()
        self._report(Killed(self._run.epoch))


def _count_failure(task: Task, failures: int, status: ExitStatus, lived_s: float) -> int:
    """The failures of a member in a row, by the leader's rule for an instance."""
    ended = InstanceEnd(node="", epoch=0, code=status.code, why=str(status.why))
    return freed(Program(task=task), Allocation(failures=failures), ended, lived_s=lived_s).failures


def _ending(status: ExitStatus) -> str:
    return f"ended with {status.how}: {status.why}" if status.why else f"ended with {status.how}"
