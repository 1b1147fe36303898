"""The items of a durable turn, for any number of readers. Such a turn waits for none of them.

A further attempt yields from the beginning again. For as long as its items equal the earlier ones,
the readers notice nothing. At the first difference, their streams break off. A caller with a
request id then opens its stream again, and finds out what to discard (`client._requests`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

from muster.runtime.generators import Outlet
from muster_protocol.agents import streams
from muster_protocol.agents.call_failures import Unsavable
from muster_protocol.agents.link import Ending
from muster_protocol.agents.payloads import Payload

FEED_BYTES_MAX: Final = 16 * 1024 * 1024
"""All items of one turn, which stay in memory. The longest answers of models are far smaller."""


class Reader(Protocol):
    """The stream of one caller."""

    def extend(self, items: Sequence[bytes]) -> None: ...

    def end(self, ending: Ending) -> None: ...


class TurnFeed(Outlet):
    """The items of one turn, over all its attempts on this host."""

    item_bytes_max = streams.ITEM_BYTES_MAX

    def __init__(self) -> None:
        self.items: list[bytes] = []
        self._readers: list[Reader] = []
        self._count = 0
        """How many of them the present attempt has yielded."""
        self._size = 0

    def add(self, reader: Reader) -> None:
        """Give a reader all items, from the first one on."""
        self._readers.append(reader)
        reader.extend(self.items)

    async def begin_try(self) -> bool:
        self._count = self._size = 0
        return True

    async def put(self, item: bytes | Payload, /) -> None:
        """Errors: Unsavable."""
        self._size += len(item)
        if isinstance(item, Payload) or self._size > FEED_BYTES_MAX:
            limits = f"{self.item_bytes_max} bytes each, and {FEED_BYTES_MAX} together"
            raise Unsavable("too-large", f"the items of a durable turn can have {limits}")
        if self.items[self._count : self._count + 1] != [item]:
            self.discard_rest()
            self.items.append(item)
            for reader in self._readers:
                reader.extend((item,))
        self._count += 1

    def discard_rest(self) -> None:
        """Drop the items of earlier attempts that the present one has not repeated."""
        if self._count < len(self.items):
            del self.items[self._count :]
            for reader in self._readers:
                reader.end(streams.broken("the turn was retried, and yields other items"))
            self._readers = []
