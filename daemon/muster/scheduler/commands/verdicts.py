"""Waits for programs that start or move, and words the verdict on them.

`control.verdicts` decides. A command only adds how long it waits: it gives up when nothing
advances, and it lets the hosts check again if a refusal or a failure may be outdated.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.client.errors import RequestError, Unreachable
from muster.scheduler.commands import program_views as views
from muster.scheduler.commands import waiting
from muster.scheduler.commands.local_hints import file_hint, joined, port_hint
from muster.scheduler.commands.progress import (
    Activity,
    Reporter,
    activities,
    unhealthy,
)
from muster.scheduler.commands.waiting import NotDone, Progress, Recheck, Stall
from muster_protocol.control.verdicts import (
    Judgement,
    has_crashed,
    has_problem,
    is_new,
    is_refused,
    is_up,
    judge,
)
from muster_protocol.programs.overlap import member_in
from muster_protocol.programs.reasons import Code
from muster_protocol.programs.removal import removal_warning, rollback_warning
from muster_protocol.programs.rollouts import UP_S
from muster_protocol.scheduler.gpus import needs_more_gpus
from muster_protocol.scheduler.placement import mismatch

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.control.programs import InstanceRow, ProgramRow, ProgramsResult, RolloutRow
    from muster_protocol.programs.records import Program

LINES: Final = 10
"""Lines of its output that explain why a program has failed."""

LINES_SEARCHED: Final = 500
"""They are among so many. After a rollback, the good version may have written more since."""


class Start:
    """The wait for one program. Once `is_over`, `error` is None if the program runs, and `row` then
    says where."""

    def __init__(self, name: str, *, number: int = 0, slots: Collection[str] = ()) -> None:
        """`number`: the declaration that has to run; 0 for the present one. `slots`: only these
        instances count, and all of them have to run, whatever the leader's verdict is."""
        self.name = name
        self.is_over = False
        self.error: NotDone | None = None
        self.row: ProgramRow | None = None
        self._number = number
        self._has_seen_trial = False
        self._version = 0
        self._slots = slots
        self._stall = Stall()
        self._host_stall = Stall()
        self._rolled_back: NotDone | None = None
        """Why the new version has failed, while the good one starts again."""
        self._refused: ProgramRow | None = None
        """The state in which the program has lacked a host, if that is its error."""

    def update(self, context: Context, result: ProgramsResult) -> list[Activity]:
        """Take the newest state of the programs. Returns what is under way for this one."""
        row = next((each for each in result.programs if each.name == self.name), None)
        awaited = waiting.awaited_everywhere(result, [row] if row else [])
        if awaited and self._host_stall.is_too_long(awaited, now=waiting.now()):
            awaited = []
        try:
            current = self._follow(context, row, result)
        except NotDone as error:
            self._refused = row if error.is_about_hosts and self._rolled_back is None else None
            if awaited and self._refused:
                return awaited
            self._end(error)
            return []
        if current is None and not awaited:
            self._end(None, row)
        return (current or []) + awaited

    def resume_if_outdated(self, context: Context, recheck: Recheck) -> None:
        """Go on waiting if the wait has ended with a refusal that no longer holds."""
        if self.error and self._refused and recheck.is_outdated(context, self._refused):
            self.is_over = False
            self.error = None
            self._stall = Stall()

    def _end(self, error: NotDone | None, row: ProgramRow | None = None) -> None:
        self.is_over = True
        self.error = error
        self.row = row
        if self._rolled_back is None:
            return
        outcome = f"the rollback has not brought it back: {error}"
        if row is not None and row.program is not None:
            outcome = f"{self.name} runs version {row.program.number} again on {views.nodes(row)}"
        hint = error.hint if error is not None else self._rolled_back.hint
        self.error = NotDone(f"{self._rolled_back}\n{outcome}", hint)

    def _follow(
        self, context: Context, row: ProgramRow | None, result: ProgramsResult
    ) -> list[Activity] | None:
        """What is under way; None once the program runs. Errors: NotDone."""
        if row is None or row.program is None:
            raise NotDone(f"{self.name} was removed", "")
        if not row.program.is_wanted:
            raise NotDone(f"somebody has stopped {self.name}", f"muster start {self.name}")
        needs_verdict = not self._slots and self._rolled_back is None
        rollout = self._own_rollout(row, row.program) if needs_verdict else None
        judgement = judge(row, rollout, self._slots)
        if judgement.ended is not None:
            raise _has_ended(context, row, judgement.ended)
        if rollout is None or rollout.state == "healthy":
            return self._of_instances(row, judgement)
        self._has_seen_trial |= rollout.state == "trial"
        # The cause of a refusal, or of a failure from before this command, may be gone by now.
        had_no_host = rollout.cause is not None and rollout.cause.code == Code.NO_HOST
        may_recover = judgement.may_recover and (had_no_host or not self._has_seen_trial)
        if may_recover and had_no_host and _is_misplaced(row, result):
            # It stays where it cannot pass, unless its move begins soon.
            current = activities((row, instance) for instance in row.copies)
            if not self._stall.is_too_long(current, now=waiting.now()):
                return current
        elif may_recover or judgement.verdict == "pending":
            return self._on_trial(row, rollout)
        error = _failed_rollout(context, row, rollout)
        if judgement.verdict != "rolled-back":
            raise error
        self._rolled_back = error
        self._stall = Stall()
        return self._follow(context, row, result)

    def _own_rollout(self, row: ProgramRow, program: Program) -> RolloutRow | None:
        """The rollout of this command's declaration. Errors: NotDone if another one has replaced
        it."""
        rollout = row.rollout
        self._number = self._number or program.number
        if rollout is None:
            return None
        # A later declaration may have the same code, and need no new instances.
        if program.version == self._version and program.number > self._number:
            self._number = program.number
        if rollout.number == self._number:
            self._version = program.version if program.number == self._number else 0
            return rollout
        declared = program.number
        if declared == self._number:  # the row is about an earlier failure
            return None
        what = f"somebody has replaced version {self._number} of {self.name} by version {declared}"
        raise NotDone(f"{what} before its verdict", f"muster history {self.name}")

    def _on_trial(self, row: ProgramRow, rollout: RolloutRow) -> list[Activity]:
        """Errors: NotDone if the trial does not get on."""
        current = activities((row, instance) for instance in row.copies)
        current += [
            unhealthy(row, each)
            for each in row.copies
            if has_problem(row, each) and not each.is_refused
        ]
        is_coming = any(_is_coming(row, instance) for instance in row.copies)
        lacks_gpus = all(
            needs_more_gpus(each.reason) and not (each.node and is_new(row, each))
            for each in row.copies
        )
        may_get_verdict = is_coming or rollout.good  # the leader may still roll it back
        if current or (may_get_verdict and not lacks_gpus):
            current = [_count(row, is_rollout=rollout.is_new), *current]
        if self._stall.is_too_long(current, now=waiting.now()):
            raise waiting.stalled(current) or waiting.waits(self.name, [row])
        return current

    def _of_instances(self, row: ProgramRow, judgement: Judgement) -> list[Activity] | None:
        """Returns the progress outside a trial, or None once the program runs. Errors: NotDone."""
        if judgement.verdict == "up":
            return None
        awaited = judgement.awaited
        current = activities((row, instance) for instance in awaited)
        if not self._slots and (current or any(_is_coming(row, each) for each in awaited)):
            current.insert(0, _count(row, is_rollout=bool(_earlier_count(row))))
        # After a rollback, hosts refuse the program until the leader has moved its volume.
        if judgement.verdict != "refused" or self._rolled_back is not None:
            if not self._stall.is_too_long(current, now=waiting.now()):
                back = Activity(name=self.name, text="rolling back to the last good version")
                return current if self._rolled_back is None else [back, *current]
            if error := waiting.stalled(current):
                raise error
        if judgement.verdict == "partial":
            return None
        raise waiting.waits(self.name, [replace(row, copies=list(awaited))])


