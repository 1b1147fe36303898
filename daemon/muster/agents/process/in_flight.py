"""The `async` actions of one agent that are in flight.

An action counts from the event that asks for it, also while it still waits for a save. A turn
holds the `TurnLock` for that time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from muster.agents.process.turn_lock import TurnLock
from muster.runtime.agent import Agent
from muster.runtime.directives import RunAction
from muster_protocol.errors import UsageError


class InFlightActions:
    """Counts all actions in flight, and knows the ids of the planned ones among them."""

    def __init__(self, agent: Agent, turn: TurnLock) -> None:
        self._agent = agent
        self._turn = turn
        self._started = 0
        self.ended = 0
        """How many have ended so far. Deferred callers see progress in it."""
        self._planned_ids: set[str] = set()
        self.kept_slots: Callable[[], int] = lambda: 0
        """How many further slots the threads of cancelled actions keep."""

    def __contains__(self, planned_id: object) -> bool:
        return planned_id in self._planned_ids

    @property
    def has_planned(self) -> bool:
        """Whether a planned action is in flight."""
        return bool(self._planned_ids)

    @property
    def has_turn(self) -> bool:
        """Whether a turn is in flight."""
        return bool(self._turn.action)

    def lacks_slot(self, action: str) -> bool:
        """Whether this is an `async` action, and as many are in flight as the agent allows."""
        if self._started - self.ended + self.kept_slots() < self._agent.async_actions_max:
            return False
        try:
            return self._agent.action(action).is_effectful
        except UsageError:  # running it reports that
            return False

    def count_start(self, run: RunAction) -> None:
        """An event has asked for an action."""
        self._started += 1
        if run.action in self._agent.exclusive_actions:
            self._turn.acquire(run)

    def count_end(self, action: str) -> None:
        """The host has reported the end of an action."""
        self.ended += 1
        self._turn.release(action)

    def track(self, planned_ids: Iterable[str]) -> None:
        """These planned actions are in flight now."""
        self._planned_ids.update(planned_ids)

    def untrack(self, call_id: str) -> None:
        """The action with this id has ended, whether it was planned or not."""
        self._planned_ids.discard(call_id)

    def cancel(self, run: RunAction) -> None:
        """This action never starts: the save for which it waited was refused."""
        self.untrack(run.call_id)
        self._turn.release(run.action)
        self._started -= 1
