"""How time passes in a scenario.

The virtual clock jumps ahead whenever all tasks wait. It stands still while an action works with
asyncio or in a thread, because it would otherwise jump to that action's timeout.

Timeouts count both the jumps and the real time of such work. One that expires by real time is
cancelled directly, and the clock does not move. So the times of plans and timers are exactly the
same in each run, however slow the host is.

Real time does not count while a debugger has paused all threads, nor after pdb has started.
"""

from __future__ import annotations

import contextlib
import math
import time
import weakref
from collections.abc import Callable
from typing import Final, NamedTuple

import trio
import trio.testing

from muster.base.world import TrioClock
from muster.runtime import asyncio_actions
from muster.runtime._slots import SLOT_POLL_INTERVAL_S, SlotTable
from muster.testing._debuggers import pdb_starts

WALL_EPOCH_S: Final = 1_767_225_600.0
"""The wall clock at the start of a scenario: 2026-01-01T00:00:00Z."""

THREAD_S: Final = 0.001
"""How often to check whether threads still work."""

TIMEOUT_POLL_INTERVAL_S: Final = 0.01
"""How often to check the timeouts while real time counts."""

PAUSE_S: Final = 1.0
"""If a check comes so much later, the scenario's own thread was paused, and could not notice it."""


class VirtualClock(TrioClock):
    """The clock of a trio run under `trio.testing.MockClock`. Its wall clock is virtual, too."""

    def __init__(self) -> None:
        self._origin = trio.current_time()

    def wall(self) -> float:
        return WALL_EPOCH_S + (self.now() - self._origin)

    def boot(self) -> float:
        return self.now()


class Speed(NamedTuple):
    """The clock jumps after `idle_s` real seconds without a step, and runs at `rate` meanwhile."""

    idle_s: float = 0.0
    rate: float = 0.0


class Pace(trio.abc.Instrument):
    """Decides after each step of a task how the clock goes on, and ends overdue timeouts."""

    def __init__(self, clock: trio.testing.MockClock) -> None:
        self.clock = clock
        self.slots = SlotTable()
        self.speed: Callable[[], Speed] | None = None
        """For a test outside of trio: the speed that the test's own activity allows."""
        self._threshold = clock.autojump_threshold
        self._token = trio.lowlevel.current_trio_token()
        self._timeouts = weakref.WeakKeyDictionary[trio.CancelScope, float]()
        """The value of `_elapsed_s` at which each one expires."""
        self._elapsed_s = 0.0
        self._counted_at = time.monotonic(), clock.current_time()
        self._was_busy = False
        self._is_polling = False
        self._pdb_starts = pdb_starts().count
        self._rate = 0.0
        """That of `Speed`. The clock's own rate would go on at a breakpoint."""

    def actions(self) -> frozenset[object]:
        """The `async` actions that run now, for `is_busy`. Any thread may ask."""
        return frozenset((*asyncio_actions.running(self._token), *self.slots.running_threads()))

    def is_busy(self, ignored: frozenset[object] = frozenset()) -> bool:
        """Whether a thread or an action works in real time."""
        working = [
            *(run for run in asyncio_actions.running(self._token) if run.is_working),
            *(threads for threads in self.slots.running_threads() if threads.are_awaited),
        ]
        limiter = trio.to_thread.current_default_thread_limiter()
        return limiter.borrowed_tokens > 0 or not ignored.issuperset(working)

    async def settle(self, ignored: frozenset[object] = frozenset()) -> None:
        """Wait until nothing works, except the `ignored` actions."""
        await trio.testing.wait_all_tasks_blocked()
        while self.is_busy(ignored):
            await trio.testing.wait_all_tasks_blocked(THREAD_S)

    def timeout(self, scope: trio.CancelScope, seconds: float) -> trio.CancelScope:
        """Let real time count for this new scope, which expires after these seconds."""
        if seconds < math.inf:
            self._count()
            self._timeouts[scope] = self._elapsed_s + seconds
        return scope

    def after_task_step(self, _task: trio.lowlevel.Task) -> None:
        self._count()
        self._was_busy = self.is_busy()
        threshold = math.inf if self._was_busy else self._threshold
        if self.slots.agents_with_kept():  # such a thread may never end, so time only slows down
            threshold = max(threshold, SLOT_POLL_INTERVAL_S)
        if self.speed is not None:
            idle_s, self._rate = self.speed()
            threshold = max(threshold, idle_s)
        if threshold != self.clock.autojump_threshold:
            self.clock.autojump_threshold = threshold
        if (self._was_busy or self._rate) and not self._is_polling:
            self._is_polling = True
            trio.lowlevel.start_thread_soon(self._poll_later, lambda _: None)

    def _count(self) -> None:
        real, virtual = self._counted_at
        real_now = time.monotonic()
        is_paused = pdb_starts().count > self._pdb_starts or real_now - real > PAUSE_S
        real_s = 0.0 if is_paused else real_now - real
        if self._rate:
            self.clock.jump(real_s * self._rate)
        virtual_now = self.clock.current_time()
        self._counted_at = real_now, virtual_now
        self._elapsed_s += real_s if self._was_busy else virtual_now - virtual

    def _poll_later(self) -> None:
        time.sleep(TIMEOUT_POLL_INTERVAL_S)  # trio has no timers in real time here
        with contextlib.suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._end_overdue)

    def _end_overdue(self) -> None:
        self._is_polling = False
        self._count()
        for scope, due in list(self._timeouts.items()):
            if due <= self._elapsed_s:
                del self._timeouts[scope]
                scope.cancel()


class ScenarioClock(VirtualClock):
    """The agents' clock. Any thread may read it. `move_on_after` sets a timeout, for which real
    time counts, too. `move_on_at` is for timers, which follow the virtual time alone."""

    def __init__(self, pace: Pace) -> None:
        super().__init__()
        self._pace = pace

    def now(self) -> float:
        return self._pace.clock.current_time()

    def move_on_after(self, seconds: float) -> trio.CancelScope:
        return self._pace.timeout(super().move_on_after(seconds), seconds)


class CallerClock(ScenarioClock):
    """The clock of the daemon, whose deadlines are the timeouts of calls."""

    def move_on_at(self, instant: float) -> trio.CancelScope:
        return self._pace.timeout(super().move_on_at(instant), instant - self.now())
