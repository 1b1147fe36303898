"""The sealed pages that are in memory, and the ones that the disk must get or may drop."""

from __future__ import annotations

import collections
from collections.abc import Mapping, Sequence

from muster_protocol.errors import StorageCorrupt
from muster_protocol.store.pages import PageName, ReadPages, totals_of


def _no_database(names: Sequence[PageName]) -> Mapping[PageName, bytes]:
    raise StorageCorrupt(f"there is no database for {len(names)} pages of agents' data")


class PageCache:
    """Its owner loads and writes the pages. Only `trim` evicts any, so a page that was admitted
    stays for the next attempt of an operation."""

    def __init__(self) -> None:
        self.read: ReadPages = _no_database
        """For threads and offline commands. The event loop must not call it."""
        self.unwritten: dict[PageName, bytes] = {}
        """These pages are on no disk yet, and are never evicted."""
        self.unwritten_bytes = 0
        self.obsolete: set[PageName] = set()
        """The table has replaced or dropped these pages. A snapshot may still need them."""
        self.obsolete_bytes = 0
        self._cached: collections.OrderedDict[PageName, bytes] = collections.OrderedDict()
        self.cached_bytes = 0

    def get(self, name: PageName) -> bytes | None:
        """The bytes of a page; None if it has to be loaded."""
        if (data := self._cached.get(name)) is None:
            return self.unwritten.get(name)
        self._cached.move_to_end(name)
        return data

    def admit(self, pages: Mapping[PageName, bytes]) -> None:
        """Add intact pages from the disk."""
        for name, data in pages.items():
            if name not in self._cached:
                self._cached[name] = data
                self.cached_bytes += len(data)

    def trim(self, bytes_max: int) -> None:
        """Evict the least recently used pages."""
        while self.cached_bytes > bytes_max:
            _, data = self._cached.popitem(last=False)
            self.cached_bytes -= len(data)

    def add_sealed(self, name: PageName, data: bytes) -> None:
        """Keep a new page until it is `written`."""
        if name not in self.unwritten:
            self.unwritten[name] = data
            self.unwritten_bytes += len(data)

    def next_to_write(self, bytes_max: int) -> dict[PageName, bytes]:
        """The oldest unwritten pages, for one transaction of about this size."""
        pages = {}
        for name, data in self.unwritten.items():
            pages[name] = data
            bytes_max -= len(data)
            if bytes_max <= 0:
                break
        return pages

    def written(self, pages: Mapping[PageName, bytes]) -> None:
        """These pages are durable, so they may be evicted."""
        for name in pages:
            self.unwritten_bytes -= len(self.unwritten.pop(name))
        self.admit({name: data for name, data in pages.items() if name not in self.obsolete})

    def retire(self, name: PageName) -> None:
        """The table no longer has this page."""
        self.obsolete.add(name)
        self.obsolete_bytes += totals_of(name).size
        self.cached_bytes -= len(self._cached.pop(name, b""))

    def take_obsolete(self) -> set[PageName]:
        """The pages that were retired since the last call."""
        names = self.obsolete
        self.obsolete = set()
        self.obsolete_bytes = 0
        return names
