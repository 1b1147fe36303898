"""The worker's side of fast failover without keepers (`earlier_lease`): when its lease ends.

1. The worker *binds* itself without asking anybody. It sets the kernel's timer, and then sends
   heartbeats that name its observers. So hosts may have different settings, and change them.
2. An acknowledgement from any one observer extends the lease, counted from when that heartbeat was
   sent. No leader takes part, so an election stops nothing.
3. An acknowledgement that comes after the end of the lease revives nothing.
4. The worker is *released* only when an observer acknowledges a heartbeat without a binding. That
   observer then refutes every older heartbeat. For other observers or another timeout, the worker
   is released first, and then binds itself again.

The worker asks for its release as soon as an observer is late or about to stop. So a growing load
or a restart leads to the ordinary lease, and not to stopped programs.
"""

from __future__ import annotations

import math

import msgspec

from muster_protocol.base.wire.heartbeats import Binding, Heartbeat, HeartbeatAck, ObserverId
from muster_protocol.programs.failover import (
    HEARTBEAT_INTERVAL_S,
    OBSERVERS_MIN,
    PROMPT_S,
    SHORT_LEASE_S,
    SLOW_AFTER_S,
    STEADY_S,
)


class _Streak(msgspec.Struct, frozen=True):
    """A voter has acknowledged the heartbeats that were sent in this time, and was never late."""

    since: float
    until: float


class ShortLease:
    """The short lease of one session."""

    def __init__(self, session: str) -> None:
        self.binding: Binding | None = None
        """The promise in force."""
        self.ends_at = math.inf
        """Finite while there is a binding."""
        self.next_at = -math.inf
        """When the next heartbeat is due."""
        self._session = session
        self._number = 0
        self._first = 0
        """The number of the first heartbeat with this binding."""
        self._is_releasing = False
        self._sent: dict[int, tuple[float, Heartbeat]] = {}
        """The heartbeats of the last `SHORT_LEASE_S` and when they were sent, by number."""
        self._streaks: dict[ObserverId, _Streak] = {}

    @property
    def responsive(self) -> int:
        """How many voters were not late at the newest heartbeat."""
        return len(self._streaks)

    def heartbeat(self, timeout_s: float | None, *, now: float) -> Heartbeat:
        """The next heartbeat. Set the kernel's timer to `ends_at` before it leaves. `timeout_s`:
        that of the wanted binding; None for the ordinary lease."""
        self._number += 1
        wanted = self._wanted(timeout_s, now)
        if self.binding is not None:
            self._is_releasing |= wanted != self.binding
        elif wanted is not None:
            self.binding = wanted
            self._first = self._number
            self.ends_at = now + SHORT_LEASE_S
        beat = Heartbeat(self._session, self._number, None if self._is_releasing else self.binding)
        self._sent = {n: sent for n, sent in self._sent.items() if now < sent[0] + SHORT_LEASE_S}
        self._sent[self._number] = now, beat
        self.next_at = now + HEARTBEAT_INTERVAL_S
        return beat

    def acknowledged(self, ack: HeartbeatAck, *, now: float) -> None:
        """Take a voter's acknowledgement."""
        if ack.session != self._session or ack.number not in self._sent or now >= self.ends_at:
            return
        sent_at, beat = self._sent[ack.number]
        if ack.is_stopping:
            self._streaks.pop(ack.observer, None)
        elif now - sent_at < PROMPT_S:
            streak = self._streaks.get(ack.observer, _Streak(now, sent_at))
            self._streaks[ack.observer] = _Streak(streak.since, max(streak.until, sent_at))
        if self.binding is None or ack.number < self._first:
            return
        if ack.observer not in self.binding.observers:
            return  # nobody would ask this voter
        if beat.binding is not None:
            self.ends_at = max(self.ends_at, sent_at + SHORT_LEASE_S)
        else:
            self.binding = None
            self.ends_at = math.inf
            self._is_releasing = False

    def _wanted(self, timeout_s: float | None, now: float) -> Binding | None:
        """The binding to all steady voters, if there are enough of them."""
        self._streaks = {
            voter: streak
            for voter, streak in self._streaks.items()
            if now < streak.until + SLOW_AFTER_S
        }
        steady = [voter for voter, each in self._streaks.items() if now >= each.since + STEADY_S]
        if timeout_s is None or len(steady) < OBSERVERS_MIN:
            return None
        return Binding(tuple(sorted(steady)), timeout_s)