def until_all_over(context: Context, starts: Sequence[Start]) -> ProgramsResult:
    """Follow these programs together, so that none fails unnoticed while another one takes long.
    Returns the last answer."""
    name = starts[0].name if len(starts) == 1 else ""
    reporter = Reporter(context)
    recheck = Recheck()
    try:
        while True:
            result = waiting.call_with_retry(
                context, context.client.programs.list, name, reporter=reporter
            )
            recheck.watch(result)
            pending = [start for start in starts if not start.is_over]
            current = [activity for start in pending for activity in start.update(context, result)]
            if all(start.is_over for start in starts):  # one start may remove another's refusal
                for start in starts:
                    start.resume_if_outdated(context, recheck)
            if all(start.is_over for start in starts):
                return result
            if failed := [start.name for start in starts if start.error is not None]:
                text = f"failed: {', '.join(failed)}; the details follow when the others are done"
                current.insert(0, Activity(name="", text=text))
            reporter.show(current, now=waiting.now())
            waiting.sleep(result)
    except KeyboardInterrupt:
        waiting.note_interruption(context, reporter, name)
        raise
    finally:
        reporter.clear()


def until_up(context: Context, name: str, *, number: int = 0) -> ProgramsResult:
    """Wait until a program runs. `number`: as in `Start`. Errors: NotDone."""
    start = Start(name, number=number)
    result = until_all_over(context, [start])
    if start.error is not None:
        raise start.error
    return result


