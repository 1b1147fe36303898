"""Join a cluster: ask the hinted addresses until somebody answers.

Discovery yields addresses, never members. This node sends a `JoinRequest` to each hinted address,
and retries with exponential backoff. It stops when a reply comes from there, or when the
address turns out to be a member's or our own. One lost packet must not decide how long a join
takes: memberlist's worst of thirty joins of a hundred nodes took 101 s, because its one
announcement was lost.

Only the table remembers a member's address. If members are isolated for so long that the table
forgets them, discovery hints at their addresses again.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.base.wire.membership import JoinRequest
from muster_protocol.membership.events import Part, Shared
from muster_protocol.membership.member import alive_update
from muster_protocol.types import Address

HINTS_MAX: Final = 256
"""Addresses that this node asks at one time. It drops the oldest, because discovery repeats its
hints."""

JITTER: Final = 0.2
"""The random part of each backoff, so that nodes which start together do not ask in step."""


class Hint(msgspec.Struct):
    """An address that has not answered. All its requests use one sequence number, so that a late
    answer to an earlier request counts."""

    address: Address
    sequence: int
    due_at: float
    wait_s: float


class Joining(Part):
    """Asks hinted addresses until somebody answers."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._hints: dict[Address, Hint] = {}

    def __len__(self) -> int:
        return len(self._hints)

    @property
    def deadline(self) -> float | None:
        return min((hint.due_at for hint in self._hints.values()), default=None)

    def hint(self, addresses: Iterable[Address], *, now: float) -> None:
        """Ask these addresses, from the next `expire` on, until somebody answers."""
        for address in addresses:
            if address in self._hints or not self._is_unknown(address):
                continue
            while len(self._hints) >= HINTS_MAX:
                del self._hints[next(iter(self._hints))]
            self._hints[address] = Hint(
                address, self._sequences.next(), now, self._config.join_retry_min_s
            )

    def answered(self, sequence: int) -> bool:
        """Take a reply. Returns False if it answers none of our requests."""
        for hint in self._hints.values():
            if hint.sequence == sequence:
                del self._hints[hint.address]
                return True
        return False

    def stop(self) -> None:
        """Drop all hints."""
        self._hints.clear()

    def expire(self, *, now: float) -> None:
        """Send the requests that are due."""
        is_alone = self._table.present == 1
        wait_max_s = self._config.join_retry_alone_s if is_alone else self._config.join_retry_max_s
        for hint in [hint for hint in self._hints.values() if hint.due_at <= now]:
            # In the meantime, the address turned out to be a member's or our own.
            if not self._is_unknown(hint.address):
                del self._hints[hint.address]
                continue
            hint.due_at = now + hint.wait_s * (1 + JITTER * self._rng.random())
            hint.wait_s = ExponentialBackoff(hint.wait_s, wait_max_s).after(hint.wait_s)
            request = JoinRequest(hint.sequence, self._boot, alive_update(self._table.me))
            self._outbox.send(hint.address, None, request)

    def _is_unknown(self, address: Address) -> bool:
        return address != self._table.me.address and self._table.present_at(address) is None
