"""The heartbeats that one session has sent to keepers, and which of them are acknowledged."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

import msgspec

from muster_protocol.base.wire.keepers import EvictionProgress, KeeperSettings, LeaseAck, LeaseBeat
from muster_protocol.programs.failover import PROMPT_S, SLOW_AFTER_S
from muster_protocol.programs.terms import KeeperAddress, Keepers, majority_of
from muster_protocol.types import Address, NodeId

LATE_AFTER_S: Final = 2.0
"""A keeper is late if a heartbeat and all later ones have had no acknowledgement for so long. That
leaves more than 3 s of the ordinary lease to change its terms."""

SENT_MAX: Final = 40
"""So many heartbeats can still be acknowledged: those of 8 s, or more."""


class _Contact(msgspec.Struct):
    """One keeper. The first three times are those at which heartbeats were sent."""

    address: Address | None = None
    token: int = 0
    acked_at: float = -math.inf
    prompt_at: float = -math.inf
    unacked_since: float = math.inf
    late_at: float = -math.inf
    slow_at: float = math.inf
    """When it was last found late, and when too slow for fast failover."""


class KeeperContacts:
    """The keepers that a session's terms name, and those that it is offered."""

    def __init__(self, session: str) -> None:
        self.sent_at = -math.inf
        """When the newest heartbeat left."""
        self.is_urgent = False
        """A keeper has another address or token, and needs a heartbeat now."""
        self.has_any = False
        self._session = session
        self._number = 0
        self._sent: dict[int, float] = {}
        self._contacts: dict[NodeId, _Contact] = {}

    def follow(self, keepers: Iterable[KeeperAddress]) -> None:
        """Send to these keepers, and to no others. Of two addresses, the later one counts."""
        before = self._contacts
        self._contacts = {}
        addresses = {}
        for keeper in keepers:
            self._contacts[keeper.node] = before.get(keeper.node) or _Contact()
            if keeper.address is not None:
                addresses[keeper.node] = keeper.address
        for node, address in addresses.items():
            self.is_urgent |= self._contacts[node].address != address
            self._contacts[node].address = address
        self.has_any = any(each.address for each in self._contacts.values())

    def located(self, keepers: Keepers) -> Keepers:
        """These keepers, each with its last known address."""
        contacts = self._contacts
        return tuple(KeeperAddress(each.node, contacts[each.node].address) for each in keepers)

    def beats(
        self, own: KeeperSettings, progress: EvictionProgress, *, now: float
    ) -> tuple[tuple[Address, LeaseBeat], ...]:
        """The next heartbeat for each keeper."""
        self._number += 1
        self._sent[self._number] = self.sent_at = now
        self._sent.pop(self._number - SENT_MAX, None)
        self.is_urgent = False
        beats = []
        for node, contact in self._contacts.items():
            contact.unacked_since = min(contact.unacked_since, now)
            if now >= contact.prompt_at + SLOW_AFTER_S:
                contact.slow_at = now
            if contact.address is None:
                continue
            if now >= contact.unacked_since + LATE_AFTER_S and contact.acked_at > -math.inf:
                contact.late_at = now
            beat = LeaseBeat(
                own.cluster, own.node, self._session, self._number, node, contact.token, progress
            )
            beats.append((own.local_address if node == own.node else contact.address, beat))
        return tuple(beats)

    def acknowledged(self, ack: LeaseAck, *, now: float) -> bool:
        """Take a keeper's reply. Returns whether it is that keeper's first acknowledgement."""
        contact = self._contacts.get(ack.keeper)
        sent_at = self._sent.get(ack.number)
        if contact is None or sent_at is None or sent_at < contact.acked_at:
            return False
        self.is_urgent |= ack.token != contact.token
        contact.token = ack.token
        if not ack.is_noted:
            return False
        is_first = contact.acked_at == -math.inf
        contact.acked_at = sent_at
        if sent_at >= contact.unacked_since:
            contact.unacked_since = math.inf
        if now - sent_at < PROMPT_S:
            contact.prompt_at = sent_at
        return is_first

    def granted_at(self, keepers: Keepers) -> float:
        """The latest sending time that the acknowledgements of a majority have reached."""
        times = sorted([self._contacts[each.node].acked_at for each in keepers])
        return times[-majority_of(keepers)]

    def answering(self, keepers: Keepers, *, at: float, for_s: float = 0.0) -> int:
        """How many of these keepers were not late at this time, nor for so long before."""
        return sum(
            contact.acked_at > -math.inf
            and at < contact.unacked_since + LATE_AFTER_S
            and (not for_s or at >= contact.late_at + for_s)
            for contact in (self._contacts[each.node] for each in keepers)
        )

    def prompt(self, keepers: Keepers, *, at: float, for_s: float = 0.0) -> int:
        """How many of these keepers have been quick enough for fast failover, for so long."""
        return sum(at > self._contacts[each.node].slow_at + for_s for each in keepers)

    def silent(self, now: float) -> Keepers:
        return tuple(
            KeeperAddress(node, contact.address)
            for node, contact in self._contacts.items()
            if contact.address is not None and now >= contact.unacked_since + LATE_AFTER_S
        )
