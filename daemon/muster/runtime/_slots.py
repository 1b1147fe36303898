"""Keeps the slot of an `async` action taken until the action's threads have ended.

An agent has `async_actions_max` slots, and each attempt of an action takes one. When an attempt
times out, its caller gets the error at once. But a thread of it may still use a model that is not
thread-safe, so neither the next action nor a retry gets that slot yet.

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


class SlotTable:
    """The attempts that have a slot, by the name of their agent."""

    def __init__(self) -> None:
        self._running: dict[str, dict[_Attempt, None]] = {}
        self._ended: dict[str, list[_Attempt]] = {}
        self._pools = weakref.WeakValueDictionary[str, ThreadPool]()

    def pool(self, agent: str, slots: int) -> ThreadPool:
        """The threads of this agent. The pool lasts while an attempt or a thread uses it."""
        return self._pools.get(agent) or self._pools.setdefault(agent, ThreadPool(slots))

    def begin(self, agent: str, attempt: _Attempt) -> None:
        self._running.setdefault(agent, {})[attempt] = None

    def end(self, agent: str, attempt: _Attempt) -> None:
        del self._running[agent][attempt]
        if not self._running[agent]:
            del self._running[agent]
        if attempt.left_running:
            self._ended.setdefault(agent, []).append(attempt)

    def kept(self, agent: str) -> int:
        """How many slots of this agent belong to attempts of which only threads are left."""
        if agent not in self._ended:
            return 0
        ended = self._ended.pop(agent)
        kept = [each for each in ended if not all(job.done() for job in each.left_running)]
        if kept:
            self._ended[agent] = kept
        return len(kept)

    def agents_with_kept(self) -> list[str]:
        return [agent for agent in list(self._ended) if self.kept(agent)]

    def running_threads(self) -> list[Threads]:
        """The threads of each running attempt. Any thread may ask."""
        return [each.threads for running in list(self._running.values()) for each in list(running)]

    def taken(self, agent: str) -> int:
        return len(self._running.get(agent, ())) + self.kept(agent)

    def stuck(self, now: float) -> dict[str, str]:
        """For each agent with a thread that is long overdue, the name of that thread's action."""
        ended = [(agent, self._ended[agent]) for agent in self.agents_with_kept()]
        return {
            agent: attempt.action
            for agent, attempts in (*self._running.items(), *ended)
            for attempt in attempts
            if now >= attempt.ends_at + STUCK_AFTER_S and attempt.threads.running()
        }


class Slots(msgspec.Struct, frozen=True):
    """The slots of one agent."""

    table: SlotTable
    agent: str
    count: int
    clock: Clock

    async def wait(self, timeout_s: float) -> bool:
        """Wait for a free slot. Returns False if there is none within this time."""
        deadline = self.clock.now() + timeout_s
        while self.table.taken(self.agent) >= self.count:
            if self.clock.now() >= deadline:
                return False
            await self.clock.sleep(SLOT_POLL_INTERVAL_S)
        return True

    async def run(self, action: str, timeout_s: float, begin: Callable[[], Awaitable[Any]]) -> Any:
        """Run one attempt in the slot that `wait` has just found."""
        threads = Threads(self.table.pool(self.agent, self.count))
        attempt = _Attempt(action, self.clock.now() + timeout_s, threads)
        self.table.begin(self.agent, attempt)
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
            self.table.end(self.agent, attempt)
