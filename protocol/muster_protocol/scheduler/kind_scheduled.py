"""Jobs with a schedule: cron jobs, and jobs at boot. `programs.schedule` says when a run is due.

Each run starts on the best host, and with the newest version. A schedule never gives up, however
often its runs fail. A run that comes due while the last one goes on is skipped, or with
`Program.waits` starts after it. A signal reports the runs that were missed.

**A host that is away** makes up for no run of a job that runs everywhere. Its allocation stays,
with a mark, so that the runs that it has missed are reported when it is back.

**Jobs at boot** have an instance for each host. Its allocation names the newest boot that it has
followed, so each boot brings one run, whoever leads. The allocation stays while its host is away.

**Clocks** may jump. Each time in a record comes from the clock of a leader, or of the node that a
user asked. Once that clock is set back, such a time may lie a year ahead, and no run would come for
a year. So a time that is too far ahead counts as now (`correct_records`).
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from muster_protocol.programs.reasons import Code, Plain, Reason
from muster_protocol.programs.records import Allocation, InstanceEnd, Program
from muster_protocol.programs.schedule import Due, ReportedMisses, run_due, why_never
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.changes import ClusterSignal
from muster_protocol.scheduler.decision import Decision, HostSearch
from muster_protocol.scheduler.instances import AWAY, CLOCK_SKEW_S
from muster_protocol.scheduler.kind_job import Job
from muster_protocol.scheduler.placement import Choice
from muster_protocol.scheduler.stored import InstanceKey
from muster_protocol.types import NodeId

REPORT_INTERVAL_S: Final = 3_600.0
"""Missed runs are reported at most so often, while a program misses one after the other."""


class ScheduledJob(Job):
    """A job that runs at the times of `Program.cron`."""

    has_planned_starts = True

    def why_not_now(self, allocation: Allocation, wall: float, boot: str = "") -> Reason:
        program = self.program
        if run_due(program, allocation, wall, boot) is not None:
            return ""
        reason = why_never(program.cron, program.zone) if program.cron else ""
        return Plain(reason) or say(Code.NOT_DUE)

    def assigned(
        self, allocation: Allocation, session: str, node: NodeId, wall: float, boot: str = ""
    ) -> Allocation:
        run = run_due(self.program, allocation, wall, boot)
        after = super().assigned(allocation, session, node, wall, boot)
        return after if run is None else replace(after, due_wall=run.planned)

    def freed(
        self, allocation: Allocation, ended: InstanceEnd, *, lived_s: float | None
    ) -> Allocation:
        after = replace(super().freed(allocation, ended, lived_s=lived_s), has_given_up=False)
        late = self._overrun(allocation, ended)
        if late is None:
            return after
        # A run stays due as long as the allocation names an earlier time.
        return replace(after, due_wall=late.planned - 1 if self.program.waits else late.planned)

    def _overrun(self, allocation: Allocation, ended: InstanceEnd) -> Due | None:
        """The runs that came due while this one ran. They are skipped. With `Program.waits`, the
        newest of them starts now."""
        if ended.was_interrupted and not self.program.waits:
            return None
        return run_due(self.program, allocation, ended.wall)

    def is_outdated(
        self,
        _decision: Decision,
        _search: HostSearch,
        _instance: InstanceKey,
        _allocation: Allocation,
    ) -> bool:
        return False  # the next run has the new version

    def retained(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation
    ) -> Allocation | None:
        node = NodeId(instance[1])
        drain = decision.stored.drains.get(node)
        is_wanted = self.program.everywhere and decision.hosts.is_member(node, self.program)
        if not is_wanted or (drain is not None and not drain.record.boot):
            return None
        is_away = not decision.has_worker(node) or decision.hosts.drains(node)  # as in a shutdown
        return replace(allocation, boot=AWAY) if is_away else None

    def pick_host(
        self,
        _decision: Decision,
        _instance: InstanceKey,
        _allocation: Allocation,
        fitting: list[Choice],
    ) -> Choice:
        return fitting[0]

    # --- clocks that were ahead -------------------------------------------------------------

    def correct_records(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation
    ) -> bool:
        # The program comes first: otherwise, a run that a user has asked for would start again.
        program = self._corrected_program(decision.wall)
        if program is not self.program:
            decision.notes[instance] = say(Code.NOT_DUE)
            decision.write_program(instance[0], program)
            return True
        if allocation.boot == AWAY:
            self._return(decision, instance, allocation)
            return True
        after = self._corrected_allocation(decision, instance, allocation)
        if after is not allocation:
            decision.write(instance, after)
        return after is not allocation

    def _corrected_program(self, wall: float) -> Program:
        """The record without times that are too far ahead. An extra run that has not started yet
        stays later than the newest run, which may be `CLOCK_SKEW_S` ahead."""
        program = self.program
        latest = wall + CLOCK_SKEW_S
        if max(program.declared_wall, program.asked_wall) <= latest:
            return program
        return replace(
            program,
            declared_wall=min(program.declared_wall, wall),
            asked_wall=min(program.asked_wall, latest),
        )

    def _corrected_allocation(
        self, decision: Decision, _instance: InstanceKey, allocation: Allocation
    ) -> Allocation:
        """The allocation without a run that is too far ahead. On a host that joins, boots or takes
        programs again, the runs of a schedule count from now."""
        program = self.program
        wall = decision.wall
        if program.everywhere and program.cron and not allocation.due_wall:
            return replace(allocation, due_wall=wall)
        if allocation.due_wall <= wall + CLOCK_SKEW_S:
            return allocation
        return replace(allocation, due_wall=max(wall, program.asked_wall))

    # --- missed runs ------------------------------------------------------------------------

    def on_staying(self, decision: Decision, instance: InstanceKey, allocation: Allocation) -> None:
        """Find out whether this run goes on although the next one is due."""
        run = run_due(self.program, allocation, decision.wall)
        skipped = None if self.program.waits else run
        decision.publish(
            self._report_misses(decision, instance, allocation, skipped, is_skipped=True)
        )
        if run is not None:
            code = Code.NEXT_RUN_WAITS if self.program.waits else Code.RUNS_SKIPPED
            decision.notes[instance] = say(code)

    def on_ended(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation, ended: InstanceEnd
    ) -> list[ClusterSignal]:
        run = None if self.program.waits else self._overrun(allocation, ended)
        return self._report_misses(
            decision, instance, allocation, run, is_skipped=True, is_last=True
        )

    def on_assigned(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation, after: Allocation
    ) -> list[ClusterSignal]:
        run = run_due(self.program, allocation, decision.wall, decision.hosts.boot_id(instance[1]))
        return self._report_misses(decision, instance, after, run, is_last=True)

    def on_unassigned(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation
    ) -> None:
        if decision.may_assign:
            run = run_due(
                self.program, allocation, decision.wall, decision.hosts.boot_id(instance[1])
            )
            decision.publish(self._report_misses(decision, instance, allocation, run))

    def _return(self, decision: Decision, instance: InstanceKey, allocation: Allocation) -> None:
        """The host of this instance is back, and its runs count from now."""
        run = run_due(replace(self.program, asked_wall=0.0), allocation, decision.wall)
        signals = []
        if run is not None:
            on_host = replace(allocation, node=instance[1])
            fields = {"runs": run.missed + 1, "why": f"{decision.hosts.name(instance[1])} was away"}
            signals.append(decision.signal("cluster.agent.missed", instance, on_host, **fields))
        decision.write(instance, replace(allocation, boot="", due_wall=decision.wall), *signals)

    def _report_misses(
        self,
        decision: Decision,
        instance: InstanceKey,
        allocation: Allocation,
        run: Due | None,
        *,
        is_skipped: bool = False,
        is_last: bool = False,
    ) -> list[ClusterSignal]:
        """The signal that runs are missed: when the first one is, then once an hour.

        `run`: the newest run that is due. `is_skipped`: it is missed, too, because the instance
        still runs. `is_last`: the instance has ended or starts, so the next signal is a first one.
        """
        reported = decision.previous_missed.get(instance, ReportedMisses())
        runs = run.missed + int(is_skipped) if run is not None else 0
        is_time = is_last or decision.now - reported.at >= REPORT_INTERVAL_S
        is_time = is_time and not decision.has_clock_jumped
        signals = []
        if run is not None and runs and run.planned != reported.planned and is_time:
            reported = ReportedMisses(run.planned, decision.now)
            reason = "the run before takes too long" if is_skipped else "no host could start them"
            signal = decision.signal(
                "cluster.agent.missed", instance, allocation, runs=runs, why=reason
            )
            signals.append(signal)
        if not is_last:
            decision.missed[instance] = reported
        return signals


class BootJob(ScheduledJob):
    """A job that runs on each host once after each boot (`Program.at_boot`)."""

    def assigned(
        self, allocation: Allocation, session: str, node: NodeId, wall: float, boot: str = ""
    ) -> Allocation:
        return replace(super().assigned(allocation, session, node, wall, boot), boot=boot)

    def retained(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation
    ) -> Allocation | None:
        return allocation if decision.hosts.is_member(instance[1], self.program) else None

    def _corrected_allocation(
        self, decision: Decision, instance: InstanceKey, allocation: Allocation
    ) -> Allocation:
        """A boot is also recorded without a run if the host had booted before somebody declared the
        job, or while the schedule is paused."""
        allocation = super()._corrected_allocation(decision, instance, allocation)
        facts = decision.hosts.facts(instance[1])
        if facts is None or facts.boot == allocation.boot:
            return allocation
        is_older = not allocation.boot and facts.booted <= self.program.declared_wall
        return (
            replace(allocation, boot=facts.boot)
            if is_older or self.program.is_paused
            else allocation
        )
