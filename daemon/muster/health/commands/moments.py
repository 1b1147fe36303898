"""Reads the points in time that users type, for options such as `--since` and `--at`."""

from __future__ import annotations

import argparse
import contextlib
import re
import time
from typing import Final

from muster.control.cli.parser import seconds
from muster_protocol.errors import UsageError

AGE_MAX_S: Final = 1e12
"""The largest age. Users write `--since 9999w` to see everything."""

AGE: Final = r"(\S+?) *([smhdw]|(?:sec|second|min|minute|hour|day|week)s?)(?: ago)?"

DATE_AND_TIME: Final = r"""(?x)
    (\d{4}-?\d\d-?\d\d | \d{4}-?W\d\d(-?\d)?)
    ([^\d+] \d\d (:?\d\d (:?\d\d ([.,]\d+)?)? | (?!-\d\d$)) (\ ?(Z | [+-][\d:]+))?)?
"""
"""`fromisoformat` accepts more, but reads `10.30` as 10:00, and `10-15` as 10:00 in a time zone."""


def moment(text: str) -> float:
    """The wall seconds of an age such as `2h`, of a date and time, or of a time of today or
    `yesterday`. Without a zone, times are local. Errors: ArgumentTypeError."""
    import datetime

    now = time.time()
    with contextlib.suppress(argparse.ArgumentTypeError, ValueError, OverflowError, OSError):
        if age := re.fullmatch(AGE, text.strip()):
            return now - seconds(age[1] + age[2][0], longest_s=AGE_MAX_S)
        full = re.sub(r"(^|[ T])(\d:)", r"\g<1>0\2", text.strip()).replace(" UTC", "Z")
        for word, days in (("today", 0), ("yesterday", 1)):
            date = datetime.date.fromtimestamp(now) - datetime.timedelta(days)
            full = re.sub(rf"^{word}\b", date.isoformat(), full)
        if re.fullmatch(r"\d\d:\d\d(:\d\d)?", full):
            full = time.strftime("%Y-%m-%d ", time.localtime(now)) + full
        if re.fullmatch(DATE_AND_TIME, full):
            return datetime.datetime.fromisoformat(full).timestamp()
    raise argparse.ArgumentTypeError(
        f"{text!r} is not a valid time; examples: 30s, 10m, 2h, 3d, 2026-11-29, '2026-11-29 03:00'"
    )


def check_period(since: float | None, until: float | None, *, follows: bool) -> None:
    """Errors: UsageError if `--until` leaves nothing to show."""
    if until is None:
        return
    if follows:
        raise UsageError("--follow has no end: leave out --until")
    if until <= max(since or 0.0, 0.0):
        raise UsageError("--until has to be later than --since; 16:13 means 16:13:00 of today")
