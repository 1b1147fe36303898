"""Targets: the latency and the share of errors that the calls of an agent have to meet."""

from __future__ import annotations

import re
from typing import Final

import msgspec

from muster_protocol.errors import UsageError
from muster_protocol.programs.records import Program

_NUMBER: Final = r"([0-9]{1,9}(?:\.[0-9]{1,9})?)"
_TARGET: Final = re.compile(rf" *{_NUMBER} *% +(?:errors|in +{_NUMBER} *(ms|s|m)) *")
_UNITS_S: Final = {"ms": 0.001, "s": 1.0, "m": 60.0}


class CallTarget(msgspec.Struct, frozen=True):
    """At least `percent` of the calls end within `within_s`. Without that: at most so many fail."""

    percent: float
    within_s: float | None = None


def parse_target(text: str) -> CallTarget:
    """Errors: UsageError."""
    found = _TARGET.fullmatch(text)
    if found is None or float(found[1]) > 100:
        raise UsageError(f"{text!r} is no target: write '99% in 100ms' or '1% errors'")
    within_s = float(found[2]) * _UNITS_S[found[3]] if found[2] else None
    return CallTarget(float(found[1]), within_s)


def why_no_targets(program: Program) -> str:
    """Why this program cannot have its targets; "" if it can."""
    if program.targets and program.task.agent is None:
        return "only an agent has a `target`: muster does not see the requests of other programs"
    try:
        for text in program.targets:
            parse_target(text)
    except UsageError as error:
        return str(error)
    return ""
