"""The leader starts the runs of members with a schedule, and records their ends.

`ScheduledJob` has the rules. Only the place differs: a run belongs to one instance of its group. It
is stored with that epoch before the worker learns of it, so it starts at most once, whoever leads,
and it has ended when that instance has.

A run needs the members before it. It does not start until they are up, and a planned stop of one of
them waits for its end. Nor does it overlap a migration, or start in a gated instance, whose writes
a rollback would discard. A run without a time limit may hang, so after an hour it is stopped for
a change that waits.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from muster_protocol.programs.conditions import serves
from muster_protocol.programs.exchange import InstanceState, MemberPhase, MemberRun, Phase, RunOrder
from muster_protocol.programs.member_jobs import MemberJob, as_program, job_key, jobs_of
from muster_protocol.programs.reasons import Code, Plain, Reason, cause_of
from muster_protocol.programs.records import InstanceEnd, Program, Task, record_bytes
from muster_protocol.programs.side_members import side_members
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.changes import ClusterSignal, PlannedChange
from muster_protocol.scheduler.decision import Decision
from muster_protocol.scheduler.instances import CLOCK_SKEW_S, has_failed
from muster_protocol.scheduler.kind_scheduled import ScheduledJob
from muster_protocol.scheduler.overview import InstanceView, JobView
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms
from muster_protocol.store.commands import Delete, Put
from muster_protocol.types import NodeId

UNANSWERED_S_MAX: Final = 3.0
"""A worker that has missed two renewals may be dead. A run that it got would count as interrupted,
while one that waits starts after the failover."""

PREEMPT_AFTER_S: Final = 3_600.0
"""Most dumps take less, and one that hung at night must not block the morning's release."""

PREEMPTED: Final = "it has no `time-limit`, and after an hour was stopped for a change of its group"


def decide_runs(decision: Decision) -> None:
    """Add to a decision about the groups."""
    for name, entry in decision.stored.programs.items():
        for member in jobs_of(entry.record.task).values():
            _Runs(decision, name, member).decide(is_updating=(name, "0") in decision.updating)


