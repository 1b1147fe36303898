"""Groups on simulated hosts: the worker's real `Group`, with members that are entries of a table.

The checker of the hosts sees a group as one process. So it suffices to check here that the members
start in order, and that none is left when the group counts as ended.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

import trio

from muster.worker.groups.group import Group
from muster.worker.groups.member import Member, Shared
from muster.worker.instances import ExitStatus
from muster_protocol.programs.exchange import Described, HealthChecked, Killed, RunInstance
from muster_simulator.checkers.violated import Violated
from muster_simulator.clock import SimClock

DELAY_S_MAX: Final = 3.0
"""The longest time until a member is up, or has stopped."""

FAILURE_PROBABILITY: Final = 0.05
"""The fraction of members that end by themselves after some seconds."""


class SimGroup:
    """One group, from its start to its end."""

    def __init__(
        self,
        run: RunInstance,
        *,
        clock: SimClock,
        rng: random.Random,
        report: Callable[[HealthChecked | Killed | Described], object],
    ) -> None:
        self.group = Group(
            run,
            Shared(),
            run_member=self._run_member,
            report=self._on_report,
            describe=report,
            note=lambda _: None,
            clock=clock,
        )
        self.scope = trio.CancelScope()
        """Cancelled when the worker ends, and all its processes with it."""
        self._run = run
        self._clock = clock
        self._rng = rng
        self._report = report
        self._running: dict[str, None] = {}
        self._up: list[str] = []
        """The members that have worked. One may end at the moment at which the next one starts."""

    async def run(self, end: Callable[[int], object]) -> None:
        """`end` gets the exit code. Errors: Violated."""
        with self.scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._report_start)
                ended = await self.group.wait()
                nursery.cancel_scope.cancel()
            self._check_empty()
            end(ended.code)

    async def _report_start(self) -> None:
        """Report to the leader that the group works, as the worker does."""
        await self.group.is_up.wait()
        self._report(HealthChecked(self._run.epoch, self.group.problem, may_go_on=True))

    def _on_report(self, message: HealthChecked | Killed) -> None:
        if isinstance(message, Killed):
            self._check_empty()
        self._report(message)

    def _check_empty(self) -> None:
        if self._running:
            raise Violated("groups", f"{self._run.name} has ended, but not {[*self._running]}")

    async def _run_member(self, member: Member) -> ExitStatus:
        names = self._run.task.member_names
        if member.name in self._running:
            raise Violated("groups", f"{member.name} of {self._run.name} runs twice")
        if not all(name in self._up for name in names[: names.index(member.name)]):
            raise Violated("groups", f"{member.name} of {self._run.name} starts after {self._up}")
        self._running[member.name] = None
        running = SimMember(self._clock, self._rng)
        member.started(running)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._come_up, member)
            ended = await running.wait()
            nursery.cancel_scope.cancel()
        del self._running[member.name]
        if member.is_outdated and member.name in self._up:
            self._up.remove(member.name)
        return ended

    async def _come_up(self, member: Member) -> None:
        await self._clock.sleep(self._rng.uniform(0.0, DELAY_S_MAX))
        self._up.append(member.name)
        member.report(HealthChecked(self._run.epoch, "", may_go_on=True))


class SimMember:
    """A `RunningInstance` in a group."""

    source = None

    def __init__(self, clock: SimClock, rng: random.Random) -> None:
        self.is_up = trio.Event()
        self._clock = clock
        self._rng = rng
        self._must_stop = trio.Event()
        self._must_die = trio.Event()
        self._fails_after_s = (
            rng.expovariate(0.1) if rng.random() < FAILURE_PROBABILITY else float("inf")
        )

    def ask_to_stop(self) -> None:
        self._must_stop.set()

    def kill(self) -> None:
        self._must_stop.set()
        self._must_die.set()

    async def wait(self) -> ExitStatus:
        code = 1
        with self._clock.move_on_after(self._fails_after_s):
            await self._must_stop.wait()
            code = 0
            with self._clock.move_on_after(self._rng.uniform(0.0, DELAY_S_MAX)):
                await self._must_die.wait()
                code = -9
        return ExitStatus(code)