def until_moved(context: Context, name: str, to: str) -> None:
    """Wait until an instance runs on that node. Errors: NotDone if it does not go there, or fails
    there."""
    first_epochs: dict[str, int] = {}

    def classify(result: ProgramsResult) -> Progress:
        for row, instance in waiting.instances_of(result):
            if instance.node == to and is_up(row, instance, is_move=True):
                return "done"
            ended = instance.ended
            first = first_epochs.setdefault(instance.copy, ended.epoch if ended else 0)
            has_run_there = ended is not None and ended.node == to and ended.epoch > first
            if has_run_there and has_crashed(instance):
                raise _has_ended(context, row, instance)
        return "quiet"

    result, has_moved = waiting.until(context, classify, name)
    if not has_moved:
        raise not_moved(name, to, result)


def not_moved(name: str, to: str, result: ProgramsResult) -> NotDone:
    """The error for a move that does not get on."""
    if not result.programs:
        return waiting.waits(name, result.programs)
    instances = list(waiting.instances_of(result))
    if error := waiting.stalled(activities(instances)):
        return error
    notes = [instance.note for _, instance in instances if instance.note]
    if not notes:
        return NotDone(f"{name} has not moved to {to}", f"muster moves {name} shows why")
    hint = f"it still moves if that ends within a minute: muster explain {name}"
    return NotDone(f"{name} has not moved: {notes[0]}", hint)


def _is_coming(row: ProgramRow, instance: InstanceRow) -> bool:
    """Whether an instance has a host, and nothing keeps the present version from it."""
    return bool(instance.node) and not is_refused(row, instance)


def _count(row: ProgramRow, *, is_rollout: bool) -> Activity:
    """How many instances are up. `is_rollout`: they replace another version."""
    total = len(row.copies)
    has_check = row.program is not None and row.program.task.health is not None
    min_age_s = 0.0 if has_check else UP_S  # a rollout goes on as soon as a check succeeds
    done = sum(is_up(row, instance, min_age_s=min_age_s) for instance in row.copies)
    if total == 1 or (row.program is not None and row.program.keyed):
        text = "waiting for the leader's verdict" if done == total else "starting"
        return Activity(name=row.name, text=text, is_routine=True)
    text = f"{done} of {total} instances run{' the new version' if is_rollout else ''}"
    short = f"{done} of {total}"
    return Activity(
        name=row.name, text=text, short=short, done=done, total=total, is_routine=not is_rollout
    )


def _has_ended(context: Context, row: ProgramRow, instance: InstanceRow) -> NotDone:
    """The error for an instance that has ended, with the last lines of its output."""
    name = row.name
    ended = instance.ended
    assert ended is not None
    lines = [
        f"{name} did not stay up on {ended.node}: {views.end(ended)}",
        *last_lines(context, name, instance.copy, ended.epoch),
    ]
    if count := _earlier_count(row):
        back = "declare that again"
        if row.rollout is not None:
            back = views.rollback_command(name, row.rollout.number, row.rollout.good)
            back += rollback_warning(row.program)
        lines.append(f"{count} of its instances keep the earlier version: to go back, {back}")
    return NotDone("\n".join(lines), joined(port_hint(context, lines), _after_failure(row)))


