"""The terms that a worker wants for its lease. Safety does not depend on this choice.

It wants keepers whenever they work, and the leader's replies otherwise. It wants the short lease of
fast failover only while one more keeper than the majority is prompt. So a growing load, a reboot or
a new firewall rule leads to a longer lease, and not to stopped programs.
"""

from __future__ import annotations

import math
from typing import Final

from muster_protocol.programs.failover import (
    CLOCK_FACTOR,
    FAST_TIMEOUT_S,
    SHORT_LEASE_S,
    STEADY_S,
    UNIT_TIMEOUT_S,
)
from muster_protocol.programs.terms import (
    KEEPER_MISSING_AFTER_S,
    Keepers,
    LeaseOffer,
    Terms,
    majority_of,
)
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S
from muster_protocol.worker.keeper_contacts import KeeperContacts

RETURN_AFTER_S: Final = 5.0
"""A keeper that was late has to answer for so long before new terms count on it."""

PAUSE_STEP_S: Final = 30.0
"""During a pause, the terms shrink in such steps. A host that dies near its end then fails over
soon after it."""


class WantedTerms:
    """The choice of one session."""

    def __init__(self, contacts: KeeperContacts) -> None:
        self._contacts = contacts
        self.timeout_s = EXPIRY_TIMEOUT_S
        """The setting `cluster.failover`."""
        self.offer = LeaseOffer()
        self.paused_until = -math.inf

    @property
    def is_fast(self) -> bool:
        return self.timeout_s <= FAST_TIMEOUT_S

    @property
    def ordinary_s(self) -> float:
        """The length of the lease if it is neither short nor paused."""
        return max(self.timeout_s, EXPIRY_TIMEOUT_S) / CLOCK_FACTOR

    def offered(self, offer: LeaseOffer, *, now: float) -> None:
        """The end of a pause is fixed once, so that no later leader's clock can prolong it."""
        if offer.pause != self.offer.pause:
            until = now + offer.pause_left_s
            self.paused_until = until if offer.pause else min(self.paused_until, now)
        self.offer = offer

    def pause(self, now: float) -> int:
        """The pause that lasts now; 0 if none does."""
        return self.offer.pause if now < self.paused_until else 0

    def after(self, newest: Terms, *, has_units: bool, leader_at: float, now: float) -> Terms:
        """The terms that should follow these. `leader_at`: when the leader is known to have been
        reachable. Keepers that fell silent later may share an outage of the network with it."""
        number = newest.number + 1
        keepers = self._contacts.located(self._keepers(newest.keepers, leader_at))
        length_s = self.ordinary_s
        if pause := self.pause(now):
            length_s += math.ceil((self.paused_until - now) / PAUSE_STEP_S) * PAUSE_STEP_S
        elif self.is_fast and self.has_spare_keeper(keepers, now=now, for_s=STEADY_S):
            timeout_s = UNIT_TIMEOUT_S if has_units else FAST_TIMEOUT_S
            return Terms(number, keepers, SHORT_LEASE_S, timeout_s)
        return Terms(number, keepers, length_s, length_s * CLOCK_FACTOR, pause)

    def has_spare_keeper(self, keepers: Keepers, *, now: float, for_s: float) -> bool:
        return self._contacts.prompt(keepers, at=now, for_s=for_s) > majority_of(keepers)

    def _keepers(self, present: Keepers, at: float) -> Keepers:
        offered = self.offer.keepers
        incomplete_s = self.offer.incomplete_s
        steady = self._contacts.answering(offered, at=at, for_s=RETURN_AFTER_S)
        if incomplete_s is None and steady >= majority_of(offered):
            return offered
        if incomplete_s is not None and incomplete_s >= KEEPER_MISSING_AFTER_S:
            return ()
        are_former = [each.node for each in present] != [each.node for each in offered]
        if are_former and set(offered) & set(self._contacts.silent(at)):
            return ()  # former voters may be switched off, and could then prove nothing
        return present if self._contacts.answering(present, at=at) >= majority_of(present) else ()
