"""Runs the checks of `[health.checks]` on this host."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

import trio

from muster.base.operator_commands import run_command
from muster_protocol.health.checks import CheckState, HealthCheck, evaluate_check

if TYPE_CHECKING:
    from muster.context import HostContext
    from muster_protocol.health.problems import Problem

POLL_INTERVAL_S: Final = 10.0
CHECK_TIMEOUT_S: Final = 60.0
"""A check that takes longer is ended, as in Nagios."""

CONCURRENT_MAX: Final = 4


class Checks:
    """Runs each check when it is due, and keeps its result."""

    def __init__(self, node: HostContext) -> None:
        self._node = node
        self._clock = node.clock
        self._states: dict[tuple[str, HealthCheck], CheckState] = {}
        """By name and settings, so a changed check begins anew."""
        self._slots = trio.CapacityLimiter(CONCURRENT_MAX)

    def problems(self) -> tuple[Problem, ...]:
        """The failed checks, by their newest results."""
        return tuple(state.problem for state in self._states.values() if state.problem)

    async def serve(self) -> None:
        """Run the checks until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                checks = self._node.config.health.checks.items()
                self._states = {key: self._states.get(key) or CheckState() for key in checks}
                for (name, check), state in self._states.items():
                    if state.due_at <= self._clock.now():
                        state.due_at = math.inf
                        nursery.start_soon(self._run, name, check, state)
                await self._clock.sleep(POLL_INTERVAL_S)

    async def _run(self, name: str, check: HealthCheck, state: CheckState) -> None:
        command = check.command
        code = None
        output = f"{command[0]} did not end within {CHECK_TIMEOUT_S:g} s"
        async with self._slots:
            with self._clock.move_on_after(CHECK_TIMEOUT_S):
                try:
                    ended = await run_command(command)
                    code = ended.code
                    output = ended.output or ended.errors
                except OSError as error:
                    output = f"{command[0]} cannot be run: {error.strerror or error}"
        node = self._node.name
        wall = self._clock.wall()
        problem = evaluate_check(name, node, check, code, output, wall=wall)
        state.ended(check, problem, now=self._clock.now())