class _Runs:
    """One member with a schedule, in one decision."""

    def __init__(self, decision: Decision, name: str, member: Task) -> None:
        self._decision = decision
        self._member = member
        self._group = name, "0"
        self._instance = f"{name}/{member.name}", "0"
        self._program = decision.stored.programs[name].record
        self._entry = decision.stored.jobs.get((name, member.name))
        self._job = self._current(self._entry.record if self._entry else MemberJob())
        self._kind = ScheduledJob(as_program(self._program, member, self._job))

    def _current(self, job: MemberJob) -> MemberJob:
        """A new schedule has missed nothing, and a time that is too far ahead counts as now."""
        wall = self._decision.wall
        schedule = self._member.schedule if self._program.is_wanted else None
        times = schedule and replace(schedule, retry=False, waits=False)
        latest = wall + CLOCK_SKEW_S
        if times != job.times or job.declared_wall > latest:
            job = replace(job, times=times, declared_wall=wall)
        job = replace(job, asked_wall=min(job.asked_wall, latest) if times else 0.0)
        if job.assigned_wall > latest:
            job = replace(job, assigned_wall=wall)
        if job.allocation.due_wall <= latest:
            return job
        return replace(job, allocation=replace(job.allocation, due_wall=max(wall, job.asked_wall)))

    def decide(self, *, is_updating: bool) -> None:
        decision = self._decision
        allocation = self._job.allocation
        signals = []
        if allocation.session:
            if (ended := self._ending()) is None:
                if self._is_reported():  # otherwise, it may have ended in time
                    self._kind.on_staying(decision, self._instance, allocation)
                if self._blocks_too_long():
                    self._job = replace(self._job, is_preempted=True)
            else:
                signals = self._end(ended)
        elif self._kind.program.is_wanted:
            if reason := self._kind.why_not_now(allocation, decision.wall):
                decision.notes[self._instance] = reason
            elif obstacle := self._obstacle(is_updating):
                decision.notes[self._instance] = Plain(f"it waits {obstacle}")
                self._kind.on_unassigned(decision, self._instance, allocation)
            else:
                signals = self._start()
        if self._entry is None or self._job != self._entry.record:
            key = job_key(self._group[0], self._member.name)
            put = Put(key, record_bytes(self._job), self._entry.revision if self._entry else 0)
            decision.changes.append(PlannedChange(put, tuple(signals)))

    def _is_reported(self) -> bool:
        has_state = self._decision.state(self._group) is not None
        return has_state and self._decision.unanswered_s(self._group) <= UNANSWERED_S_MAX

    def _blocks_too_long(self) -> bool:
        decision = self._decision
        if self._member.limit_s or decision.wall - self._job.assigned_wall < PREEMPT_AFTER_S:
            return False
        awaited = say(Code.AWAITS_RUN, detail=self._instance[0])
        return cause_of(decision.notes.get(self._group, "")) == cause_of(awaited)

    def _obstacle(self, is_updating: bool) -> str:
        """For what a run that is due has to wait; "" if it can start."""
        decision = self._decision
        group = self._group
        state = decision.state(group)
        is_going = group in decision.leaving or group in decision.written
        if state is None or state.phase is Phase.STOPPING or is_going or decision.stored.is_held:
            return "until its group runs"
        if decision.unanswered_s(group) > UNANSWERED_S_MAX:
            return "until the host of its group answers"
        is_behind = state.version < decision.allocation(group).version
        is_behind |= any(each.is_outdated for each in state.members)
        is_known = any(each.name == self._member.name for each in state.runs)
        if is_updating or is_behind or not is_known or decision.stored.is_gated(group):
            return "for the new version of its group"
        needed = _needed(self._program, self._member.name)
        settled = MemberPhase.RUNNING, MemberPhase.DONE, MemberPhase.FAILED
        missing = [m.name for m in state.members if m.name in needed and m.phase not in settled]
        failed = {m.name for m in state.members if m.phase is MemberPhase.FAILED}
        group_task = self._program.task
        earlier = group_task.members[: group_task.member_names.index(self._member.name)]
        missing += [each.name for each in earlier if each.is_migration and each.name in failed]
        return next((f"for the member {name}" for name in missing), "")

    def _start(self) -> list[ClusterSignal]:
        decision = self._decision
        entry = decision.stored.allocations[self._group]
        held = entry.record
        before = self._job.allocation
        after = self._kind.assigned(before, held.session, NodeId(held.node), decision.wall)
        run = decision.stored.revision + 1
        self._job = replace(self._job, allocation=after, epoch=entry.revision, run=run)
        self._job = replace(self._job, assigned_wall=decision.wall, is_preempted=False)
        started = decision.signal(
            "cluster.agent.started", self._instance, after, previous="", is_planned=True
        )
        return [started, *self._kind.on_assigned(decision, self._instance, before, after)]

    def _ending(self) -> MemberRun | None:
        """How the newest run has ended; None if it may still run."""
        stored = self._decision.stored
        job = self._job
        state = self._decision.states.get((job.allocation.session, job.epoch))
        report = _report(state, self._member.name, job)
        if report is not None and report.code is not None:
            if job.is_preempted and report.was_interrupted:
                return replace(report, why=PREEMPTED, cause=None)
            return report
        entry = stored.allocations.get(self._group)
        reason: Reason = Plain("its group has ended")
        if job.allocation.session not in stored.sessions:
            reason = say(Code.RESULT_UNKNOWN if stored.is_held else Code.HOST_LOST)
        elif entry is not None and entry.revision == job.epoch:
            return None
        return MemberRun(
            self._member.name, why=str(reason), cause=cause_of(reason), was_interrupted=True
        )

    def _end(self, report: MemberRun) -> list[ClusterSignal]:
        decision = self._decision
        before = self._job.allocation
        ended = InstanceEnd(
            node=before.node,
            epoch=self._job.epoch,
            code=report.code,
            why=report.why,
            cause=report.cause,
            wall=decision.wall,
            was_interrupted=report.was_interrupted,
        )
        actual = ended
        if report.took_s is not None:  # a run that has come due since then is not skipped
            actual = replace(ended, wall=min(ended.wall, self._job.assigned_wall + report.took_s))
        after = replace(self._kind.freed(before, actual, lived_s=None), ended=ended)
        after = decision.with_success(self._kind.program, after)
        began_wall = report.began_wall or before.due_wall
        self._job = replace(self._job, allocation=after, began_wall=began_wall)
        signals = self._kind.on_ended(decision, self._instance, before, actual)
        if not has_failed(self._kind.program, after):
            return signals
        failed = decision.signal(
            "cluster.agent.failed", self._instance, after, code=ended.code, why=ended.why
        )
        return [failed, *signals]


