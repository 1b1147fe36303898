"""The machine between an agent and its driver. It holds the agent's timers, and adds a cause to
each effect.

A `Schedule` becomes a deadline of this machine. So the driver treats timers as any other deadline:
they fire after the input that is ready, they can be replayed, and after a stall they fire late. All
other effects go to the executor, each with its cause, because several timers that fire at the same
time have different causes.
"""

from __future__ import annotations

import collections
import heapq
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from muster.runtime.agent import Agent
from muster.runtime.directives import (
    Cancel,
    Cause,
    Caused,
    Fail,
    Invoke,
    RequestId,
    Schedule,
    cause_of,
    with_cause,
)
from muster.runtime.exclusive import conflicts, ends_turn, started_turn
from muster_protocol.effects import DeadlineReached, Effect, Notify, earliest
from muster_protocol.errors import LocalError

TIMERS_MAX: Final = 4_096
"""Scheduled events of one agent; as many as effects may wait for the disk. More is a leak."""


class TooManyTimers(LocalError):
    """An agent schedules events faster than they come due. This is a bug in the agent."""


_OF_TIMERS: Final = Schedule, Cancel


@dataclass(frozen=True, slots=True, order=True)
class _Timer:
    due: float
    number: int
    event: Any = field(compare=False)
    cause: Cause | None = field(compare=False)


class TimerHeap:
    """Scheduled events, in the order of their due times, and then of their scheduling."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._heap: list[_Timer] = []
        self._numbers = itertools.count()

    def __len__(self) -> int:
        return len(self._heap)

    @property
    def next_due(self) -> float | None:
        """When the first event is due."""
        return self._heap[0].due if self._heap else None

    def add(self, effect: Schedule, cause: Cause | None, now: float) -> None:
        """Schedule a new event. Errors: TooManyTimers."""
        if len(self._heap) >= TIMERS_MAX:
            raise TooManyTimers(f"agent {self._agent.name}: {TIMERS_MAX} events are scheduled")
        self.requeue(effect, cause, now)

    def requeue(self, effect: Schedule, cause: Cause | None, now: float) -> None:
        """Schedule an event that was accepted before. The limit does not apply to it."""
        due = now + max(0.0, effect.delay_s)
        heapq.heappush(self._heap, _Timer(due, next(self._numbers), effect.event, cause))

    def pop_due(self, now: float) -> list[tuple[Any, Cause | None]]:
        """Remove the events that are due, and return them with their causes. A scheduled signal is
        its own cause. Any other event has the cause of its `Schedule`."""
        due = []
        while self._heap and self._heap[0].due <= now:
            timer = heapq.heappop(self._heap)
            due.append((timer.event, cause_of(timer.event) or timer.cause))
        return due

    def remove(self, is_cancelled: Callable[[Any], bool]) -> None:
        """Cancel the timers of these events."""
        self._heap = [timer for timer in self._heap if not is_cancelled(timer.event)]
        heapq.heapify(self._heap)

    def clear(self) -> None:
        """Cancel all timers."""
        self._heap = []

    def checkpoint(self) -> list[_Timer]:
        """The present timers, for `roll_back`."""
        return self._heap[:]

    def roll_back(self, checkpoint: list[_Timer]) -> None:
        """Return to the timers of a checkpoint."""
        self._heap = checkpoint


class AgentMachine(Protocol):
    """What an `AgentHost` needs of a mailbox."""

    @property
    def timers(self) -> int:
        """How many events are scheduled."""

    @property
    def deadline(self) -> float | None:
        """When to handle a `DeadlineReached`."""

    def handle(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        """Handle one event."""


class Mailbox:
    """Passes events to an agent, and holds its timers."""

    def __init__(self, agent: Agent) -> None:
        self.agent = agent
        self._timers = TimerHeap(agent)
        self._has_turn = False
        self._waiting: collections.deque[tuple[Any, Cause | None]] = collections.deque()
        """The events that wait for the end of a turn, with their causes."""

    @property
    def timers(self) -> int:
        """How many events are scheduled."""
        return len(self._timers)

    @property
    def deadline(self) -> float | None:
        return earliest(self._timers.next_due, None if self._has_turn else self.agent.deadline)

    def handle(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        """Handle one event. Errors: the agent's own, and TooManyTimers."""
        if not isinstance(event, DeadlineReached):
            return self._offer(event, cause_of(event), now)
        # The deadline may be that of a timer, of the agent's own machine, or both.
        effects: tuple[Effect, ...] = ()
        for scheduled, cause in self._timers.pop_due(now):
            effects += self._offer(scheduled, cause, now)
        deadline = self.agent.deadline
        if deadline is not None and deadline <= now:
            effects += self._offer(event, None, now)
        return effects

    def _offer(self, event: Any, cause: Cause | None, now: float) -> tuple[Effect, ...]:
        """Pass an event on, now or after the open turn."""
        if not self.agent.exclusive_actions:
            return self._pass_on(event, cause, now)
        if self._has_turn and conflicts(self.agent, event):
            self._waiting.append((event, cause))
            return ()
        effects = self._pass_on(event, cause, now)
        if self._has_turn and not ends_turn(self.agent, event):
            return effects
        while self._waiting and started_turn(self.agent, effects) is None:
            effects += self._pass_on(*self._waiting.popleft(), now)
        self._has_turn = started_turn(self.agent, effects) is not None
        return effects

    def _pass_on(self, event: Any, cause: Cause | None, now: float) -> tuple[Effect, ...]:
        effects = self.agent.handle(event, now=now)
        if not any(isinstance(effect, _OF_TIMERS) for effect in effects):
            return with_cause(effects, cause)
        for effect in effects:
            if isinstance(effect, Schedule):
                self._add(effect, cause, now)
            elif isinstance(effect, Cancel):
                self._cancel(effect)
        return with_cause(tuple(e for e in effects if not isinstance(e, _OF_TIMERS)), cause)

    def _cancel(self, cancel: Cancel) -> None:
        def is_cancelled(event: Any) -> bool:
            is_of_action = isinstance(event, Invoke) and event.action == cancel.action
            return is_of_action and cancel.match(event.params)

        self._timers.remove(is_cancelled)
        self._waiting = collections.deque(w for w in self._waiting if not is_cancelled(w[0]))

    def _add(self, effect: Schedule, cause: Cause | None, now: float) -> None:
        self._timers.add(effect, cause, now)


def is_refused(effects: tuple[Effect, ...], number: RequestId | None) -> bool:
    """Whether an agent has refused the event that led to these `effects`. Then its state has
    not changed. `number`: the id of the request, or None if nobody waits."""
    for effect in effects:
        bare = effect.effect if isinstance(effect, Caused) else effect
        if isinstance(bare, Fail) and bare.request == number:
            return True
        if isinstance(bare, Notify) and bare.event == "agent.action.refused":
            return True
    return False
