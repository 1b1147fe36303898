"""Announcements, by which the nodes of a cluster find each other on a LAN.

A node that starts asks "who is there?", with exponential backoff. Whoever hears it answers soon
with an announcement of its own. Later each node announces itself now and then, so that two sides
of a partition find each other again when it heals. All announcements are multicast,
because a replayed question could reflect a unicast answer at a third party.

`base.crypto.sealing` seals them for any receiver. An announcement may be old or replayed, so it
is only a hint, and causes at most one answer in `REPLY_INTERVAL_MIN_S`.
"""

from __future__ import annotations

import math
from typing import Final

import msgspec

from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.types import Address

FIRST_INTERVAL_S: Final = 1.0
"""The time between the first two questions. It doubles with each question up to
`ANNOUNCE_INTERVAL_S`. A new port of a switch may forward nothing for 30 s, and Wi-Fi loses many
multicast packets."""

ANNOUNCE_INTERVAL_S: Final = 30.0
"""The time between announcements of a node that has asked enough. The sides of a healed
partition find each other within this time."""

REPLY_INTERVAL_MIN_S: Final = 1.0
"""The shortest time between an announcement and a later answer, however many nodes ask."""

ADDRESS_TTL_S: Final = 3.5 * ANNOUNCE_INTERVAL_S
"""An address counts until three announcements of its node were lost."""

ADDRESSES_MAX: Final = 256
"""Addresses to remember. The failure detector asks no more at a time (`joining.HINTS_MAX`)."""


class Announcement(msgspec.Struct, frozen=True, array_like=True):
    """A node of this cluster is at this address."""

    address: Address
    asks: bool
    """Whether those who hear this should announce themselves, too."""


_DECODER: Decoder[Announcement] = Decoder(Announcement)


def encode_announcement(announcement: Announcement) -> bytes:
    """The body of the packet."""
    return encode(announcement)


def decode_announcement(body: bytes) -> Announcement:
    """The announcement in a packet. Errors: RemoteError("garbage")."""
    return _DECODER.decode(body)


class Announcer:
    """Decides when a node announces itself, and remembers the announcements of others."""

    def __init__(self, *, now: float) -> None:
        self._ask_at = now
        self._backoff_s = FIRST_INTERVAL_S
        self._answer_at = math.inf
        self._announced_at = -math.inf
        self._heard: dict[Address, float] = {}
        """When each address was heard last, the oldest first."""

    @property
    def deadline(self) -> float:
        """When the next announcement is due."""
        return min(self._ask_at, self._answer_at)

    def due(self, me: Address, *, now: float) -> Announcement | None:
        """The announcement that is due, if one is."""
        if now < self.deadline:
            return None
        self._announced_at = now
        self._answer_at = math.inf
        if now < self._ask_at:
            return Announcement(me, asks=False)  # the reply to another node's question
        # Only a node that has just started asks for replies.
        asks = self._backoff_s < ANNOUNCE_INTERVAL_S
        self._ask_at = now + self._backoff_s
        backoff = ExponentialBackoff(FIRST_INTERVAL_S, ANNOUNCE_INTERVAL_S)
        self._backoff_s = backoff.after(self._backoff_s)
        return Announcement(me, asks)

    def add(self, announcement: Announcement, *, now: float) -> bool:
        """Record another node's announcement. Returns whether its address is new."""
        if announcement.asks:
            self._answer_at = min(
                self._answer_at, max(now, self._announced_at + REPLY_INTERVAL_MIN_S)
            )
        last = self._heard.pop(announcement.address, -math.inf)
        self._heard[announcement.address] = now
        if len(self._heard) > ADDRESSES_MAX:
            del self._heard[next(iter(self._heard))]
        return now - last > ADDRESS_TTL_S

    def addresses(self, *, now: float) -> tuple[Address, ...]:
        """The addresses of the nodes that have announced themselves lately."""
        return tuple(address for address, at in self._heard.items() if now - at <= ADDRESS_TTL_S)
