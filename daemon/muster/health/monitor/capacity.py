"""Finds the programs for which there would be no capacity if a host failed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from muster.membership.member_problems import AWAY
from muster_protocol.health.problems import Problem
from muster_protocol.health.signs import format_value
from muster_protocol.scheduler.capacity import Shortage
from muster_protocol.scheduler.gpus import format_gpus
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.context import HostContext
    from muster_protocol.scheduler.overview import Overview

SHORTAGE_MIN_S: Final = 600.0
"""How long there must be too little capacity before it is a problem. A new version of a program may
run beside the old one for a while, or need more only when it starts."""


class CapacityProblems:
    """The problems `fit:HOST`, which the leader reports."""

    def __init__(self, node: HostContext) -> None:
        self._node = node
        self._since: dict[str, float] = {}
        """The hosts whose programs fit on no other host, and since when."""
        self._problems: tuple[Problem, ...] = ()

    def read(self, overview: Overview) -> tuple[Problem, ...]:
        """While a host is down or drained, the former result holds: the capacity is missing for a
        known reason, and comes back with that host."""
        all_present = not any(member.state in AWAY for member in self._node.members())
        if all_present and not any(host.is_drained for host in overview.hosts):
            now = self._node.clock.now()
            names = self._node.names()
            shortages = {
                names[host.node]: host.shortage for host in overview.hosts if host.shortage
            }
            self._since = {name: self._since.get(name, now) for name in shortages}
            self._problems = tuple(
                self._problem(name, shortage, names.get(shortage.nearest, ""))
                for name, shortage in shortages.items()
                if now - self._since[name] >= SHORTAGE_MIN_S
            )
        return self._problems

    def _problem(self, host: str, shortage: Shortage, nearest: str) -> Problem:
        first, *others = shortage.programs
        what = f"{first} finds no host with {format_value(shortage.needs_bytes, 'bytes')}"
        missing = format_value(shortage.missing_bytes, "bytes")
        fix = f"give {nearest} {missing} more memory, or let programs use less: muster performance"
        if shortage.needs_gpus:
            what = f"{first} finds no host with {format_gpus(shortage.needs_gpus)} to spare"
            fix = f"give {nearest} more GPUs, or stop a service that has some: muster ps"
        if others:
            what += f", and {len(others)} more of its programs find no capacity"
        wall = self._node.clock.wall()
        return Problem(f"fit:{host}", "", Severity.WARNING, f"if {host} fails, {what}", fix, wall)
