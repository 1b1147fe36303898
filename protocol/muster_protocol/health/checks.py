"""Checks of the administrator: when is a failed one a problem?

A check is a command with the exit codes of Nagios plugins: 0 fine, 1 warning, 2 critical, all else
unknown. As in Nagios, a first failure is *soft*: the check runs again a minute later, and it is a
problem after some failures in a row. One success ends the problem.
"""

from __future__ import annotations

import shlex
from typing import Annotated, Final

import msgspec

from muster_protocol.health.problems import Problem
from muster_protocol.health.sign_rules import ERROR, MINUTE, WARNING

CRITICAL: Final = 2

LINE_MAX: Final = 300
"""Characters of a check's output. The reports of a host hold 64 problems."""


class HealthCheck(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings `[health.checks.NAME]`."""

    command: Annotated[tuple[str, ...], msgspec.Meta(min_length=1, max_length=100)]
    every_s: Annotated[float, msgspec.Meta(ge=10, le=7 * 86_400)] = 300.0
    failures: Annotated[int, msgspec.Meta(ge=1, le=100)] = 3
    """How often it must fail in a row until it is a problem. Three, as in Nagios, because one
    lost packet should wake nobody."""
    drain: bool = False
    """While the check is critical, programs run elsewhere."""


class CheckState:
    """The newest results of one check. `due_at`: when it runs next."""

    def __init__(self) -> None:
        self.due_at = 0.0
        self.problem: Problem | None = None
        self._failures = 0

    def ended(self, check: HealthCheck, problem: Problem | None, *, now: float) -> None:
        """Add a result."""
        self._failures = self._failures + 1 if problem else 0
        is_soft = 0 < self._failures < check.failures
        self.due_at = now + (min(check.every_s, MINUTE) if is_soft else check.every_s)
        self.problem = None if is_soft else problem


def evaluate_check(
    name: str, node: str, check: HealthCheck, code: int | None, output: str, *, wall: float
) -> Problem | None:
    """The problem that one result shows. The part of `output` after a `|` is for programs. `code`:
    None if the command gave no result, and `output` has the reason."""
    if code == 0:
        return None
    first_line = output.strip().partition("\n")[0]
    line = first_line.partition("|")[0].strip() or f"exit code {code}"
    verb = "says" if code else "has no result"
    text = f"the check {name} of {node} {verb}: {line[:LINE_MAX]}"
    step = f"see more, on {node}: {shlex.join(check.command)}"
    if len(check.command) > 1:  # plugins take passwords as arguments, and all viewers read this
        step = f"see more: run the command of [health.checks.{name}] on {node}"
    is_critical = code == CRITICAL
    if code is None:
        step = f"correct [health.checks.{name}] in the settings of {node}, or what it runs"
    severity = ERROR if is_critical else WARNING
    drains = check.drain and is_critical
    return Problem(f"check:{name}", node, severity, text, step, wall, drains)
