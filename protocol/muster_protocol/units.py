"""Formats durations, sizes and numbers for people. The short forms are for tables."""

from __future__ import annotations

import math
from typing import Final

_SPANS: Final = ((86_400.0, "days"), (3_600.0, "hours"), (60.0, "minutes"), (1.0, "seconds"))
_SIZES: Final = ((2.0**30, "GiB"), (2.0**20, "MiB"), (2.0**10, "KiB"))
TWO: Final = 1.95
"""From two of a unit on, times are given in it: "90 minutes", but "2 hours"."""


def format_number(value: float) -> str:
    """Two digits, and all before the point: "0.38", "3.8", "38", "380"."""
    if abs(value) >= 9.95:
        return f"{value:.0f}"
    return f"{value:.1f}".removesuffix(".0") if abs(value) >= 1 else f"{value:.2g}"


def format_duration(seconds: float) -> str:
    """A time: "38 ms", "90 seconds", "5 days"."""
    size, name = duration_unit(seconds)
    number = format_number(seconds / size)
    return "1 second" if (number, name) == ("1", "seconds") else f"{number} {name}"


def format_duration_range(low_s: float, high_s: float) -> str:
    """A time that is not known exactly: "6 to 9 hours"."""
    size, name = duration_unit(max(low_s, 120.0))  # nobody can act on seconds
    low = int(low_s / size)
    high = math.ceil(high_s / size)
    return f"{low} to {high} {name}" if low else f"less than {max(high, 2)} {name}"


def duration_unit(seconds: float) -> tuple[float, str]:
    """The unit that suits a time of this length, in seconds and by name: (60.0, "minutes")."""
    if seconds < 1.0:
        return 0.001, "ms"
    return next((row for row in _SPANS if seconds >= TWO * row[0]), _SPANS[-1])


def rounded_duration(seconds: float) -> str:
    """A duration in whole units, such as `4 h`."""
    for unit_s, unit in ((86_400, "days"), (3_600, "h"), (60, "min")):
        if seconds >= 2 * unit_s or (seconds >= unit_s and unit != "days"):
            return f"{seconds / unit_s:.0f} {unit}"
    return f"{max(0.0, seconds):.0f} s"


def short_duration(seconds: float) -> str:
    """`1.2 s`, `45 s`, `12 min`, `5.0 h`, `3.1 d`."""
    if seconds < 10:
        return f"{max(0.0, seconds):.1f} s"
    for limit_s, unit_s, form in ((120, 1, "{:.0f} s"), (7200, 60, "{:.0f} min")):
        if seconds < limit_s:
            return form.format(seconds / unit_s)
    return f"{seconds / 3600:.1f} h" if seconds < 48 * 3600 else f"{seconds / 86_400:.1f} d"


def format_size(count: float) -> str:
    """Bytes: "512 bytes", "1.5 KiB", "12 GiB"."""
    size, name = next((row for row in _SIZES if count >= row[0]), (1.0, "bytes"))
    return f"{format_number(count / size)} {name}"


def short_size(count: int) -> str:
    """Bytes: `512 B`, `1.5 KiB`, `12.0 MiB`."""
    if count < 1024:
        return f"{count} B"
    return f"{count / 1024:.1f} KiB" if count < 1024 * 1024 else f"{count / 1024 / 1024:.1f} MiB"


def mib(size: int) -> str:
    """A size as text."""
    return f"{size / 2**20:.0f} MiB"
