"""Reads the points in time that users type, for options such as `--since` and `--at`."""

from __future__ import annotations

import argparse
import contextlib
import re
import time
from typing import Final

from muster.control.cli.parser import seconds
from muster.control.cli.render import local_time
from muster_protocol.errors import UsageError

AGE_MAX_S: Final = 1e12
"""The largest age. Users write `--since 9999w` to see everything."""

PRESENT_S: Final = 10.0

FUTURE: Final = "--since is in the future: give a date, or 'yesterday 16:13'"

AGE: Final = r"(\S+?) *([smhdw]|(?:sec|second|min|minute|hour|day|week)s?)(?: ago)?"

DATE_AND_TIME: Final = r"""(?x)
    (\d{4}-?\d\d-?\d\d | \d{4}-?W\d\d(-?\d)?)
    ([^\d+] \d\d (:?\d\d (:?\d\d ([.,]\d+)?)? | (?!-\d\d$)) (\ ?(Z | [+-][\d:]+))?)?
"""
"""`fromisoformat` accepts more, but reads `10.30` as 10:00, and `10-15` as 10:00 in a time zone."""

TIME_OF_DAY: Final = r"\d?\d:\d\d(:\d\d)?( ?(Z|UTC))?"


def moment(text: str) -> float:
    """The wall seconds of an age such as `2h`, of a date and time, or of a time of today or
    `yesterday`. Without a zone, times are local. Errors: ArgumentTypeError."""
    return _moment(text.strip(), today=time.time())


def _moment(text: str, *, today: float, days: int = 0) -> float:
    """A time without a date is so many `days` after the day of the moment `today`."""
    import datetime

    with contextlib.suppress(argparse.ArgumentTypeError, ValueError, OverflowError, OSError):
        if age := re.fullmatch(AGE, text):
            return time.time() - seconds(age[1] + age[2][0], longest_s=AGE_MAX_S)
        full = re.sub(r"(^|[ T])(\d:)", r"\g<1>0\2", text).replace(" UTC", "Z")
        if found := re.fullmatch(rf"(today |yesterday |)({TIME_OF_DAY})", full):
            zone = datetime.UTC if full.endswith("Z") else None
            date = datetime.datetime.fromtimestamp(today, zone).date()
            full = f"{date + datetime.timedelta(days - (found[1] == 'yesterday '))} {found[2]}"
        if re.fullmatch(DATE_AND_TIME, full):
            return datetime.datetime.fromisoformat(full).timestamp()
    examples = "30s, 10m, 2h, 3d, 16:13, 'yesterday 16:13', 2026-11-29, '2026-11-29 03:00'"
    raise argparse.ArgumentTypeError(f"{text!r} is not a valid time; examples: {examples}")


def search_time(text: str) -> str:
    """A `moment` for `period`. A search also takes what would be too vague for a restore, and the
    Unix times of its own JSON. Errors: ArgumentTypeError."""
    import datetime

    text = text.strip()
    if re.fullmatch(r"\d{10}(\.\d+)?", text):
        return datetime.datetime.fromtimestamp(float(text), datetime.UTC).isoformat()
    words = {"now": "0.001s", "today": "today 00:00:00", "yesterday": "yesterday 00:00:00"}
    moment(text := words.get(text, text))
    return text


def period(since: str | None, until: str | None, *, follows: bool) -> tuple[float, float]:
    """The wall times of `--since` and `--until`; 0 for a missing one. An end without a date is on
    the day of the beginning, or after its midnight, and in UTC if that is. Errors: UsageError if
    nothing lies between."""
    start = 0.0 if since is None else max(moment(since), 1.0)
    if until is None:
        return start, 0.0
    if follows:
        raise UsageError("--follow has no end: leave out --until")
    end = moment(until)
    if since and re.fullmatch(TIME_OF_DAY, until) and not re.fullmatch(AGE, since):
        if since.endswith("UTC") and until[-1].isdecimal():
            until += " UTC"
        end = _moment(until, today=start)
        if end < start and not re.fullmatch(TIME_OF_DAY, since):
            end = _moment(until, today=start, days=1)
    if end == start and re.search(r"(^|[ T])\d?\d:\d\d(?!:)", until):
        end += 60.0  # "at 16:13"
    if end <= start:
        raise UsageError(f"--until {until} is not later than --since {since or 1970}")
    return start, end


def typed_time(wall: float) -> str:
    """A text for `moment`. In the hour that repeats after summer time, it has an offset."""
    text = local_time(wall)
    return text if moment(text) > wall - 1 else text + time.strftime(" %z", time.localtime(wall))


def gap_text(node: str, wall: float, text: str) -> str:
    """A note on lines that a search lacks. That on a host without an answer has the present time,
    which says nothing about its lines."""
    is_present = abs(time.time() - wall) < PRESENT_S
    return f"{node}: {text}" if is_present else f"{node}, {local_time(wall)}: {text}"
