"""Runs the supervisor's steps one at a time, and decides when the next round begins."""

from __future__ import annotations

import collections
import math
from typing import Final

from muster_protocol.effects import Effect
from muster_protocol.programs.postgres.generations import Report
from muster_protocol.programs.postgres.supervision import messages as m

CALM_INTERVAL_S: Final = 3.0
FAST_INTERVAL_S: Final = 0.5
FAST_FOR_S: Final = 5.0
"""After a change, more are likely to follow."""


class Rounds:
    """A round begins with `Observe`, and ends when no step is left."""

    def __init__(self, effects: list[Effect], now: float) -> None:
        self._effects = effects
        self._running: m.Step | None = None
        self._waiting: collections.deque[m.Step] = collections.deque()
        self._ended_at = -math.inf
        self._has_news = True
        """The next round is due at once."""
        self._fast_until = now + FAST_FOR_S
        self._report: Report | None = None
        self._is_delivered = False
        """The daemon has taken `_report`. Until it does, the status shows an earlier one."""
        self._errors: list[str] = []
        self._former_errors: list[str] = []
        """Those of this round and the last. A lasting error is logged only once."""

    @property
    def is_idle(self) -> bool:
        return self._running is None and not self._waiting

    @property
    def deadline(self) -> float | None:
        if not self.is_idle:
            return None
        if self._has_news:
            return 0.0
        is_calm = self._is_delivered and self._ended_at > self._fast_until
        return self._ended_at + (CALM_INTERVAL_S if is_calm else FAST_INTERVAL_S)

    def add(self, *steps: m.Step) -> None:
        for step in steps:
            if step not in self._waiting:
                self._waiting.append(step)

    def cancel(self) -> None:
        """Drop the steps that have not begun."""
        self._waiting.clear()

    def expect_change(self, now: float) -> None:
        self._fast_until = max(self._fast_until, now + FAST_FOR_S)

    def wake(self, now: float) -> None:
        self._has_news = True
        self.expect_change(now)

    def hurry(self, now: float) -> None:
        """Begin a new round as soon as possible, and stay fast for good."""
        self.cancel()
        self.wake(now)
        self._fast_until = math.inf

    def proceed(self, now: float) -> None:
        if (deadline := self.deadline) is not None and now >= deadline:
            self._has_news = False
            self._former_errors, self._errors = self._errors, []
            self.add(m.Observe())
        if self._running is None and self._waiting:
            self._running = self._waiting.popleft()
            self._effects.append(self._running)

    def finish(self, now: float) -> m.Step:
        """Returns the step that has ended."""
        step, self._running = self._running, None
        assert step is not None
        self._ended_at = now
        return step

    def report(self, report: Report, now: float) -> None:
        if report != self._report:
            self._report = report
            self._is_delivered = False
            self.expect_change(now)
        self.add(m.SendReport(report))

    def on_delivered(self) -> None:
        self._is_delivered = True

    def log_once(self, text: str) -> None:
        if text not in (*self._former_errors, *self._errors):
            self._effects.append(m.Log(text))
        self._errors.append(text)