def _is_misplaced(row: ProgramRow, result: ProgramsResult) -> bool:
    """Whether an instance still runs on a host that its declaration excludes."""
    hosts = [host for host in result.hosts if any(x.node == host.name for x in row.copies)]
    program = row.program
    return program is not None and any(mismatch(program, x.name, x.labels) for x in hosts)


def _failed_rollout(context: Context, row: ProgramRow, rollout: RolloutRow) -> NotDone:
    """The error for a version that the leader has found to fail."""
    name = row.name
    ends = [each.ended for each in row.copies if each.ended and each.ended.epoch == rollout.epoch]
    is_rolled_back = rollout.state == "rolled-back"
    if not (rollout.epoch or is_rolled_back) and (crashed := _crashed_after_refusal(row)):
        return _has_ended(context, row, crashed)
    what = f"version {rollout.number} of {name}" if rollout.is_new else name
    hint = _after_failure(row)
    if ends and ends[0].why != rollout.why and not is_rolled_back:
        first = f"{what} did not stay up on {ends[0].node}: {views.end(ends[0])}"
    elif rollout.epoch or is_rolled_back:
        where = f" on {rollout.node}" if rollout.epoch else ""
        first = f"{what} has failed{where}: {rollout.why}"
    else:
        refusal = waiting.waits(name, [row], rollout.why)
        first = str(refusal)
        hint = refusal.hint
    lines = [first]
    if rollout.epoch:
        since = rollout.declared_wall
        lines += last_lines(context, name, rollout.copy, rollout.epoch, rollout.member, since)
    if is_rolled_back:
        lines.append(f"{name} was rolled back to version {rollout.good}")
        hint = f"muster history {name} {rollout.number} shows what the failed version changes"
    elif rollout.epoch and (count := _earlier_count(row)):
        lines.append(f"{count} of its instances keep the earlier version")
    if rollout.note:
        lines.append(rollout.note)
    if not is_rolled_back and rollout.good not in (0, rollout.number):
        hint = f"{views.way_back(name, row.program, rollout.number, rollout.good)}; {hint}"
    hint = joined(port_hint(context, lines), hint)
    return NotDone("\n".join(lines), hint, is_about_hosts=not rollout.epoch)


def _crashed_after_refusal(row: ProgramRow) -> InstanceRow | None:
    """An instance whose host has taken the version after all, so that the refusal is outdated."""
    taken = (each for each in row.copies if is_new(row, each) and not each.is_refused)
    return next((each for each in taken if has_crashed(each) and each.ended), None)


def _earlier_count(row: ProgramRow) -> int:
    return sum(bool(each.node) and not is_new(row, each) for each in row.copies)


def _after_failure(row: ProgramRow) -> str:
    name = row.name
    again = f"{waiting.how_to_change(row)}, muster restart {name} tries again"
    give_up = f"muster rm {name} gives up{removal_warning(row.program)}"
    return joined(file_hint(row.program), f"{again}, {give_up}")


def last_lines(
    context: Context, name: str, slot: str, epoch: int, member: str = "", since: float = 0.0
) -> list[str]:
    """The end of one run's output, indented. `member`: only its lines, since the others run on.
    `since`: a wall time before which other versions have written them."""
    try:
        if member_in(member) != member:  # the old version has served, and logged, all the time
            log = context.requests.programs_logs(
                name=name, copy=slot, member=member, since=since, last=LINES, quiet=True
            )
            return [f"  {member}: {item.text.expandtabs()}" for item in log if item.epoch == epoch]
        log = context.requests.programs_logs(name=name, copy=slot, last=LINES_SEARCHED)
        items = [item for item in log if item.epoch == epoch and item.wall >= since]
        texts = [item.text for item in items if not item.is_note]
        # After the others have stopped, notes repeat the lines of the member that failed a group.
        repeated = (item.text for item in items if item.is_note and item.text in texts)
        member = next(repeated, member).partition(": ")[0]
        prefix = f"{member}: " if member else ""
        return [f"  {text.expandtabs()}" for text in texts if text.startswith(prefix)][-LINES:]
    except (RequestError, Unreachable) as error:  # the verdict matters more
        return [f"its last lines are not available now: {error}"]
