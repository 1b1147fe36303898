"""Whether an agent's next save waits a moment for the callers that the last one has answered.

An agent has one save in flight at a time. Callers that call again at once therefore fall into two
groups, which take turns: each call waits for the other group's save, and then for its own. If the
save waits until the answered callers are back, all share one Raft entry, and each is done sooner.

That pays only if they are back in less time than a save takes. So the agent watches for that after
each save, and lingers only while it usually happens. A single caller never waits.

A save for which nobody waits, such as that of a consumer's finished jobs, lingers in any case. It
would only make the next caller wait for two saves.
"""

from __future__ import annotations

import math
from typing import Final

import msgspec

from muster_protocol.effects import Effect

LINGER_S_MAX: Final = 0.01
"""The longest wait. A save that took longer has probably met an election or a slow disk."""

UNAWAITED_SAVES: Final = 3
"""A save for which nobody waits begins after the time that so many saves take."""

TRUST_MAX: Final = 6
TRUST_NEEDED: Final = 3
TRUST_LOST: Final = 2
"""Trust rises by one if all callers are back in time, and otherwise falls by `TRUST_LOST`. Calls
that arrive at random reach the number about every second time, so they earn none."""


class LingerEnds(Effect, msgspec.Struct, frozen=True):
    """A timer. At this time, pass it to the agent as an event."""

    at: float


class Linger:
    """The waits of one agent."""

    def __init__(self) -> None:
        self._began_at = math.inf
        self._until = -math.inf
        self._unawaited_until = -math.inf
        self._timer_at = -math.inf
        self._missing = 0
        """The answered callers that are not back yet."""
        self._trust = 0

    def save_began(self, now: float) -> None:
        """A save is in flight."""
        self._began_at = now

    def save_ended(self, replies: int, now: float) -> None:
        """The save is committed, and has released so many answers."""
        if self._missing:
            self._trust = max(0, self._trust - TRUST_LOST)
        self._missing = replies
        took_s = now - self._began_at
        self._until = now + min(took_s, LINGER_S_MAX)
        self._unawaited_until = now + min(UNAWAITED_SAVES * took_s, LINGER_S_MAX)

    def called(self, now: float) -> None:
        """A call has come. Any call counts: a client need not keep its session."""
        if self._missing and now < self._until:
            self._missing -= 1
            if not self._missing:
                self._trust = min(self._trust + 1, TRUST_MAX)

    def until(self, *, is_awaited: bool) -> float:
        """The time before which the next save should not begin. `is_awaited`: something waits for
        it, such as a reply."""
        if not is_awaited:
            return self._unawaited_until
        return self._until if self._missing and self._trust >= TRUST_NEEDED else -math.inf

    def timer(self, at: float) -> tuple[LingerEnds, ...]:
        """The timer for a time of `until`, unless it is set already."""
        if self._timer_at == at:
            return ()
        self._timer_at = at
        return (LingerEnds(at),)
