"""Jobs with a schedule: cron jobs, and jobs at boot. `programs.schedule` says when a run is due.

Each run starts on the best host, and with the newest version. A schedule never gives up, however
often its runs fail. A run that comes due while the last one goes on is skipped, or with
`Program.waits` starts after it. A signal reports the runs that were missed.

**Jobs at boot** have an instance for each host. Its place names the newest boot that it has
followed, so each boot brings one run, whoever leads. The place stays while its host is away.

**Clocks** may jump. Each time in a record comes from the clock of a leader, or of the node that a
user asked. Once that clock is set back, such a time may lie a year ahead, and no run would come for
a year. So a time that is too far ahead counts as now (`correct_records`).
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from muster_protocol.programs.reasons import Code, Reason
from muster_protocol.programs.records import InstanceEnd, Place, Program
from muster_protocol.programs.schedule import Due, ReportedMisses, run_due, why_never
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.changes import ClusterSignal
from muster_protocol.scheduler.decision import Decision, HostSearch
from muster_protocol.scheduler.instances import CLOCK_SKEW_S
from muster_protocol.scheduler.kind_job import Job
from muster_protocol.scheduler.placement import Choice
from muster_protocol.scheduler.stored import InstanceKey
from muster_protocol.types import NodeId

REPORT_INTERVAL_S: Final = 3_600.0
"""Missed runs are reported at most so often, while a program misses one after the other."""


class ScheduledJob(Job):
    """A job that runs at the times of `Program.cron`."""

    has_planned_starts = True

    def why_not_now(self, place: Place, wall: float, boot: str = "") -> Reason:
        program = self.program
        if run_due(program, place, wall, boot) is not None:
            return ""
        why_not = why_never(program.cron, program.zone) if program.cron else ""
        return why_not or say(Code.NOT_DUE)

    def assigned(
        self, place: Place, session: str, node: NodeId, wall: float, boot: str = ""
    ) -> Place:
        run = run_due(self.program, place, wall, boot)
        after = super().assigned(place, session, node, wall, boot)
        return after if run is None else replace(after, due_wall=run.planned)

    def freed(self, place: Place, ended: InstanceEnd, *, lived_s: float | None) -> Place:
        after = replace(super().freed(place, ended, lived_s=lived_s), has_given_up=False)
        late = self._overrun(place, ended)
        if late is None:
            return after
        # A run stays due as long as the place names an earlier time.
        return replace(after, due_wall=late.planned - 1 if self.program.waits else late.planned)

    def _overrun(self, place: Place, ended: InstanceEnd) -> Due | None:
        """The runs that came due while this one ran. They are skipped. With `Program.waits`, the
        newest of them starts now."""
        if ended.was_interrupted and not self.program.waits:
            return None
        return run_due(self.program, place, ended.wall)

    def is_outdated(
        self, _decision: Decision, _search: HostSearch, _instance: InstanceKey, _place: Place
    ) -> bool:
        return False  # the next run has the new version

    def pick_host(
        self, _decision: Decision, _instance: InstanceKey, _place: Place, fitting: list[Choice]
    ) -> Choice:
        return fitting[0]

    # --- clocks that were ahead -------------------------------------------------------------

    def correct_records(self, decision: Decision, instance: InstanceKey, place: Place) -> bool:
        # The program comes first: otherwise, a run that a user has asked for would start again.
        program = self._corrected_program(decision.wall)
        if program is not self.program:
            decision.notes[instance] = say(Code.NOT_DUE)
            decision.write_program(instance[0], program)
            return True
        after = self._corrected_place(decision, instance, place)
        if after is not place:
            decision.write(instance, after)
        return after is not place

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

    def _corrected_place(self, decision: Decision, _instance: InstanceKey, place: Place) -> Place:
        """The place without a run that is too far ahead. On a host that joins, boots or takes
        programs again, the runs of a schedule count from now."""
        program = self.program
        wall = decision.wall
        if program.everywhere and program.cron and not place.due_wall:
            return replace(place, due_wall=wall)
        if place.due_wall <= wall + CLOCK_SKEW_S:
            return place
        return replace(place, due_wall=max(wall, program.asked_wall))

    # --- missed runs ------------------------------------------------------------------------

    def on_staying(self, decision: Decision, instance: InstanceKey, place: Place) -> None:
        """Find out whether this run goes on although the next one is due."""
        run = run_due(self.program, place, decision.wall)
        skipped = None if self.program.waits else run
        decision.publish(self._report_misses(decision, instance, place, skipped, is_skipped=True))
        if run is not None:
            code = Code.NEXT_RUN_WAITS if self.program.waits else Code.RUNS_SKIPPED
            decision.notes[instance] = say(code)

    def on_ended(
        self, decision: Decision, instance: InstanceKey, place: Place, ended: InstanceEnd
    ) -> list[ClusterSignal]:
        run = None if self.program.waits else self._overrun(place, ended)
        return self._report_misses(decision, instance, place, run, is_skipped=True, is_last=True)

    def on_assigned(
        self, decision: Decision, instance: InstanceKey, place: Place, after: Place
    ) -> list[ClusterSignal]:
        run = run_due(self.program, place, decision.wall, decision.hosts.boot_id(instance[1]))
        return self._report_misses(decision, instance, after, run, is_last=True)

    def on_unassigned(self, decision: Decision, instance: InstanceKey, place: Place) -> None:
        if decision.may_assign:
            run = run_due(self.program, place, decision.wall, decision.hosts.boot_id(instance[1]))
            decision.publish(self._report_misses(decision, instance, place, run))

    def _report_misses(
        self,
        decision: Decision,
        instance: InstanceKey,
        place: Place,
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
            why = "the run before takes too long" if is_skipped else "no host could start them"
            signal = decision.signal("cluster.agent.missed", instance, place, runs=runs, why=why)
            signals.append(signal)
        if not is_last:
            decision.missed[instance] = reported
        return signals


class BootJob(ScheduledJob):
    """A job that runs on each host once after each boot (`Program.at_boot`)."""

    def assigned(
        self, place: Place, session: str, node: NodeId, wall: float, boot: str = ""
    ) -> Place:
        return replace(super().assigned(place, session, node, wall, boot), boot=boot)

    def retains_place(self, decision: Decision, instance: InstanceKey) -> bool:
        return decision.hosts.is_member(instance[1], self.program)

    def _corrected_place(self, decision: Decision, instance: InstanceKey, place: Place) -> Place:
        """A boot is also recorded without a run if the host had booted before somebody declared the
        job, or while the schedule is paused."""
        place = super()._corrected_place(decision, instance, place)
        facts = decision.hosts.facts(instance[1])
        if facts is None or facts.boot == place.boot:
            return place
        is_older = not place.boot and facts.booted <= self.program.declared_wall
        return replace(place, boot=facts.boot) if is_older or self.program.is_paused else place
