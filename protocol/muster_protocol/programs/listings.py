"""Lists of backends or names that do not expire, as their holders see them.

The ingress and each host's DNS server hold such a list. With each request for the next one, they
acknowledge an earlier list: they no longer send anybody to an endpoint that only older lists have.
`scheduler.list_holders` is the leader's side.
"""

from __future__ import annotations

import collections
from typing import Final

import msgspec

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.types import UInt

LISTED: Final = "\0listed/"
"""For each program, the `ListedPorts` that an ingress may have. Only the leader writes them."""

ListedPorts = tuple[tuple[str, int], ...]
"""Ports, each behind its floating address, or behind "" for any host."""

LISTED_RECORDS: Final[Decoder[ListedPorts]] = Decoder(ListedPorts)


class Stamp(msgspec.Struct, frozen=True, array_like=True, order=True):
    """Identifies a list, and rises with each one. `began`: when the leader's scheduler started, by
    its own clock, since it may restart within a term. `revision`: that of the store."""

    term: UInt
    began: float
    counter: UInt
    revision: UInt


class Receipt(msgspec.Struct, frozen=True, array_like=True):
    """`holder`: the epoch of an ingress, or for DNS the session of the host's worker."""

    holder: int | str
    acknowledged: Stamp | None = None


class HeldList:
    """The stamps of one holder."""

    def __init__(self, holder: int | str) -> None:
        self.holder = holder
        self.stamp: Stamp | None = None
        """Of the list in use. None: no leader has recorded that list, so it expires."""
        self._acknowledged: Stamp | None = None
        self._settling = collections.deque[tuple[float, Stamp]]()

    def accepts(self, stamp: Stamp | None) -> bool:
        """Whether a list is newer than the one in use, and than the allocation of an ingress."""
        if stamp is None:
            return self.stamp is None
        if isinstance(self.holder, int) and stamp.revision < self.holder:
            return False
        return self.stamp is None or stamp > self.stamp

    def applied(self, stamp: Stamp | None, *, settled_at: float) -> None:
        """This list is now in use. From `settled_at` on, the previous one has no effect."""
        self.stamp = stamp
        if stamp is not None:
            self._settling.append((settled_at, stamp))

    def receipt(self, now: float) -> Receipt:
        """The receipt for the next request."""
        while self._settling and self._settling[0][0] <= now:
            _, self._acknowledged = self._settling.popleft()
        return Receipt(self.holder, self._acknowledged)
