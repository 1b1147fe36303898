"""Keeps the slot of an `async` action taken until the action's threads have ended.

An agent has `async_actions_max` slots, and each attempt of an action takes one. When an attempt
times out, its caller gets the error at once. But a thread of it may still use a model that is not
thread-safe, so neither the next action nor a retry gets that slot yet. Each inference action has
slots of its own, in a *slot group* with its name.

One table serves a whole process, because a thread also outlives an agent that sleeps or moves.
"""

from __future__ import annotations

import weakref
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any, Final

import msgspec

from muster.base.world import Clock
from muster.runtime._threads import THREADS, ThreadPool, Threads

STUCK_AFTER_S: Final = 10.0
"""A thread that outlasts its action by this time is a problem. One that is a little late is not."""

SLOT_POLL_INTERVAL_S: Final = 0.02
"""How often an attempt that waits for a slot checks whether a thread has ended."""


class _Attempt(msgspec.Struct, eq=False):
    action: str
    ends_at: float
    """Its deadline, or the time at which it has ended if that is earlier."""
    threads: Threads
    left_running: set[Future[Any]] = msgspec.field(default_factory=set)
    """The jobs that keep its slot after its end."""


_Owner = tuple[str, str]
"""The name of an agent, and one of its slot groups."""


class SlotTable:
    """The attempts that have a slot."""

    def __init__(self) -> None:
        self._running: dict[_Owner, dict[_Attempt, None]] = {}
        self._ended: dict[_Owner, list[_Attempt]] = {}
        self._pools = weakref.WeakValueDictionary[_Owner, ThreadPool]()

    def pool(self, owner: _Owner, slots: int) -> ThreadPool:
        """The threads for `to_thread`. The pool lasts while an attempt or a thread uses it."""
        return self._pools.get(owner) or self._pools.setdefault(owner, ThreadPool(slots))

    def begin(self, owner: _Owner, attempt: _Attempt) -> None:
        self._running.setdefault(owner, {})[attempt] = None

    def end(self, owner: _Owner, attempt: _Attempt) -> None:
        del self._running[owner][attempt]
        if not self._running[owner]:
            del self._running[owner]
        if attempt.left_running:
            self._ended.setdefault(owner, []).append(attempt)

    def kept(self, agent: str, group: str) -> int:
        """How many slots of this group belong to attempts of which only threads are left."""
        if (ended := self._ended.pop((agent, group), None)) is None:
            return 0
        kept = [each for each in ended if not all(job.done() for job in each.left_running)]
        if kept:
            self._ended[agent, group] = kept
        return len(kept)

    def agents_with_kept(self) -> list[str]:
        return [agent for agent, group in list(self._ended) if self.kept(agent, group)]

    def running_threads(self) -> list[Threads]:
        """The threads of each running attempt. Any thread may ask."""
        return [each.threads for running in list(self._running.values()) for each in list(running)]

    def taken(self, agent: str, group: str) -> int:
        return len(self._running.get((agent, group), ())) + self.kept(agent, group)

    def stuck(self, now: float) -> dict[str, str]:
        """For each agent with a thread that is long overdue, the name of that thread's action."""
        ended = [(owner, self._ended[owner]) for owner in list(self._ended) if self.kept(*owner)]
        return {
            agent: attempt.action
            for (agent, _), attempts in (*self._running.items(), *ended)
            for attempt in attempts
            if now >= attempt.ends_at + STUCK_AFTER_S and attempt.threads.running()
        }


class Slots(msgspec.Struct, frozen=True):
    """One slot group of one agent."""

    table: SlotTable
    agent: str
    count: int
    clock: Clock
    group: str = ""

    async def wait(self, timeout_s: float) -> bool:
        """Wait for a free slot. Returns False if there is none within this time."""
        deadline = self.clock.now() + timeout_s
        while self.table.taken(self.agent, self.group) >= self.count:
            if self.clock.now() >= deadline:
                return False
            await self.clock.sleep(SLOT_POLL_INTERVAL_S)
        return True

    async def run(self, action: str, timeout_s: float, begin: Callable[[], Awaitable[Any]]) -> Any:
        """Run one attempt in the slot that `wait` has just found."""
        owner = self.agent, self.group
        threads = Threads(lambda: self.table.pool(owner, self.count))
        attempt = _Attempt(action, self.clock.now() + timeout_s, threads)
        self.table.begin(owner, attempt)
        token = THREADS.set(attempt.threads)
        try:
            result = await begin()
        except BaseException:
            attempt.left_running = attempt.threads.running()
            raise
        else:  # work that it has deliberately left in the background needs no slot
            attempt.left_running = attempt.threads.abandoned()
            return result
        finally:
            THREADS.reset(token)
            attempt.ends_at = min(attempt.ends_at, self.clock.now())
            self.table.end(owner, attempt)
