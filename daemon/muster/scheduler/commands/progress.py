"""What the cluster is doing for a program, and how a command that waits shows it.

A terminal gets one line that changes, with a bar if a total is known. Without a terminal, each
piece of news is one line on standard error.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from muster.control.cli import render
from muster_protocol.programs.overlap import Role, member_in
from muster_protocol.programs.postgres.declaration import is_database, is_database_address
from muster_protocol.programs.reasons import LIMITED_WAITS, Code, code_of, detail_of
from muster_protocol.programs.rollouts import UP_S, deadline_s
from muster_protocol.scheduler.overview import SLOW_STOP_S
from muster_protocol.scheduler.progress_notes import step_of
from muster_protocol.units import short_duration

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.control.programs import InstanceRow, ProgramRow
    from muster_protocol.programs.records import Program

REPLY_TIMEOUT_S: Final = 120.0
"""How long a command waits for hosts that check a program, or that may be dead. A lease ends after
12 s, and a check on a host with a load of 60 has taken 30 s."""

WORK_TIMEOUT_S: Final = 600.0
"""How long it waits for a copy that does not advance, or for a start or a stop, besides the times
that the program declares. Verifying a large volume takes minutes."""

PULL_TIMEOUT_S: Final = 3_660.0
"""A worker gives a pull an hour, and reports no progress."""

CHANGE_DELAY_S: Final = 1.5
"""Without a terminal, shorter activities are not worth a line."""

DETAIL_DELAY_S: Final = 10.0
"""After this time, the user may wonder whether something is wrong, and gets the details."""

REPEAT_INTERVAL_S: Final = 30.0
"""Without a terminal, a long copy gets a line with its new numbers so often."""

DETAILS_MAX: Final = 5
"""Lines with different details of one activity. A health check may answer differently each time."""


class Activity(msgspec.Struct, frozen=True, kw_only=True):
    """Something that is under way for the program `name`.

    `timeout_s`: how long it may take without advancing. `done`, `total`: for a bar; 0 if unknown.
    `topic`: equal for texts that are one piece of news; "" for the text itself. `is_routine`: it
    is a part of every start, so only a terminal shows it. `short`: replaces `text` on a terminal,
    where another activity needs the space. `delay_s`: without a terminal, a shorter one is not
    shown.
    """

    name: str
    text: str
    timeout_s: float = REPLY_TIMEOUT_S
    done: int = 0
    total: int = 0
    topic: str = ""
    detail: str = ""
    short: str = ""
    is_routine: bool = False
    delay_s: float = CHANGE_DELAY_S


def activities(instances: Iterable[tuple[ProgramRow, InstanceRow]]) -> list[Activity]:
    """What is under way for these instances, each thing once."""
    found = (activity_of(row, instance) for row, instance in instances)
    return list(dict.fromkeys(each for each in found if each is not None))


def activity_of(row: ProgramRow, instance: InstanceRow) -> Activity | None:
    """What is under way for an instance; None if nothing is."""
    name = row.name
    node = instance.node
    if code_of(instance.reason) is Code.UNRESPONSIVE:
        return Activity(name=name, text=f"{node} does not answer: waiting for the failover")
    is_copying = code_of(instance.reason) is Code.COPYING
    if instance.state == "stopping" and instance.volume_bytes and not is_copying:
        total = instance.volume_bytes if instance.missing_bytes else 0
        done = total - instance.missing_bytes  # of the final snapshot, which the note describes
        return Activity(
            name=name, text=instance.note, timeout_s=WORK_TIMEOUT_S, done=done, total=total
        )
    if instance.state == "stopping" or instance.is_leaving:
        stop_s = row.program.task.stop_within_s if row.program is not None else 0.0
        limit = f", for up to {short_duration(stop_s)}" if stop_s > SLOW_STOP_S else ""
        text = f"stopping on {node}{limit}"
        return Activity(name=name, text=text, timeout_s=WORK_TIMEOUT_S + stop_s)
    if (noted := _noted(row, instance)) is not None:
        return noted
    if row.program is None:
        return None
    if instance.state == "starting":
        return _starting(name, row.program, instance)
    if instance.state == "waiting" and not instance.note:
        return Activity(name=name, text="waiting for a host")
    is_outdated = instance.state == "running" and instance.version != row.program.version
    if is_database(row.program) and is_outdated and instance.note and not instance.is_refused:
        return Activity(name=name, text=f"{node} waits: {instance.note}")
    task = row.program.task
    is_young = instance.state == "running" and (instance.age_s or 0.0) < UP_S
    if is_young and not (task.once or task.agent):
        return Activity(name=name, text=f"watching its first seconds on {node}", is_routine=True)
    return None


def _noted(row: ProgramRow, instance: InstanceRow) -> Activity | None:
    """The activity that the note of an instance reports, or else its members."""
    name = row.name
    if code_of(instance.reason) in LIMITED_WAITS:
        return Activity(name=name, text=instance.note, timeout_s=math.inf)
    if code_of(instance.reason) is Code.AWAITS_RUN:
        # A run that takes longer than the time until the next one may have hung.
        is_late = any(job.state == "running" and job.next_wall is None for job in row.jobs)
        return Activity(
            name=name, text=instance.note, timeout_s=WORK_TIMEOUT_S if is_late else math.inf
        )
    if is_database_address(row.program) and code_of(instance.reason) is Code.NO_OTHER_HOST:
        return Activity(name=name, text="waiting for the next primary", detail=instance.note)
    if code_of(instance.reason) is Code.HOST_STARTING:
        return Activity(
            name=name, text=instance.note, detail=f"so far: {detail_of(instance.reason)}"
        )
    is_in_image = row.program is not None and row.program.image_rules is not None
    size = instance.volume_bytes
    step = step_of(instance.reason, pulling=instance.pulling, size_bytes=size)
    if step is None:
        return _overlap(row, instance) or _stopping_member(row, instance)
    if step.kind == "queue":  # the jobs before it may run for days
        return Activity(name=name, text=step.text, timeout_s=math.inf)
    if step.kind == "convert":  # a large volume takes hours
        return Activity(name=name, text=step.text, timeout_s=math.inf, topic=step.kind)
    if step.kind == "check":
        return Activity(name=name, text=step.text)
    timeout_s = PULL_TIMEOUT_S if step.kind == "pull" else WORK_TIMEOUT_S
    total = size if instance.missing_bytes else 0  # else the sender has not begun, or verifies
    done = max(0, total - instance.missing_bytes)
    is_build = code_of(instance.reason) is Code.BUILDING  # each of its steps is worth a line
    topic = re.sub(r"\d+ s|: \d+%", "", step.text) if is_build else step.kind
    text = step.text
    if step.kind == "copy" and is_in_image and not total:
        text = "updating and verifying its replica"
        topic = "verify"
    return Activity(name=name, text=text, timeout_s=timeout_s, done=done, total=total, topic=topic)


def _overlap(row: ProgramRow, instance: InstanceRow) -> Activity | None:
    """The step of a release with `start-first`."""
    name, program = row.name, row.program
    if program is None:
        return None
    timeout_s = WORK_TIMEOUT_S + deadline_s(program) + program.task.stop_within_s
    for member in instance.members:
        own = member_in(member.name)
        if member.role == Role.OLD and instance.version != program.version:
            text = f"waiting until {member.name} has finished its requests on {instance.node}"
            return Activity(name=name, text=text, timeout_s=timeout_s)
        if member.role == Role.CANDIDATE and member.state in ("starting", "running", "stopping"):
            verb = "stopping" if member.state == "stopping" else "starting"
            text = f"{verb} {own} on {instance.node}, while the old version serves"
            detail = member.problem and f"so far: {member.problem}"
            return Activity(name=name, text=text, timeout_s=timeout_s, detail=detail)
    return None


def _stopping_member(row: ProgramRow, instance: InstanceRow) -> Activity | None:
    """A member that is replaced, such as a worker, may need all of its `stop-after`."""
    names = [each.name for each in instance.members if each.state == "stopping" and not each.role]
    if row.program is None or not names:
        return None
    text = f"stopping {', '.join(names)} on {instance.node}"
    timeout_s = WORK_TIMEOUT_S + row.program.task.stop_within_s
    return Activity(name=row.name, text=text, timeout_s=timeout_s)


def _starting(name: str, program: Program, instance: InstanceRow) -> Activity:
    checks = [task.health for task in (program.task, *program.task.members) if task.health]
    declared_s = program.healthy_within_s + sum(
        check.start_period_s + check.failures * (check.every_s + check.within_s) for check in checks
    )
    result = detail_of(instance.reason) or instance.note
    return Activity(
        name=name,
        text=f"{'waiting for its health check' if checks else 'starting'} on {instance.node}",
        timeout_s=WORK_TIMEOUT_S + declared_s,
        topic=f"starting on {instance.node}",
        detail=f"so far: {result}" if result else "",
    )


def unhealthy(row: ProgramRow, instance: InstanceRow) -> Activity:
    """The activity of an instance on trial that runs, but has a problem."""
    assert row.program is not None
    starting = _starting(row.name, row.program, instance)
    return msgspec.structs.replace(starting, text=f"not healthy yet on {instance.node}")


class Reporter:
    """Shows the activities of one wait. With `--json`, it shows nothing."""

    def __init__(self, context: Context) -> None:
        self._terminal = context.terminal
        self._is_silent = context.as_json
        self._since: dict[tuple[str, str], float] = {}
        """When each present activity began."""
        self._reported: dict[tuple[str, str], set[str]] = {}
        """The details with which each activity was printed; "" for none."""
        self._last_lines: dict[tuple[str, str], tuple[str, float]] = {}
        """The text with which each activity was printed last, and when."""

    def show(self, current: Sequence[Activity], *, now: float) -> None:
        """These are all activities now."""
        if self._is_silent:
            return
        self._since = {_key(each): self._since.get(_key(each), now) for each in current}
        parts: dict[str, list[str]] = {}
        last = {each.name: each for each in current}
        for each in current:
            age_s = now - self._since[_key(each)]
            has_detail = bool(each.detail) and age_s >= DETAIL_DELAY_S
            text = f"{each.text} ({each.detail})" if has_detail else each.text
            if each is last[each.name]:
                parts.setdefault(each.name, []).append(text)
            elif each.total or not each.is_routine:  # else "starting" beside "stopping"
                parts.setdefault(each.name, []).append(each.short or text)
            if age_s >= each.delay_s and not each.is_routine and not self._terminal.is_terminal:
                self._report(each, text, each.detail if has_detail else "", now)
        counted = next((each for each in current if each.total), None)
        bar = f"{render.bar(counted.done, counted.total)} " if counted is not None else ""
        lines = [_named(name, "; ".join(texts)) for name, texts in parts.items()]
        self._terminal.progress(bar + "; ".join(lines))

    def _report(self, activity: Activity, text: str, detail: str, now: float) -> None:
        reported = self._reported.setdefault(_key(activity), set())
        news = re.sub(r"[\d.]+", "", detail)  # other numbers are no news
        last_text, last_at = self._last_lines.get(_key(activity), (activity.text, now))
        has_advanced = activity.text != last_text and now - last_at >= REPEAT_INTERVAL_S
        if has_advanced or (news not in reported and len(reported) <= DETAILS_MAX):
            reported.add(news)
            self._last_lines[_key(activity)] = activity.text, now
            self._terminal.note(_named(activity.name, text))

    def clear(self) -> None:
        """Remove the line of progress."""
        self._terminal.progress("")


def _named(name: str, text: str) -> str:
    return f"{name}: {text}" if name else text


def _key(activity: Activity) -> tuple[str, str]:
    return activity.name, activity.topic or activity.text
