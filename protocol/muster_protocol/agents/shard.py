"""Which agents of one shard are awake (`programs.agent_names`).

    asleep ── a call, a signal, or a planned action is due ──▶ awake
       ▲                                                         │
       └── a minute of quiet, or others need its place ──────────┘

An awake agent takes memory, and its next call is faster. A sleeping one is only its state in the
store, and here the time at which it must wake. The new holder of a shard gets these times from the
store. After the death of a host, thousands may be overdue: they wake in batches.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable, Mapping
from typing import Final

import msgspec

from muster_protocol.agents.state import CLOCK_CHANGE_S
from muster_protocol.effects import Effect
from muster_protocol.programs.agent_names import SHARDS

IDLE_TIMEOUT_S: Final = 60.0
"""A reply is retained this long for deduplication (`state.REPLY_RETENTION_S`). So the last save of
an agent can drop all of them."""

AWAKE_MAX: Final = 32
"""Awake agents of one shard. A host of a small cluster has some twenty shards of each class, and an
agent takes 20 KiB. Waking one costs 0.3 ms, and thousands of awake ones stop the process for a
second in each garbage collection. More are awake only while all of them are busy."""

AWAKE_BYTES_MAX: Final = 256 * 1024 * 1024
"""The entries of the awake agents in one process. Beyond that, a shard with more than its part puts
agents to sleep early. A limit for each shard alone would make two large ones displace each other,
however much memory is free."""

CROWDED_IDLE_TIMEOUT_S: Final = 1.0
"""Even then, an agent stays for so long, or a series of calls would load it for each one."""

SCAN_MAX: Final = 64
"""Agents that one step checks, to put them to sleep."""

BATCH_MAX: Final = 16
BATCH_INTERVAL_S: Final = 0.1
"""At most so many agents of a shard wake for what they have planned, then the next ones after this
interval. Their saves share the store with all others."""


class Wake(Effect, msgspec.Struct, frozen=True):
    """Start the agent with this key."""

    key: str


class PutToSleep(Effect, msgspec.Struct, frozen=True):
    """End the agent with this key. `ended` must follow."""

    key: str


class Timers:
    """When each of many agents is due."""

    def __init__(self) -> None:
        self._due: dict[str, float] = {}
        self._heap: list[tuple[float, str]] = []
        """An entry that differs from `_due` is outdated."""

    def __contains__(self, key: str) -> bool:
        return key in self._due

    def __len__(self) -> int:
        return len(self._due)

    def put(self, key: str, at: float | None) -> None:
        """This agent is due at this time; None for never."""
        if at is None:
            self._due.pop(key, None)
        elif self._due.get(key) != at:
            self._due[key] = at
            heapq.heappush(self._heap, (at, key))

    def put_all(self, at: float) -> None:
        """All that are due at any time are due at this one."""
        for key in list(self._due):
            self.put(key, at)

    @property
    def next(self) -> float | None:
        """The first time at which one is due."""
        while self._heap and self._due.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def due(self, now: float, most: int) -> list[str]:
        """Remove up to `most` agents that are due by now, and return them."""
        keys: list[str] = []
        while len(keys) < most and (at := self.next) is not None and at <= now:
            key = heapq.heappop(self._heap)[1]
            del self._due[key]
            keys.append(key)
        return keys


class AwakeBytes(msgspec.Struct):
    """The size of the awake agents' entries in all shards of a process."""

    total: int = 0