def _report(state: InstanceState | None, member: str, job: MemberJob) -> MemberRun | None:
    runs = state.runs if state is not None else ()
    return next((each for each in runs if (each.name, each.run) == (member, job.run)), None)


def _needed(group: Program, member: str) -> set[str]:
    """The members that must not start or stop during a run of this one."""
    names = group.task.member_names
    tasks = zip(names, group.task.members, strict=True)
    migrations = {name for name, task in tasks if task.is_migration}
    return migrations.union(names[: names.index(member)]).difference(side_members(group))


def why_run_goes_first(
    decision: Decision, instance: InstanceKey, replaced: Collection[str] | None = None
) -> Reason:
    """Why a planned stop of a group, or of these members, has to wait for a run; "" if it need not.
    The repair of a group that does not serve waits for none."""
    name = instance[0]
    program = decision.stored.programs[name].record
    for member in jobs_of(program.task) if instance[1] == "0" else ():
        entry = decision.stored.jobs.get((name, member))
        if entry is None or not entry.record.allocation.session:
            continue
        is_affected = replaced is None or not _needed(program, member).isdisjoint(replaced)
        state = decision.state(instance)  # None until its host has reported to a new leader
        if is_affected and (state is None or serves(decision.condition(instance))):
            return say(Code.AWAITS_RUN, detail=f"{name}/{member}")
    return ""


def stale_jobs(stored: StoredPrograms) -> list[PlannedChange]:
    """The changes that delete the records of removed members. That also stops their runs."""
    return [
        PlannedChange(Delete(job_key(name, member), entry.revision))
        for (name, member), entry in stored.jobs.items()
        if name not in stored.programs or member not in jobs_of(stored.programs[name].record.task)
    ]


def run_orders(stored: StoredPrograms, session: str) -> dict[int, dict[str, RunOrder]]:
    """The runs that a worker holds, by the epoch of their group and by member."""
    orders: dict[int, dict[str, RunOrder]] = {}
    for (_, member), entry in stored.jobs.items():
        job = entry.record
        if job.allocation.session == session:
            orders.setdefault(job.epoch, {})[member] = RunOrder(job.run, job.is_stopping)
    return orders


def job_views(
    stored: StoredPrograms,
    states: Mapping[tuple[str, int], InstanceState],
    notes: Mapping[InstanceKey, Reason],
    wall: float,
) -> Iterator[JobView]:
    """Describe all members with a schedule for users."""
    for (name, member), entry in stored.jobs.items():
        group = stored.programs.get(name)
        job = entry.record
        if group is None or (task := jobs_of(group.record.task).get(member)) is None:
            continue
        epoch = job.epoch if job.allocation.session else 0
        state = None
        if report := _report(states.get((job.allocation.session, epoch)), member, job):
            phase = Phase.STOPPING if job.is_stopping else Phase.RUNNING
            state = InstanceState(name, "0", epoch, phase, max(0.0, wall - report.began_wall))
        note = notes.get((f"{name}/{member}", "0"), "")
        view = InstanceView(
            name, "0", epoch, job.allocation, state, str(note), cause=cause_of(note)
        )
        yield JobView(member, as_program(group.record, task, job), view)
