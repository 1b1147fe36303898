"""Renews and expires the leases of clients, while this voter leads.

`muster_protocol.store.leases` has the rules. Each term begins with a new `LeaseExpiry`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from muster.store.leadership import Leadership
from muster_protocol.errors import Refused
from muster_protocol.scheduler.stored import items
from muster_protocol.store import commands
from muster_protocol.store.leases import LEASES, LeaseExpiry, extended_in

if TYPE_CHECKING:
    from muster.base.world import Clock, Entropy
    from muster.store.voter_view import VoterView


EXPIRY_CHECK_INTERVAL_S: Final = 0.25
"""How often the leader ends expired leases."""

COMMIT_TIMEOUT_S: Final = 10.0
"""After this time without a result, the leader retries."""


class Leasing:
    """Renews the leases of clients and ends expired ones, while its voter leads."""

    def __init__(self, *, voter: VoterView, clock: Clock, entropy: Entropy) -> None:
        self._voter = voter
        self._clock = clock
        self._entropy = entropy
        self._leadership: Leadership | None = None
        self._expiry = LeaseExpiry(now=clock.now())

    async def run(self) -> None:
        """End the leases that nobody renews, until cancelled."""
        while True:
            await self._clock.sleep(EXPIRY_CHECK_INTERVAL_S)
            leadership = self._current_term()
            if leadership is None:
                await self._voter.wait_applied()  # each term begins with an entry
                continue
            entries = list(items(leadership.read, LEASES))
            self._expiry.extended = extended_in(entries)
            stored = {entry.key.removeprefix(LEASES) for entry in entries}
            for lease in sorted(stored):
                self._expiry.heard(lease, self._clock.now())  # a new one counts from now on
            self._expiry.end_expired(sorted(stored), self._clock.now())
            self._expiry.forget(stored)
            expired = [commands.EndLease(lease) for lease in self._expiry.ending]
            if stored:
                await leadership.commit(expired, deadline=self._clock.now() + COMMIT_TIMEOUT_S)
            else:
                await self._voter.wait_applied()

    def renew(self, operation: commands.Renew) -> commands.StoreResult:
        """Renew a lease. Call this only after a majority has confirmed this leader, in a round
        that began after the request came. Errors: Refused("not-leader")."""
        if self._current_term() is None:
            raise Refused("not-leader", "this node has just lost the leadership")
        lease = operation.lease
        result = self._voter.replica.read(operation)
        if not self._expiry.may_answer(lease):
            return commands.NotFound(result.revision)
        self._expiry.answered(lease, self._clock.now())
        return result

    def _current_term(self) -> Leadership | None:
        """The present term; None if this voter does not lead."""
        if self._leadership is None or self._leadership.has_ended:
            session = self._entropy.token_bytes(16).hex()
            leadership = Leadership(self._voter, clock=self._clock, session=session)
            if leadership.has_ended:
                return None
            self._leadership = leadership
            self._expiry = LeaseExpiry(now=self._clock.now())
        return self._leadership