class AwakeAgents:
    """The agents of one shard: those that are awake, and when the others must wake."""

    def __init__(self, process: AwakeBytes | None = None, *, awake_max: int = AWAKE_MAX) -> None:
        """Only tests and simulations change `awake_max`."""
        self._awake_max = awake_max
        self._process = process or AwakeBytes()
        self._sizes: dict[str, int] = {}
        self._bytes = 0
        self._active: dict[str, float] = {}
        """When each awake agent was last active. That of the longest quiet comes first."""
        self._asleep = Timers()
        """The wall time at which a sleeping agent must wake."""
        self._next_at = 0.0
        """Before this time, `step` does nothing."""
        self._clock_offset = -math.inf
        """The wall clock minus the clock of `now`, at the last step."""

    @property
    def is_steady(self) -> bool:
        """No agent has to wake, or to leave its place to another one."""
        fits = len(self._active) <= self._awake_max and self._surplus_bytes <= 0
        return fits and not self._asleep

    @property
    def _surplus_bytes(self) -> int:
        return min(self._process.total - AWAKE_BYTES_MAX, self._bytes - AWAKE_BYTES_MAX // SHARDS)

    def resized(self, key: str, size: int) -> None:
        """The entries of this awake agent have this size now."""
        if growth := size - self._sizes.get(key, 0):
            self._sizes[key] = size
            self._bytes += growth
            self._process.total += growth

    def listed(self, due: Mapping[str, float]) -> None:
        """The store has listed the sleeping agents that have something to do. Those that are awake,
        or have been since, know better."""
        for key, wall in due.items():
            if key not in self._active and key not in self._asleep:
                self._asleep.put(key, wall)

    def active(self, key: str, *, now: float) -> tuple[Wake, ...]:
        """This agent gets a call or a signal."""
        is_awake = self._active.pop(key, None) is not None
        self._active[key] = now
        if is_awake:
            return ()
        self._asleep.put(key, None)
        return (Wake(key),)

    def wake_soon(self, key: str) -> None:
        """Wake a sleeping agent now, even if it has something to do later."""
        if key not in self._active:
            self._asleep.put(key, 0.0)

    def ended(self, key: str, due: float | None) -> None:
        """This agent has ended. `due`: the wall time at which it must wake again."""
        del self._active[key]
        self.resized(key, 0)
        self._sizes.pop(key, None)
        self._asleep.put(key, due)

    def step(
        self, *, now: float, wall: float, is_idle: Callable[[str], bool]
    ) -> tuple[Wake | PutToSleep, ...]:
        """Time has passed. `is_idle`: an awake agent has saved all, and nothing of it runs."""
        if now < self._next_at:
            return ()
        self._next_at = now + BATCH_INTERVAL_S
        offset = wall - now
        before = self._clock_offset
        self._clock_offset = offset
        if before - offset >= CLOCK_CHANGE_S:  # set back: only the agents can correct their times
            self._asleep.put_all(0.0)
        due = self._asleep.next
        wanted = BATCH_MAX if due is not None and due <= wall else 0
        return (*self._quiet(now, is_idle, wanted), *self._woken(now, wall))

    def _quiet(
        self, now: float, is_idle: Callable[[str], bool], wanted: int
    ) -> tuple[PutToSleep, ...]:
        """The agents that go to sleep. `wanted`: how many others need a place."""
        surplus = len(self._active) + wanted - self._awake_max
        surplus_bytes = self._surplus_bytes
        quiet = list[PutToSleep]()
        for key, active in list(itertools.islice(self._active.items(), SCAN_MAX)):
            if now < active + _idle_timeout_s(surplus_bytes) and len(quiet) >= surplus:
                break
            if is_idle(key):
                quiet.append(PutToSleep(key))
                surplus_bytes -= self._sizes.get(key, 0)
            else:  # it works, perhaps without calls: check again later
                self.active(key, now=now)
        return tuple(quiet)

    def _woken(self, now: float, wall: float) -> tuple[Wake, ...]:
        # One wakes in any case: those that are awake may wait for an operator, and never sleep.
        capacity = min(BATCH_MAX, max(1, self._awake_max - len(self._active)))
        woken = self._asleep.due(wall, 1 if self._surplus_bytes > 0 else capacity)
        return tuple(wake for key in woken for wake in self.active(key, now=now))

    def deadline(self, *, now: float, wall: float) -> float | None:
        """When to call `step`, by the clock of `now`."""
        timeout_s = _idle_timeout_s(self._surplus_bytes)
        times = [active + timeout_s for active in itertools.islice(self._active.values(), 1)]
        if (due := self._asleep.next) is not None:
            times.append(now + due - wall)
        if len(self._active) > self._awake_max:
            times.append(now)
        return max(self._next_at, min(times)) if times else None


def _idle_timeout_s(surplus_bytes: int) -> float:
    return CROWDED_IDLE_TIMEOUT_S if surplus_bytes > 0 else IDLE_TIMEOUT_S
