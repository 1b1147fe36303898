"""A group: services, commands and mounts that run on one host, and start in sequence.

Each member starts once the one before is up: its health check works. Without a check, it runs, or
is mounted. If one ends, the group has failed: the others stop in reverse order, and the leader
starts all of them again, here or elsewhere. A member with `once` is up when it has succeeded.

**A member that restarts alone** has its own backoff, and its failures count as those of an instance
do. Too many fail the group, so that it can move. While an earlier member is not up, they never do:
that one may be the cause, and has its own limit. Without a health check, such a member is up only
after it has run for a while. Otherwise, a crash loop would count as a healthy group.

**A side member** (`programs.side_members`) restarts without a limit, and the group is up without
it. It only fails a group that cannot come up, because a later member waits for it.

**A member that may finish** (`Task.restart`) restarts alone, but not after a success, or never.
The group then goes on without it.

**A new version** stops the members that differ in reverse order, and then starts the missing ones
in order. The others run on. They also do if a new migration fails: the members after it then wait
for the next version, which runs it again. No member is replaced while a migration runs.

**With `start-first`,** each new version goes through `Overlap` first, which may start it beside the
old one. The group follows the old order until the switch, also for restarts and scheduled runs.

**Members with a schedule** are not part of this sequence (`jobs`). Their runs stop first.

**At the end of the lease** all are killed at once, because there is no time for a sequence. Only
the mounts wait for a moment: what still runs could otherwise write below their empty directories.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import trio
from msgspec.structs import replace

from muster.base.process_tree import Source
from muster.base.world import Clock
from muster.volumes.freeze import thaw
from muster.worker.groups.jobs import Jobs
from muster.worker.groups.member import POLL_INTERVAL_S, Member, Shared, digest_in, waiting_state
from muster.worker.groups.overlap import Overlap
from muster.worker.instances import ExitStatus
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.programs.exchange import (
    Described,
    HealthChecked,
    Killed,
    MemberPhase,
    RunInstance,
)
from muster_protocol.programs.member_jobs import started_names
from muster_protocol.programs.members import is_up_despite_problem
from muster_protocol.programs.overlap import Role
from muster_protocol.programs.reasons import Code, Plain, Reason, code_of, prefixed, with_text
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


class Group:
    """A `RunningInstance`, and the `RunningGroup` of its `Overlap`."""

    def __init__(
        self,
        run: RunInstance,
        shared: Shared,
        *,
        run_member: Callable[[Member], Awaitable[ExitStatus]],
        report: Callable[[HealthChecked | Killed], object],
        describe: Callable[[Described], object],
        note: Callable[[str], object],
        clock: Clock,
    ) -> None:
        """`run_member` runs a member to its end. `report`: as in `OrderedInstance`. `note` writes
        to the group's log. `describe` gets each change of a member's state."""
        self.shared = shared
        self.is_up = trio.Event()
        self.culprit = ""
        """The member that has failed the group."""
        self._run = run
        self._run_member = run_member
        self._report = report
        self._note = note
        self._clock = clock
        self._describe = describe
        self._described: Described | None = None
        self._first_version = run.version
        self._members: dict[str, Member] = {}
        """The newest start of each member that has had its turn, in the order of the group."""
        self._restarts: Counter[str] = Counter()
        self._endings: dict[str, str] = {}
        self._has_changed = trio.Event()
        self._must_stop = trio.Event()
        self._must_die = trio.Event()
        self._status = ExitStatus(0)
        self._jobs = Jobs(
            shared=shared,
            clock=clock,
            run_member=run_member,
            stop_member=self.stop,
            note=note,
            on_change=self.changed,
        )
        self._overlap = Overlap(run, self, shared=shared, clock=clock, note=note)

    @property
    def problem(self) -> Reason:
        """Why a member does not work well; "" if all do."""
        troubled = (each for each in self._members.values() if each.problem and not each.outcome)
        return next((prefixed(each.name, each.problem) for each in troubled), "")

    @property
    def members(self) -> list[Member]:
        """The members that have begun to start, and have not ended."""
        return [each for each in self._all_members() if not each.has_ended.is_set()]

    def _all_members(self) -> list[Member]:
        return [*self._members.values(), *self._jobs.running.values(), *self._overlap.members]

    @property
    def source(self) -> Source | None:
        """The processes of all members, if the group has a volume and does not stop."""
        parent = self.shared.parent
        return None if parent is None or self._must_stop.is_set() else parent.path

    def ask_to_stop(self) -> None:
        if source := self.source:
            thaw(source)  # it may be frozen for a snapshot, and would not get the signals
        self._must_stop.set()
        self._overlap.cancel()
        self.changed()

    def kill(self) -> None:
        self.ask_to_stop()
        self._must_die.set()

    def update(self, run: RunInstance) -> None:
        """Replace the members that differ from this order, and follow its runs."""
        if self._must_stop.is_set():
            return  # the new version is not to blame for this end
        if self.shared.holders:
            self._run = replace(self._run, runs=run.runs)
            self._overlap.wanted = run
            self.changed()
        else:
            self.follow(run)

    def follow(self, run: RunInstance, candidates: Sequence[Member] = ()) -> None:
        self._members |= {each.name: each for each in candidates}
        is_new = run.version != self._run.version
        self._run = run
        for member in self._members.values():
            member.is_outdated |= member.digest != digest_in(run, member.name)
            if member.run.task.is_migration and member.outcome is MemberPhase.FAILED:
                member.is_outdated |= is_new
        if candidates:
            self._report_health()
        self.changed()

    @property
    def order(self) -> RunInstance:
        return self._run

    @property
    def current(self) -> Mapping[str, Member]:
        return self._members

    def start(self, run: RunInstance, name: str, role: Role) -> Member:
        member = Member(run, name, self.shared, self._on_member_event, role)
        member.began = self._clock.now()
        member.is_replacement = run.version != self._first_version
        if member.is_optional and member.is_replacement:
            self._note(f"{name}: a rollback runs no migration")
            member.skip()
        else:
            self._nursery.start_soon(self._supervise, member)
        return member

    async def wait(self) -> ExitStatus:
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self._kill_all)
            if self.shared.holders:
                self._nursery.start_soon(self._overlap.run)
            while not self._must_stop.is_set():
                self._has_changed = trio.Event()
                self._jobs.follow(self._run, self._nursery)
                if outdated := [each for each in self._members.values() if each.is_outdated]:
                    await self._remove(outdated[-1])
                else:
                    self._start_next()
                await self._has_changed.wait()
            for name in reversed(dict.fromkeys(each.name for each in self._all_members())):
                async with trio.open_nursery() as versions:
                    for member in (each for each in self._all_members() if each.name == name):
                        versions.start_soon(self.stop, member)
            self._nursery.cancel_scope.cancel()
        return self._status

    def _start_next(self) -> None:
        """Start the first missing member, if those before it allow that."""
        names = started_names(self._run.task)
        for name in names:
            if name in self._jobs.running:  # it has had a schedule, and its last run is stopping
                break
            if name not in self._members:
                self._members[name] = self.start(self._run, name, Role.CURRENT)
                self.changed()
            if not self._members[name].lets_next_start:
                break
        self._members = {name: self._members[name] for name in names if name in self._members}

    async def _remove(self, member: Member) -> None:
        await self._await_migration()
        if self._must_stop.is_set():
            return  # all members stop now, in their order
        what = "replaced" if member.name in self._run.task.member_names else "removed"
        self._note(f"{member.name}: it is {what}, while the group runs on")
        await member.await_connection(self._clock)
        if self._must_stop.is_set():
            return
        await self.stop(member)
        del self._members[member.name]
        self._report_health()

    async def _await_migration(self) -> None:
        """It may have started after the report on which the leader has decided."""
        for member in self.members:
            left_s = member.awaited_until - self._clock.now()
            if left_s > 0 and member.role is Role.CURRENT:
                self._note(f"{member.name}: the next version waits for the end of this migration")
                with self._clock.move_on_after(left_s):
                    while self._goes_on(member):
                        await self._clock.sleep(POLL_INTERVAL_S)

    def _goes_on(self, member: Member) -> bool:
        return not (member.has_ended.is_set() or self._must_stop.is_set())

    # --- reports ------------------------------------------------------------------------------

    def changed(self) -> None:
        """Wake `wait`, and report the members if their state is new."""
        self._has_changed.set()
        self._overlap.wake()
        run = self._run
        wanted = dict(zip(run.task.member_names, run.task.members, strict=True))
        states = {name: waiting_state(run, name, wanted[name]) for name in started_names(run.task)}
        states |= {name: each.state for name, each in self._members.items()}
        members = tuple(
            replace(
                state,
                serves=state.serves and not self._must_stop.is_set(),
                restarts=self._restarts[name],
                ending=self._endings.get(name, ""),
            )
            for name, state in states.items()
        )
        tasks = wanted | {name: each.run.task for name, each in self._members.items()}
        has_check = any(task.health for task in tasks.values())
        described = Described(run.epoch, run.version, members, has_check, self._jobs.reports(run))
        if self.shared.holders:
            described = self._overlap.added_to(described)
        if described != self._described:
            self._described = described
            self._describe(described)

    def _on_member_event(self, member: Member, event: HealthChecked | Killed) -> None:
        """Take a member's health report, or the news that it was killed."""
        task = member.run.task
        if isinstance(event, Killed):
            member.is_dead.set()
        elif member.is_outdated:
            return  # its check may fail while it stops
        elif member.role is Role.CANDIDATE:
            self._overlap.on_check(member, event)
        elif event.may_go_on and event.why:
            self._set_problem(member, event.why)
        elif event.may_go_on and not task.once:
            member.has_worked = True
            member.lets_next_start = True
            if member.is_up or not member.must_settle:
                self._set_up(member)
        elif event.why and self._restarts_alone(member):
            member.failed_check = event.why
            self._set_problem(member, event.why)
            self._nursery.start_soon(self.stop, member)
        elif event.why:
            member.problem = event.why
            reason = f"{member.name}: {event.why}"
            self._blame(member, ExitStatus(0, Plain(reason)))
            self._report(replace(event, why=reason))  # the worker then stops the group
        self.changed()

    def _set_problem(self, member: Member, reason: Reason) -> None:
        member.problem = reason
        self._report(HealthChecked(self._run.epoch, prefixed(member.name, reason), may_go_on=True))
        self.changed()

    def _set_up(self, member: Member, problem: str = "") -> None:
        member.is_up = True
        member.problem = Plain(problem)
        member.lets_next_start = True
        self._report_health()

    def _report_health(self) -> None:
        if self.is_up.is_set() or self.problem:  # without a problem, the group would count as up
            self._report(HealthChecked(self._run.epoch, self.problem, may_go_on=True))
        task = self._run.task
        needed = [
            self._members.get(name) for name in started_names(task) if not self._is_side(name)
        ]
        are_up = all(each and each.is_up and not each.is_outdated for each in needed)
        has_problem = any(each and each.problem and not each.outcome for each in needed)
        is_troubled = has_problem and not is_up_despite_problem(task)
        if are_up and not (is_troubled or self._must_stop.is_set()):
            self.is_up.set()
        self.changed()

    def _blame(self, member: Member, status: ExitStatus) -> None:
        """The first failure is the reason for the group's end."""
        if not self.culprit and not self._must_stop.is_set():
            self.culprit = member.name
            self._status = status

    # --- one member ---------------------------------------------------------------------------

    async def _supervise(self, member: Member) -> None:
        """Run a member, and restart it if it restarts alone."""
        settle_s = SETTLE_S
        while True:
            began = self._clock.now()
            status = await self._run_to_end(member, settle_s)
            lived_s = self._clock.now() - began
            if member.role is Role.CANDIDATE:
                self._overlap.on_end(member, status)
                self.changed()
                return
            if self._must_stop.is_set() or member.is_outdated or self._finish(member, status):
                return
            task = member.run.task
            member.is_up = False
            member.failures = _count_failure(task, member.failures, status, lived_s)
            if self._is_excused(member):
                member.failures = min(member.failures, EXCUSED_FAILURES_MAX)
            is_spared = self._is_side(member.name) and self.is_up.is_set()
            is_exhausted = member.failures >= FAILURES_MAX and not is_spared
            if is_exhausted or not self._restarts_alone(member):
                self._fail(member, status, member.failures)
                return
            # It has to outlive its last start clearly, or each round of a loop would count as up.
            settle_s = SETTLE_S + (2 * lived_s if lived_s < STABLE_S else 0.0)
            if not await self._restart(member, status):
                return
            member = self._members[member.name]

    def _finish(self, member: Member, status: ExitStatus) -> bool:
        """Let the group go on without a member that has ended. False if it cannot do that."""
        task = member.run.task
        has_failed = bool(status.code or status.why)
        if has_failed and member.is_optional:
            self._note(f"{member.name}: {status.ending}, which is ignored after a rollback")
            member.outcome = MemberPhase.DONE
            self._set_up(member)
            return True
        if has_failed and task.is_migration and self.is_up.is_set():
            self._note(f"{member.name}: {status.ending}, so the members after it do not start")
            member.outcome = MemberPhase.FAILED
            member.problem = Plain(status.ending)
            self._endings[member.name] = status.ending
            self._report_health()
            return True
        if task.restart != "no" and (has_failed or not (task.once or task.restart)):
            return False
        self._note(f"{member.name}: {status.ending}")
        member.outcome = MemberPhase.FAILED if has_failed else MemberPhase.DONE
        if has_failed:
            self._endings[member.name] = status.ending
        self._set_up(member, status.ending if has_failed else "")
        return True

    def _restarts_alone(self, member: Member) -> bool:
        """The crash of an old version must not cut the migration of its successor short."""
        has_successor = member.lane is not None and self._overlap.is_under_way
        return member.run.task.restarts_alone or has_successor

    def _is_side(self, name: str) -> bool:
        return self._run.digests is not None and name in self._run.digests.side

    def _is_excused(self, member: Member) -> bool:
        """Whether an earlier member is not up, and may be the cause of this one's failure."""
        names = started_names(self._run.task)
        earlier = (self._members.get(name) for name in names[: names.index(member.name)])
        return not all(each and (each.is_up or self._is_side(each.name)) for each in earlier)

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
        if member.role is Role.CANDIDATE:
            return
        if not task.awaits_health and not task.once:
            member.lets_next_start = True
        self.changed()
        if not member.problem and task.once:
            self._set_problem(member, Plain("it has not finished yet"))
        if not member.problem and member.must_settle:
            self._set_problem(member, Plain("it has only just started"))
        if member.must_settle:
            await self._clock.sleep(settle_s)
            self._set_up(member)

    async def _restart(self, member: Member, status: ExitStatus) -> bool:
        """Wait for the backoff, and prepare the next start. Returns False if there is none."""
        self._restarts[member.name] += 1
        self._endings[member.name] = status.ending
        backoff_s = ExponentialBackoff(1.0, BACKOFF_S_MAX).delay_s(member.failures - 1)
        self._note(f"{member.name}: {status.ending}; it starts again in {backoff_s:.0f} s")
        self._set_problem(member, say(Code.MEMBER_RESTARTS, ending=status.ending))
        with self._clock.move_on_after(backoff_s):
            await self._must_stop.wait()
        if self._must_stop.is_set() or member.is_outdated:
            return False
        again = Member(self._run, member.name, self.shared, self._on_member_event)
        self._members[member.name] = again
        again.problem = member.problem
        again.image_id = member.image_id
        again.failures = member.failures
        again.lets_next_start = member.lets_next_start
        again.is_replacement = member.is_replacement
        self.changed()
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
        self._note(f"{name}: {status.ending}, so the group stops")
        goes_on = code_of(status.why) is Code.UNIT_RETRIES  # the leader has to know that
        why = with_text(status.why, reason) if goes_on else Plain(reason)
        self._blame(member, replace(status, why=why))
        self.ask_to_stop()

    # --- the end ------------------------------------------------------------------------------

    async def stop(self, member: Member) -> None:
        if not member.has_ended.is_set():
            member.ask_to_stop()
            self.changed()
            with self._clock.move_on_after(member.run.task.stop_within_s):
                await member.has_ended.wait()
        if not member.has_ended.is_set():
            member.kill()
            await member.has_ended.wait()

    async def _kill_all(self) -> None:
        await self._must_die.wait()
        mounts = [member for member in self._members.values() if member.run.task.is_mount]
        others = [member for member in self._all_members() if member not in mounts]
        for member in others:
            member.kill()
        with self._clock.move_on_after(MOUNTS_WAIT_S):
            for member in others:
                await member.is_dead.wait()
        for member in mounts:
            member.kill()
        for member in (*others, *mounts):
            await member.is_dead.wait()
        self._report(Killed(self._run.epoch))


def _count_failure(task: Task, failures: int, status: ExitStatus, lived_s: float) -> int:
    """The failures of a member in a row, by the leader's rule for an instance."""
    ended = InstanceEnd(node="", epoch=0, code=status.code, why=str(status.why))
    return freed(Program(task=task), Allocation(failures=failures), ended, lived_s=lived_s).failures
