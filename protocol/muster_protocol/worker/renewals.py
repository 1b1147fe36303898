"""When a worker sends its next renewal.

Renewals leave at a regular interval, and earlier if there is news for the leader. After the death
of a host, hundreds of instances may have news on hosts that are busy already, and each renewal
describes all instances. A renewal for each piece of news would starve the daemon, and the session
would end. So news waits while `UNANSWERED_MAX` recent renewals have no reply, and for a moment
after a large renewal (`programs.pacing`). The next renewal takes all of it along.
"""

from __future__ import annotations

from typing import Final

from muster_protocol.programs.exchange import IDLE_RENEW_INTERVAL_S, LEASE_S, RENEW_INTERVAL_S
from muster_protocol.programs.pacing import RENEWAL_PAUSE_S, pause_s

UNANSWERED_MAX: Final = 3
"""News waits while so many renewals of the last `RENEW_INTERVAL_S` have no reply."""


class Renewals:
    """The renewals of one session."""

    def __init__(self, *, number: int, now: float) -> None:
        self.number = number
        """The number of the newest renewal. It goes on counting in the next session."""
        self.last_sent_at = now
        self.paused_until: float | None = None
        """Until when news waits, because the newest renewal was large. Never in the past."""
        self._unanswered: dict[int, float] = {}
        """When each renewal was sent whose reply could still extend the lease, by number."""

    def advance(self, now: float) -> None:
        self._unanswered = {n: at for n, at in self._unanswered.items() if now < at + LEASE_S}
        if self.paused_until is not None and now >= self.paused_until:
            self.paused_until = None

    def regular_at(self, *, is_idle: bool) -> float:
        """When the next renewal is due without news."""
        may_rest = is_idle and self.number not in self._unanswered
        return self.last_sent_at + (IDLE_RENEW_INTERVAL_S if may_rest else RENEW_INTERVAL_S)

    def may_send_news(self, now: float) -> bool:
        recent = sum(now < at + RENEW_INTERVAL_S for at in self._unanswered.values())
        return recent < UNANSWERED_MAX and self.paused_until is None

    def send(self, *, entries: int, now: float) -> int:
        """Note a renewal that describes so many instances and checks. Returns its number."""
        self.number += 1
        self._unanswered[self.number] = now
        self.last_sent_at = now
        if pause := pause_s(entries, each_s=RENEWAL_PAUSE_S):
            self.paused_until = now + pause
        return self.number

    def awaits(self, number: int) -> bool:
        """False if the reply to this renewal is too late, or a newer reply has overtaken it."""
        return number in self._unanswered

    def answered(self, number: int) -> float:
        """Note the reply to a renewal that it `awaits`. Returns when that renewal was sent."""
        sent_at = self._unanswered[number]
        self._unanswered = {n: at for n, at in self._unanswered.items() if n > number}
        return sent_at
