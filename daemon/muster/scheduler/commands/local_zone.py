"""Finds the name of this machine's time zone, for a schedule that names none.

The C library takes its rules from `TZ`, or else from /etc/localtime, and needs no name for them.
Names are only hints: /etc/timezone may be stale, and a mount into a container replaces the file
behind a link. So a name counts only if its rules are those in force. The rules of a name come from
the package `tzdata` first, which no such mount reaches.
"""

from __future__ import annotations

import importlib.resources
import io
import itertools
import os
import re
import struct
import zoneinfo
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from muster_protocol.errors import UsageError

COMPARED: Final = timedelta(days=2 * 366)
"""Zones count as equal if their clocks agree for so long from now on."""
STEPS: Final = timedelta(days=7), timedelta(minutes=30)
"""The first pass rules out most zones quickly. Clocks change on a half hour."""

_BELOW_DATABASE: Final = re.compile(r".*/zoneinfo[^/]*/(?:posix/)?(.+)")
_FIXED_UTC: Final = re.compile(r"(UTC|GMT)[+-]?0+|")


def host_zone(variable: str | None = None, *, etc: Path = Path("/etc")) -> str:
    """The name of the time zone in force. `variable`: the value of TZ, if it is set. Errors:
    UsageError if no name fits."""
    if variable is None or variable in (":", "localtime", ":localtime"):
        file = etc / "localtime"
        if not os.path.lexists(file):
            return "UTC"
    else:
        name = variable.removeprefix(":").removeprefix("posix/")
        if _FIXED_UTC.fullmatch(name):
            return "UTC"
        if not os.path.isabs(name):
            if _rules_of(name) is None:
                raise _unknown(f"TZ={variable} is no name of a zone")
            return name
        file = Path(name)
    content = _content(file)
    if (rules := _parsed(content)) is None:
        raise _unknown(f"{file} cannot be read")
    linked = [found[1]] if (found := _BELOW_DATABASE.fullmatch(os.path.realpath(file))) else []
    for name in itertools.chain(linked, _candidates(content, etc)):
        if (named := _rules_of(name)) is not None and _agree(named, rules):
            return name
    if linked and linked[0] in _places():  # the system's rules are older or newer than `tzdata`
        return linked[0]
    raise _unknown(f"{file} matches no known zone")


def _unknown(reason: str) -> UsageError:
    return UsageError(
        f"this machine's time zone is unclear ({reason}): name the schedule's with `--zone`, or "
        "with `zone` in a file"
    )


def _candidates(content: bytes, etc: Path) -> Iterator[str]:
    """The names that a zone file may have, the most likely first. Zones that agree today may part
    later, so the original of a copy comes before a name that is only written down."""
    written = _content(etc / "timezone").decode(errors="replace").split()[:1]
    for name in (*written, "UTC", *_places(), *_packaged("../zones").decode().split()):
        files = (_packaged(name), *(_content(Path(folder, name)) for folder in zoneinfo.TZPATH))
        if content in files:
            yield name
    yield from (*written, "UTC")


def _places() -> list[str]:
    """The zones that are named after a city, without their older names."""
    lines = _packaged("zone.tab").decode().splitlines()
    return [line.split("\t")[2] for line in lines if not line.startswith("#")]


def _content(file: Path) -> bytes:
    """Empty if there is no such file."""
    try:
        return file.read_bytes()
    except (OSError, ValueError):
        return b""


def _packaged(name: str) -> bytes:
    return _content(Path(str(importlib.resources.files("tzdata.zoneinfo")), name))


def _rules_of(name: str) -> zoneinfo.ZoneInfo | None:
    try:
        system = zoneinfo.ZoneInfo(name)
    except (KeyError, OSError, ValueError):
        return None
    return _parsed(_packaged(name)) or system


def _parsed(content: bytes) -> zoneinfo.ZoneInfo | None:
    """None if it is no zone file. The parser would wait for ever for the last newline."""
    try:
        return zoneinfo.ZoneInfo.from_file(io.BytesIO(content + b"\n"))
    except (ValueError, IndexError, AssertionError, struct.error):
        return None


def _agree(one: zoneinfo.ZoneInfo, other: zoneinfo.ZoneInfo) -> bool:
    now = datetime.now(UTC)
    moments = (now + step * index for step in STEPS for index in range(COMPARED // step))
    return all(at.astimezone(one).utcoffset() == at.astimezone(other).utcoffset() for at in moments)
