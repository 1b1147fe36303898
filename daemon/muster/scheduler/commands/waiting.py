"""Waits until the cluster has carried out a change: a job has ended, a program has stopped or
moved, a host is empty. `verdicts` waits for programs that start.

A daemon answers as soon as the change is stored, but users want to know the outcome. So a command
waits as long as something is under way (`progress`). Ctrl-C ends only the waiting.

A refusal ends the wait only if it is permanent and current. A temporary one has the code of a step
(`step_of`), or `TEMPORARY` in its details. `Recheck` finds out whether one is outdated.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Final, Literal, TypeVar

from muster.client.errors import (
    Conflict,
    Forbidden,
    NotFound,
    NotQuorate,
    SocketForbidden,
    TimedOut,
    Unreachable,
)
from muster.control.cli import render
from muster.control.cli.context import Exit, exit_of, hint_of
from muster.scheduler.commands import retries
from muster.scheduler.commands.local_hints import file_hint, joined
from muster.scheduler.commands.progress import (
    REPLY_TIMEOUT_S,
    Activity,
    Reporter,
    activities,
)
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.connection import TEMPORARY
from muster_protocol.control.verdicts import is_refused
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres.declaration import is_database_address
from muster_protocol.programs.postgres.proxies import is_proxy
from muster_protocol.programs.reasons import FAILED_BUILDS, LOADS, Code, code_of
from muster_protocol.programs.wording import say
from muster_protocol.programs.workloads import is_group
from muster_protocol.scheduler.placement import awaited_hosts
from muster_protocol.scheduler.progress_notes import step_of
from muster_protocol.units import short_duration

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.control.programs import (
        ExplainResult,
        InstanceRow,
        ProgramRow,
        ProgramsResult,
    )

R = TypeVar("R")

POLL_INTERVAL_S: Final = 0.3

STALL_TIMEOUT_S: Final = 6.0
"""The command gives up if nothing has been under way for so long."""

LEADER_TIMEOUT_S: Final = 60.0
"""How long it waits for a leader. On busy hosts, one election may follow another."""

DAEMON_TIMEOUT_S: Final = 30.0
"""How long it waits for its own daemon, which systemd restarts within seconds."""

NO_DAEMON: Final = Activity(name="", text="waiting for this host's musterd")
NO_HOST: Final = Activity(name="", text="waiting for a host that answers")
NO_LEADER: Final = Activity(name="", text="waiting for the cluster's leader")
OPEN: Final = "the outcome is open"

BY_RUN: Final = "muster run --replace changes it"
BY_APPLY: Final = "edit its file and apply that to change it"

Progress = Literal["done", "busy", "quiet", "refused"]
"""Whether the change is carried out; may take any time; goes on only while an instance has an
`Activity`; or is impossible on all hosts."""


class NotDone(LocalError):
    """The cluster cannot do what the user wants, or not yet. `is_about_hosts`: a program has got
    no host."""

    def __init__(self, message: str, hint: str, *, is_about_hosts: bool = False) -> None:
        super().__init__(message)
        self.hint = hint
        self.is_about_hosts = is_about_hosts


class Stall:
    """Measures how long a change has not advanced."""

    def __init__(self) -> None:
        self._seen: set[tuple[str, str, int]] = set()
        self._advanced_at = 0.0
        self._quiet_since: float | None = None

    def is_too_long(self, current: Sequence[Activity], *, now: float) -> bool:
        """Whether to give up. `current`: what is under way now. An activity that was there before
        is no advance, so that a change cannot go in circles for ever."""
        if not current:
            self._quiet_since = now if self._quiet_since is None else self._quiet_since
            return now - self._quiet_since > STALL_TIMEOUT_S
        self._quiet_since = None
        marks = {(each.name, each.text, each.done) for each in current}
        if not marks <= self._seen:
            self._seen |= marks
            self._advanced_at = now
        return now - self._advanced_at > max(each.timeout_s for each in current)


class Recheck:
    """Lets the hosts check refused programs again before a command gives up.

    Hosts repeat their checks only every few seconds. So a refusal may be older than the change that
    has removed its cause, such as the start of the front that an address follows.
    """

    def __init__(self) -> None:
        self._current: set[str] = set()
        """The programs that the hosts have checked during this wait."""

    def watch(self, result: ProgramsResult) -> None:
        """Take each reply. A pull or a load that fails now is not repeated: it may take minutes."""
        for row, instance in instances_of(result):
            if code_of(instance.reason) in (Code.PULLING, *LOADS):
                self._current.add(row.name)

    def is_outdated(self, context: Context, row: ProgramRow) -> bool:
        """Whether the hosts no longer refuse an instance that they refuse in this row."""
        # The leader withholds `is_refused` for a moment whenever any host's reply changes.
        before = [x for x in row.copies if x.is_refused or code_of(x.reason) is Code.NO_HOST]
        if not before or row.name in self._current:
            return False
        self._current.add(row.name)
        try:
            _until_checked(context, row.name, (Code.UNCHECKED,))
        except NotFound:
            return True  # the next poll reports its removal
        after = call_with_retry(context, context.client.programs.list, row.name)
        return sum(instance.is_refused for _, instance in instances_of(after)) < len(before)


def now() -> float:
    """The time by which all waits are measured."""
    return time.monotonic()


def sleep(_result: ProgramsResult | None) -> None:
    """Wait before the next poll. `result`: the last answer."""
    time.sleep(POLL_INTERVAL_S)


def call_with_retry(
    context: Context,
    query: Callable[[str], R],
    name: str = "",
    *,
    reporter: Reporter | None = None,
    is_stored: bool = True,
) -> R:
    """Return `query(name)`. It outlasts an election, and a restart of the daemon. `is_stored`: the
    command has stored a change, which a failure must mention. Errors: as `Client.call`."""
    reporter = reporter or Reporter(context)
    began = now()
    while True:
        try:
            return query(name)
        except (NotQuorate, TimedOut):
            if now() - began > LEADER_TIMEOUT_S:
                reporter.clear()
                if is_stored:
                    context.terminal.note(f"the change is stored, but no leader answers: {OPEN}")
                raise
            awaited = NO_LEADER
        except (Unreachable, Forbidden) as error:  # Forbidden: the token may have expired since
            if isinstance(error, SocketForbidden | Forbidden) or now() - began > DAEMON_TIMEOUT_S:
                reporter.clear()
                where = f"muster ps {name}".rstrip() + " on any host shows the outcome"
                if is_stored:
                    context.terminal.note(f"the change is stored, and goes on: {where}")
                raise
            awaited = NO_HOST if context.target.is_remote else NO_DAEMON
        reporter.show([awaited], now=now())
        sleep(None)
        reporter.clear()


def until_accepted(
    context: Context, request: Callable[[], R], name: str = "", *, wait_s: float | None = None
) -> R:
    """Return `request()`, and repeat it while its refusal is temporary. `name`: of the program.
    `wait_s`: repeat it for so long after any conflict. Errors: as `Client.call`."""
    reporter = Reporter(context)
    deadline = math.inf
    timeout_s = wait_s or REPLY_TIMEOUT_S
    try:
        while True:
            try:
                return request()
            except Conflict as error:
                if not (wait_s or error.details.get(TEMPORARY)):
                    raise
                deadline = min(deadline, now() + timeout_s)  # a request may ask the user
                if now() > deadline:
                    error.hint = f"nothing has changed in {short_duration(timeout_s)}"
                    raise
                reporter.show([Activity(name=name, text=f"not yet: {error}")], now=now())
            sleep(None)
    finally:
        reporter.clear()


def until_hosts_started(context: Context, names: Collection[str] = ()) -> ProgramsResult:
    """Wait while one of these hosts, or any host, is starting. The leader limits that time for each
    of them. Returns the last reply."""
    reporter = Reporter(context)
    deadline = now() + REPLY_TIMEOUT_S
    try:
        while True:
            result = context.client.programs.list()
            awaited = [each for each in result.starting_hosts if not names or each in names]
            if not awaited or now() > deadline:
                return result
            note = say(Code.HOST_STARTING, host=", ".join(awaited))
            reporter.show([Activity(name="", text=note.text)], now=now())
            sleep(result)
    finally:
        reporter.clear()


def until(
    context: Context,
    classify: Callable[[ProgramsResult], Progress],
    name: str = "",
    meanwhile: Callable[[ProgramsResult | None], None] = sleep,
    host: str = "",
) -> tuple[ProgramsResult, bool]:
    """Ask for the state of this program, or of all, until `classify` returns "done" or "refused",
    or the change has stalled. Returns the last answer, and whether it is "done". `host`: only the
    activities of the instances there count."""
    reporter = Reporter(context)
    stall = Stall()
    recheck = Recheck()
    try:
        while True:
            result = call_with_retry(context, context.client.programs.list, name, reporter=reporter)
            progress = classify(result)
            if progress == "done":
                return result, True
            recheck.watch(result)
            instances = list(instances_of(result, host))
            awaited = awaited_everywhere(result, () if host else result.programs)
            current = activities(instances) + awaited
            is_hopeless = progress == "refused" and not awaited
            if progress == "busy":
                stall = Stall()
            elif is_hopeless or stall.is_too_long(current, now=now()):
                if not any(recheck.is_outdated(context, row) for row, _ in instances):
                    return result, False
                stall = Stall()
            reporter.show(current, now=now())
            meanwhile(result)
    finally:
        reporter.clear()


def awaited_everywhere(result: ProgramsResult, rows: Iterable[ProgramRow]) -> list[Activity]:
    """The waits for starting hosts of those programs that run everywhere. Such a host has no
    instance yet whose note could say so."""
    return [
        Activity(name=row.name, text=str(note))
        for row in rows
        if row.program is not None and row.program.is_wanted and row.program.everywhere
        if (note := awaited_hosts(row.program, result.starting_hosts))
    ]


def ask_hosts(context: Context, name: str) -> ExplainResult:
    """Ask all hosts about a program. If only one can run it, a note says so. Errors:
    NotDone if none can."""
    # Once the packages are installed on all hosts, a failover needs no index.
    result = _until_checked(context, name, (Code.BUILDING,))
    if step_of(result.reason) is not None:  # an older daemon takes that for a refusal
        return result
    if result.is_refused:
        raise NotDone(f"{name} waits: {result.note}", next_steps(result.program))
    if result.note:
        context.terminal.note(f"{name}: {result.note}")
        return result
    for choice in result.choices:
        if code_of(choice.reason) in FAILED_BUILDS:
            context.terminal.note(f"{name}: {choice.name} cannot take over: {choice.why_not}")
    return result


def _until_checked(context: Context, name: str, pending: Collection[Code]) -> ExplainResult:
    """The hosts' fresh replies, once none of them has a `pending` code, or the time for it has
    passed. A starting host is awaited only if no other one can run the program."""
    reporter = Reporter(context)
    deadline = now() + REPLY_TIMEOUT_S
    try:
        while True:
            result = call_with_retry(context, context.client.programs.explain, name)
            current = _checks_under_way(name, result, pending)
            if all(now() > deadline and each.timeout_s < math.inf for each in current):
                return result
            reporter.show(current, now=now())
            sleep(None)
    except KeyboardInterrupt:
        note_interruption(context, reporter, name)
        raise
    finally:
        reporter.clear()


def _checks_under_way(
    name: str, result: ExplainResult, pending: Collection[Code]
) -> list[Activity]:
    is_running = not result.is_refused and any(each.node for each in result.program.copies)
    has_host = is_running or not all(choice.why_not for choice in result.choices)
    current = []
    for choice in sorted(result.choices, key=lambda choice: choice.name):
        code = code_of(choice.reason)
        if code is Code.HOST_STARTING and not has_host:
            current.append(Activity(name=name, text=choice.why_not))
        elif code is Code.BUILDING and code in pending:  # the workers limit the time
            text = f"{choice.name} is {choice.why_not}"
            current.append(Activity(name=name, text=text, topic=choice.name, timeout_s=math.inf))
        elif code in pending:
            current.append(Activity(name=name, text=f"waiting for the check of {choice.name}"))
    return current


def note_interruption(context: Context, reporter: Reporter, name: str) -> None:
    """Say that Ctrl-C has ended only the waiting. `name`: "" for several programs."""
    reporter.clear()
    watch = f"muster ps {name}".rstrip()
    context.terminal.note(f"the deployment continues: {watch} shows it, and muster stop ends it")


def until_ended(
    context: Context, name: str, meanwhile: Callable[[ProgramsResult | None], None] = sleep
) -> ProgramsResult:
    """Wait for the end of a job, however long it runs. Errors: NotDone if no host takes one of its
    instances, or if another command stops or replaces it."""
    versions: set[int] = set()

    def classify(result: ProgramsResult) -> Progress:
        jobs = [row.program for row in result.programs if row.program is not None]
        versions.update(job.version for job in jobs if not job.has_schedule)
        if len(versions) > 1:
            what = f"{name} was replaced or restarted by another command, which ends this run"
            raise NotDone(what, f"muster logs {name} shows both runs")
        instances = list(instances_of(result))
        states = {instance.state for _, instance in instances}
        is_over = states <= {"done", "failed", "stopped"}
        if is_over and "stopped" in states and not any(job.is_wanted for job in jobs):
            raise NotDone(f"{name} was stopped by another command", f"muster start {name}")
        if states <= {"waiting"}:
            is_hopeless = instances and all(is_refused(*each) for each in instances)
            return "refused" if is_hopeless else "quiet"
        has_host = any(instance.node for _, instance in instances)
        if has_host or not states <= {"waiting", "done", "failed"}:
            return "busy"
        # A refusal is not final at once: the run that has just ended may have caused it.
        is_due = "waiting" in states or awaited_everywhere(result, result.programs)
        return "quiet" if is_due else "done"

    result, has_ended = until(context, classify, name, meanwhile)
    if not has_ended:
        current = activities(instances_of(result)) + awaited_everywhere(result, result.programs)
        raise stalled(current) or waits(name, result.programs)
    return result


def until_gone(context: Context, name: str) -> None:
    """Wait until no host has an instance of this program."""

    def classify(result: ProgramsResult) -> Progress:
        rows = (each for row in result.programs for each in (row, *row.jobs) if each.name == name)
        return "busy" if any(instance.node for row in rows for instance in row.copies) else "done"

    until(context, classify, name)


def for_each(context: Context, names: list[str], act: Callable[[str], int]) -> int:
    """Call `act` for every program, even if it fails for some. Programs with the same fault are
    together in one line. Returns the first exit code that is not 0."""
    codes = []
    failed = dict[str, list[str]]()
    for name in names:
        try:
            codes.append(act(name))
        except (NotFound, NotDone) as error:
            codes.append(exit_of(error))
            alike = failed.setdefault(str(error).replace(name, ""), [])
            alike.append(name)
            if len(alike) == 1:
                context.terminal.error(str(error), hint_of(error))
    for first, *others in failed.values():
        if others:
            context.terminal.error(f"{', '.join(others)}: the same as {first}")
    return next(filter(None, codes), Exit.OK)


def end_each(
    context: Context,
    method: Literal["programs.stop", "programs.remove"],
    names: list[str],
    done: Callable[[str], str],
) -> int:
    """End programs with this method, and print a message for each that has ended, which `done`
    makes. Returns the exit code."""

    def end(name: str) -> int:
        retries.end(context, method, name)
        until_gone(context, name)
        context.show(DoneResult(message=done(name)), render.done)
        return Exit.OK

    return for_each(context, names, end)


def until_empty(context: Context, host: str) -> None:
    """Wait until this host has no instance left. Errors: NotDone if some do not leave it; the other
    services have left by then."""
    reported: list[str] = []

    def left_in(result: ProgramsResult) -> list[tuple[ProgramRow, InstanceRow]]:
        """The proxies of databases only wait for the others."""
        left = list(instances_of(result, host))
        return [(row, each) for row, each in left if not is_proxy(row.program)] or left

    def classify(result: ProgramsResult) -> Progress:
        if not (left := left_in(result)):
            return "done"
        jobs = {row.name: row for row, _ in left if row.program and row.program.task.once}
        if any(_cannot_leave(*each) for each in left):
            is_over = all(row.name in jobs or _cannot_leave(row, each) for row, each in left)
            return "refused" if is_over else "quiet"
        if len(jobs) == len(left) and not reported:
            names = ", ".join(jobs)
            reported.append(names)
            context.terminal.note(f"waits for the end of {names}: muster stop ends it now")
        # A run that takes longer than the time until the next one may have hung.
        is_job = any(not row.program.cron or row.next_wall for row in jobs.values() if row.program)
        return "busy" if is_job else "quiet"

    result, is_empty = until(context, classify, host=host)
    if not is_empty:
        raise _not_empty(host, result, left_in(result))


def _not_empty(
    host: str, result: ProgramsResult, left: Sequence[tuple[ProgramRow, InstanceRow]]
) -> NotDone:
    """The error for the instances that are `left` on this host."""
    if any(each.name == host and not each.is_drained for each in result.hosts):
        return NotDone(f"{host} is no longer drained, and keeps its programs", "muster events")
    is_hopeless = any(_cannot_leave(*each) for each in left)
    if not is_hopeless and (error := stalled(activities(left))):
        return error
    lines = [
        f"{row.name} stays on {host}: {instance.note or instance.state}" for row, instance in left
    ]
    hint = f"{host} stays drained, and is emptied as soon as possible; or: muster stop NAME"
    return NotDone("\n".join(lines), hint)


def _cannot_leave(row: ProgramRow, instance: InstanceRow) -> bool:
    """Whether no other host takes an instance. Waiting for its health check would not change that,
    unless it has a volume, which is replicated once it has started."""
    if is_database_address(row.program):
        return False  # all hosts refuse it until the next primary is promoted
    if instance.state == "starting" and row.program is not None and row.program.data is None:
        return instance.is_refused and step_of(instance.reason) is None
    return is_refused(row, instance)


def instances_of(
    result: ProgramsResult, host: str = ""
) -> Iterator[tuple[ProgramRow, InstanceRow]]:
    """All instances with their programs, or those on this host."""
    for row in result.programs:
        yield from ((row, instance) for instance in row.copies if host in ("", instance.node))


def stalled(current: Sequence[Activity]) -> NotDone | None:
    """The error for activities that have not advanced for too long; None if there are none."""
    if not current:
        return None
    waited = short_duration(max(each.timeout_s for each in current))
    lines = [
        f"{each.name}: {each.text}{f' ({each.detail})' if each.detail else ''}" for each in current
    ]
    lines.append(f"this has not advanced for {waited}: {OPEN}")
    return NotDone("\n".join(lines), f"the cluster goes on: muster ps {current[0].name}")


def waits(name: str, rows: Sequence[ProgramRow], reason: str = "") -> NotDone:
    """The error for a program that gets no host. `rows`: its row, if it has one. `reason`: "" for
    the reason in its notes."""
    if not rows or rows[0].program is None:
        return NotDone(f"{name} was removed", "")
    instances = sorted(rows[0].copies, key=lambda instance: bool(instance.node))
    reason = reason or next((each.note for each in instances if each.note), "no host runs programs")
    if any(instance.node for instance in instances):
        hint = f"the new version takes over once a host can run it: muster explain {name}"
        return NotDone(f"{name} runs on as before: {reason}", hint, is_about_hosts=True)
    return NotDone(f"{name} waits: {reason}", next_steps(rows[0]), is_about_hosts=True)


def next_steps(row: ProgramRow) -> str:
    """The hint for a program that no host can run."""
    explain = f"muster explain {row.name} shows all hosts"
    return joined(file_hint(row.program), explain, how_to_change(row))


def how_to_change(row: ProgramRow) -> str:
    """Only a file can declare a group."""
    return BY_APPLY if row.program is not None and is_group(row.program.task) else BY_RUN
