"""When a program with a cron expression is due.

The newest planned time counts. If a run was missed, because no host could start it, it starts as
soon as one can, unless the next one is due by then. So a cluster that was off over a weekend does
not start sixty runs on Monday.

`cronsim` computes the times as Debian's cron does, also where the clocks change: a job at a fixed
time between 2 and 3 o'clock runs once in the night in which that hour is missing, and once where it
comes twice.
"""

from __future__ import annotations

import datetime as dt
import functools
import hashlib
import itertools
import math
import re
from collections.abc import Iterator
from typing import Final
from zoneinfo import ZoneInfo

import msgspec
from cronsim import CronSim, CronSimError

from muster_protocol.errors import UsageError
from muster_protocol.programs.records import PROGRAMS_MAX, Allocation, Program

MISSED_MAX: Final = 100
"""More missed runs than this are not counted."""


STEPS_MAX: Final = {"minute": 60, "hour": 24, "day": 31, "month": 12, "day of the week": 7}
"""The fields of a cron expression, each with its longest step."""


class Due(msgspec.Struct, frozen=True):
    """A run that should start now. `missed`: how many runs before it never started."""

    planned: float
    missed: int


class ReportedMisses(msgspec.Struct, frozen=True):
    """The last report of an instance's missed runs. `planned`: the newest run that was due then.
    `at`: when that was."""

    planned: float = 0.0
    at: float = -math.inf


def delay_of(name: str, longest_s: float) -> float:
    """How much later than planned the runs of this program begin: always the same, in whole
    seconds, so that no rounding makes a run due twice."""
    digest = int.from_bytes(hashlib.blake2b(name.encode(), digest_size=8).digest())
    return float(digest % (int(longest_s) + 1))


@functools.lru_cache(4 * PROGRAMS_MAX)
def next_run(cron: str, zone: str, *, after: float, delay_s: float = 0.0) -> float:
    """The next planned time after `after`, both in seconds since 1970. The leader asks for the same
    ones several times a second, and computing one takes up to a millisecond. `delay_s`: each run is
    planned so much later than `cron` says.

    Errors: UsageError if no time follows from these.
    """
    try:
        return next(_times_after(cron, zone, after - delay_s)) + delay_s
    except CronSimError as error:
        raise UsageError(f"cron {cron!r}: {error}") from error
    except StopIteration as error:
        raise UsageError(f"cron {cron!r}: there is no such day") from error
    except (KeyError, OSError, ValueError) as error:
        raise UsageError(f"time zone {zone!r} is unknown here") from error


def why_no_step(cron: str) -> str:
    """Why this schedule has other times than its steps say; "" if they are right. cron runs
    `*/90 * * * *` every hour, because its minutes begin anew then. Programs that were declared
    before this was refused keep such times."""
    for field, (name, longest) in zip(cron.split(), STEPS_MAX.items(), strict=False):
        for step in re.findall(r"/([0-9]+)", field):
            if int(step) > longest:
                return f"cron {cron!r}: a step of the {name} is at most {longest}, not {step}"
    return ""


def why_never(cron: str, zone: str) -> str:
    """Why this schedule is never due here; "" if it is. Hosts may know different time zones."""
    try:
        next_run(cron, zone, after=0.0)
    except UsageError as error:
        return str(error)
    return ""


def due(cron: str, zone: str, *, after: float, now: float, delay_s: float = 0.0) -> Due | None:
    """The newest planned time after `after` that has come, or None."""
    if why_never(cron, zone) or now < next_run(cron, zone, after=after, delay_s=delay_s):
        return None
    after = after - delay_s
    now = now - delay_s
    # Forwards, as the runs were planned: backwards, `cronsim` finds other times where the clocks
    # change by half an hour.
    times = _times_after(cron, zone, after)
    runs = list(itertools.islice(itertools.takewhile(lambda at: at <= now, times), MISSED_MAX + 1))
    if len(runs) <= MISSED_MAX:
        return Due(runs[-1] + delay_s, len(runs) - 1)
    newest = next(_times(cron, zone, now + 1e-6, is_backwards=True))
    return Due(newest.timestamp() + delay_s, MISSED_MAX)


def run_due(program: Program, allocation: Allocation, wall: float, boot: str = "") -> Due | None:
    """The run of a schedule that should start now, or one that a user has asked for. `boot`: the
    current boot id of the instance's host, for a job at boot."""
    if program.asked_wall > allocation.due_wall:
        return Due(program.asked_wall, missed=0)
    if program.is_paused:
        return None
    if program.at_boot:
        return Due(wall, missed=0) if boot not in ("", allocation.boot) else None
    after = max(allocation.due_wall, program.declared_wall)  # a new schedule has missed nothing
    return due(program.cron, program.zone, after=after, now=wall, delay_s=program.delay_s)


def _times_after(cron: str, zone: str, after: float) -> Iterator[float]:
    """From a start in the hour that comes again, `cronsim` also gives times of the first one."""
    times = (time.timestamp() for time in _times(cron, zone, after, is_backwards=False))
    return (time for time in times if time > after)


def _times(cron: str, zone: str, start: float, *, is_backwards: bool) -> CronSim:
    if len(cron.split()) != 5:
        raise CronSimError("it needs five fields: minute, hour, day, month, day of the week")
    return CronSim(cron, dt.datetime.fromtimestamp(start, ZoneInfo(zone)), reverse=is_backwards)
