"""The slots of one inference action, and the calls that wait for them, in a whole process.

All keys and instances in a process share the action's threads. So their calls wait in one queue,
where they can be deferred. In front of the threads, they would use up their callers' timeouts.

Slots count in *runs* of the method. A batch has only calls to one agent, so each agent takes whole
runs. Only calls take these slots: nobody waits for a planned action with a timeout.
"""

from __future__ import annotations

import bisect
import math
import weakref
from collections.abc import Callable

import msgspec

from muster.runtime.actions import Action


class Waiter(msgspec.Struct, eq=False):
    """A call in the queue. `wake` makes its agent, the `owner`, check for a free slot."""

    arrived_at: float
    owner: object
    wake: Callable[[], object]


class SharedSlots:
    """The agent whose call is first in the queue is woken whenever it may have got a slot."""

    def __init__(self, action: Action) -> None:
        self._batch_size = action.batch.size if action.batch else 1
        self._runs_max = action.own_slots // self._batch_size
        self._runs = 0
        self._taken: dict[object, int] = {}
        """The slots of each agent that has any."""
        self._kept: dict[str, Callable[[], int]] = {}
        """By the name of an agent: how many slots the threads of its cancelled calls keep."""
        self._queue: list[Waiter] = []
        self.ended = 0
        """How many actions have ended so far. Deferred callers see progress in it."""

    @property
    def first(self) -> Waiter | None:
        """The call that has waited longest."""
        return self._queue[0] if self._queue else None

    def add(self, waiter: Waiter) -> None:
        bisect.insort(self._queue, waiter, key=lambda each: each.arrived_at)

    def remove(self, waiter: Waiter) -> None:
        was_first = self.first is waiter
        self._queue.remove(waiter)
        if was_first:
            self._wake_first(waiter.owner)

    def has_slot(self, owner: object) -> bool:
        """Whether one more call of this agent may start."""
        runs = self._runs + self.kept_runs()
        return runs <= self._runs_max if self.has_open_batch(owner) else runs < self._runs_max

    def has_open_batch(self, owner: object) -> bool:
        """Whether one more call of this agent needs no further run."""
        return self._taken.get(owner, 0) % self._batch_size > 0

    def kept_runs(self) -> int:
        """The runs that go on although their calls were cancelled."""
        if not self._kept:
            return 0
        counts = {name: kept() for name, kept in self._kept.items()}
        self._kept = {name: kept for name, kept in self._kept.items() if counts[name]}
        return sum(map(self._runs_for, counts.values()))

    def take(self, owner: object, slots: int) -> None:
        """A call of this agent starts."""
        self._count(owner, slots)

    def release(self, owner: object, slots: int, *, name: str, kept: Callable[[], int]) -> None:
        """A call of the agent `name` has ended. `kept` counts the slots that its threads keep."""
        self._count(owner, -slots)
        self._kept[name] = kept
        self._wake_first(owner)

    def _count(self, owner: object, more: int) -> None:
        before = self._taken.pop(owner, 0)
        if before + more:
            self._taken[owner] = before + more
        self._runs += self._runs_for(before + more) - self._runs_for(before)

    def _runs_for(self, slots: int) -> int:
        return math.ceil(slots / self._batch_size)

    def _wake_first(self, acting: object) -> None:
        """The agent that is `acting` checks the queue by itself."""
        if (first := self.first) is not None and first.owner is not acting:
            first.wake()


class InferenceSlots:
    """The `SharedSlots` of all inference actions in one process."""

    def __init__(self) -> None:
        self._by_function = weakref.WeakKeyDictionary[Callable[..., object], SharedSlots]()

    def of(self, action: Action) -> SharedSlots:
        """Agents share the slots if they share the function, which has the threads."""
        if (slots := self._by_function.get(action.function)) is None:
            slots = self._by_function[action.function] = SharedSlots(action)
        return slots
