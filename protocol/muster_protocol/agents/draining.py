"""How a shard that stops lets long actions finish, without stalling its other keys.

A shard moves as a whole, so it can end only at a moment when no `async` action runs in it.

    it holds: no action or step begins ── nothing runs ─▶ it ends
       ▲                │ something still runs
       │ that has ended ▼
    it serves its other keys

Each hold is twice as long as the one before, so a shard whose short actions always overlap still
ends soon. In the second half of its grace period, it only holds. So each action that it admits has
half of that period. Plain actions are served throughout.

A durable turn pauses before its next step. It stays paused while the shard waits only for the steps
of other turns, because a moment between the steps of all might never come.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import Final

FIRST_HOLD_S: Final = 1.0
"""Most actions end within this time, and callers hardly notice it."""

LAST_HOLD_S_MIN: Final = 10.0
"""Callers outlast such a wait. An action that begins so late would probably be cut off."""


class Drain:
    """One shard, from the order to stop until nothing runs in it."""

    def __init__(self, *, now: float, grace_s: float) -> None:
        self.is_holding = True
        self.keeps_turns_paused = False
        """While it serves, the durable turns of the last hold stay paused."""
        self._ends_at = now + grace_s
        self._serves_until = self._ends_at - max(grace_s / 2, LAST_HOLD_S_MIN)
        self._hold_s = FIRST_HOLD_S
        self.awaited: list[Hashable] = []
        """The actions for which it waits while it serves. Their agents begin no further one."""
        self.deadline = now
        self._hold(now)

    def is_over(self, running: Mapping[Hashable, bool], *, now: float) -> bool:
        """Time has passed, or an action has ended. `running`: the `async` actions, and for each
        whether it is a durable turn. Call this again at `deadline`."""
        if not running or now >= self._ends_at:
            return True
        if self.is_holding and now >= self.deadline:
            others = [action for action, is_durable in running.items() if not is_durable]
            self.is_holding = False
            self.keeps_turns_paused = not others
            self.awaited = others or [*running]
            self.deadline = self._serves_until
        elif not self.is_holding and (
            now >= self.deadline or running.keys().isdisjoint(self.awaited)
        ):
            self._hold_s *= 2
            self._hold(now)
        return False

    def _hold(self, now: float) -> None:
        self.is_holding = True
        until = now + self._hold_s
        self.deadline = until if until < self._serves_until else self._ends_at
