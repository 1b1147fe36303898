"""Lets the rerun of a durable turn see its steps end in the order of the earlier attempts.

With parallel steps, that order is an input of the turn: it may book the first of two quotes. Saved
results are all there at once, so a rerun would get them in the order in which it asks for them.

So the starts and the ends of a turn's steps are *events* with rising numbers, which are saved. The
turn gets a result only after all earlier events: it has asked for each step that had begun, and has
got each result that came before. If it no longer asks for a step in time, its code has changed, and
the order is dropped.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import TYPE_CHECKING

from muster_protocol.agents.journal import SavedStep

if TYPE_CHECKING:
    import asyncio  # only processes with such actions load it


class StepOrder:
    """The events of one attempt."""

    def __init__(self, saved: Iterable[SavedStep], *, timeout_s: float) -> None:
        """`timeout_s`: how much later than before the turn may ask for a step."""
        timeouts = {step.number: step.pause_s + timeout_s for step in saved}
        timeouts |= {step.end_number: timeout_s for step in saved if step.end_number}
        self._ahead = dict(sorted(timeouts.items()))
        """The events that have not happened, and how long each may take once it is next."""
        self._last = max(timeouts, default=0)
        self._waiting: dict[int, asyncio.Future[None]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._is_dropped = False

    def add(self) -> int:
        """A new event, which lies ahead until `happened`."""
        self._last += 1
        self._ahead[self._last] = math.inf  # its save may wait for a leader
        return self._last

    async def wait_for(self, number: int) -> None:
        """Return when this event is the next one, or when the order is dropped."""
        import asyncio

        if number in self._ahead and not self._is_dropped and number != next(iter(self._ahead)):
            self._waiting[number] = is_next = asyncio.get_running_loop().create_future()
            if self._timer is None:
                self._advance()
            await is_next

    def happened(self, number: int) -> None:
        """The turn has asked for this step, or got this result."""
        if self._ahead.pop(number, None) is not None:
            self._advance()

    def drop(self) -> None:
        """From now on, nothing waits."""
        self._is_dropped = True
        self._advance()

    def _advance(self) -> None:
        import asyncio

        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        first, timeout_s = next(iter(self._ahead.items()), (0, math.inf))
        for number in sorted(self._waiting) if self._is_dropped else [first]:
            if (is_next := self._waiting.pop(number, None)) and not is_next.cancelled():
                is_next.set_result(None)
        if self._waiting and timeout_s < math.inf:
            self._timer = asyncio.get_running_loop().call_later(timeout_s, self.drop)
