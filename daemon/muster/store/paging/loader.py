"""Loads the pages that reads and commands wait for. All that wait together share one query."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec
import trio

from muster_protocol.errors import Refused
from muster_protocol.store.pages import NotLoaded, PageName

if TYPE_CHECKING:
    from muster.store.paging.stored_pages import StoredPages
    from muster_protocol.store.registry import Registry

T = TypeVar("T")

COLD_READS_MAX: Final = 64
"""Reads that hold pages at a time. Most need two or three, and a listing some thirty."""

REPAIR_WAIT_S: Final = 0.5
REPAIR_POLL_INTERVAL_S: Final = 0.1
"""A read waits so long for a damaged page. Another voter usually sends it in milliseconds."""

DAMAGED: Final = "this agent's data is damaged on the leader, until it is repaired: muster status"


class _Query(msgspec.Struct):
    names: dict[PageName, None] = {}
    pages: dict[PageName, bytes] = {}
    is_wanted: trio.Event = msgspec.field(default_factory=trio.Event)
    is_done: trio.Event = msgspec.field(default_factory=trio.Event)


class PageLoader:
    """Start `run`. The callers of the other methods need deadlines, because a disk may hang."""

    def __init__(self, stored: StoredPages) -> None:
        self._stored = stored
        self._clock = stored.world.clock
        self._next = _Query()
        self._cold_reads = trio.Semaphore(COLD_READS_MAX)
        self.loaded = 0
        """The number of pages that were read from the disk."""

    async def run(self) -> None:
        """Run the queries until cancelled. Errors: StorageError."""
        stored = self._stored
        while True:
            query = self._next
            await query.is_wanted.wait()
            self._next = _Query()
            cache = stored.table.cache
            query.pages = {name: data for name in query.names if (data := cache.get(name))}
            if cold := [name for name in query.names if name not in query.pages]:
                query.pages |= await stored.read(cold, is_bulk=False)
                self.loaded += len(cold)
            cache.admit(query.pages)
            cache.trim(stored.policy.cached_bytes)
            query.is_done.set()

    async def load(self, names: Sequence[PageName]) -> dict[PageName, bytes]:
        """Those of these pages that are intact. If the first one is damaged, this also waits a
        moment for its repair."""
        query = self._next
        query.names.update(dict.fromkeys(names))
        query.is_wanted.set()
        await query.is_done.wait()
        if names[0] not in query.pages:
            await self._clock.sleep(REPAIR_POLL_INTERVAL_S)  # or the caller's retries would spin
        return {name: query.pages[name] for name in names if name in query.pages}

    def attempt(self, work: Callable[[], T], held: dict[PageName, bytes]) -> T:
        """Run `work` with these pages in the cache, however small that is. Errors: NotLoaded."""
        cache = self._stored.table.cache
        cache.admit(held)
        try:
            return work()
        finally:
            cache.trim(self._stored.policy.cached_bytes)

    async def read(self, work: Callable[[Registry], T]) -> T:
        """Run `work` on the replica, as soon as all pages that it reads are there. Errors:
        Refused("down")."""
        replica = self._stored.replica
        held: dict[PageName, bytes] = {}
        with contextlib.suppress(NotLoaded):  # then it waits for its turn, and tries again
            return work(replica.loaded())
        async with self._cold_reads:
            give_up_at = self._clock.now() + REPAIR_WAIT_S
            while True:
                try:
                    return self.attempt(lambda: work(replica.loaded()), held)
                except NotLoaded as miss:
                    names = miss.names
                if names[0] in self._stored.damaged and self._clock.now() >= give_up_at:
                    raise Refused("down", DAMAGED)
                held |= await self.load(names)
