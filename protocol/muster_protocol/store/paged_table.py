"""The agents' part of the store: a sorted table of which only some pages are in memory.

The *directory* has the first key and the name of each page, and is always in memory. A page that is
in use is *open*: its entries are decoded, and can change. When too many are open, the least
recently used one is sealed again. Until its owner sets `open_bytes_max`, all pages stay open.

A command has two phases. It first reads all that it will change, and any read may raise
`NotLoaded`. It then writes, which needs only the pages that it has read. `settle` ends the command.

No result depends on where the pages begin. Replicas split them at the same keys all the same, so
that a voter which catches up already has the pages that have not changed.
"""

from __future__ import annotations

import bisect
import collections
import contextlib
import functools
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, TypeVar

import msgspec

from muster_protocol.errors import StorageError
from muster_protocol.store.commands import KeyValue
from muster_protocol.store.divergence import sum_of_hashes
from muster_protocol.store.page_cache import PageCache
from muster_protocol.store.pages import (
    LAST_BOUND,
    NotLoaded,
    PageName,
    ReadPages,
    entries_in,
    seal,
    totals_of,
)
from muster_protocol.store.usage import STATES, entry_size, has_plans

T = TypeVar("T")

PAGE_BYTES = 32 * 1024
"""A larger page is split, unless it has only one entry. Each change of a cold page writes all of
it. With smaller pages, the directory would take more than its 10 MiB for each GiB."""

SMALL_PAGES_MAX: Final = 32_768
"""So many pages of states have a quarter of that size. An agent's entries are read together, but
its state is read without its neighbours."""

BULK_PAGES: Final = 4
"""If one command has filled more pages, the inner ones are sealed at once. Their entries are still
in the processor's cache then, and an import does not push the busy pages out of memory."""

ENTRY_MEMORY_BYTES: Final = 256
"""A decoded entry takes about this much memory besides its size."""

READ_AHEAD_PAGES: Final = 32
"""A scan asks for this many pages at once: they fill one reply to a listing."""

_CHANGED: Final = b""
"""Stands in the directory for the name of a page that has changed since it was sealed."""


class _OpenPage(msgspec.Struct, eq=False):
    entries: dict[str, KeyValue] = {}
    size: int = 0
    hash_sum: int = 0
    may_have_plans: bool = False
    """False if no hashed entry has plans. Sealing then need not decode each state."""
    unhashed: dict[str, KeyValue | None] = {}
    """The keys that have changed since they were hashed, each with the entry that the sum has."""

    def sorted_entries(self) -> list[KeyValue]:
        return list(map(self.entries.__getitem__, sorted(self.entries)))

    @property
    def memory_bytes(self) -> int:
        return self.size + ENTRY_MEMORY_BYTES * len(self.entries)


class CapturedPages(msgspec.Struct, frozen=True):
    """A table at one moment. Its pages must stay on the disk for as long as it is read."""

    firsts: list[str]
    names: list[PageName]
    changed: dict[str, dict[str, KeyValue]]
    """The entries of the pages without a name, by their first keys."""
    unwritten: dict[PageName, bytes]
    read: ReadPages

    def runs(self, first: str = "", end: str | None = None) -> Iterator[list[KeyValue]]:
        """The entries of each page that may have keys of this range, in order. Blocks. Errors:
        StorageError."""
        stop = len(self.firsts) if end is None else bisect.bisect_left(self.firsts, end)
        for start in range(bisect.bisect_right(self.firsts, first) - 1, stop, READ_AHEAD_PAGES):
            names = self.names[start : min(stop, start + READ_AHEAD_PAGES)]
            stored = [name for name in names if name and name not in self.unwritten]
            loaded = self.read(stored) if stored else {}
            for position, name in enumerate(names, start):
                if name:
                    yield entries_in(self.unwritten.get(name) or loaded[name])
                else:
                    entries = self.changed[self.firsts[position]]
                    yield [entries[key] for key in sorted(entries)]

    def entries(self) -> Iterator[KeyValue]:
        """All entries in order. Blocks. Errors: StorageError."""
        return itertools.chain.from_iterable(self.runs())

    def scan(self, first: str, end: str) -> Iterator[KeyValue]:
        """The entries of a range, in order. Blocks. Errors: StorageError."""
        runs = self.runs(first, end)
        parts = ([entry for entry in run if first <= entry.key < end] for run in runs)
        return itertools.chain.from_iterable(parts)


class PagedTable:
    """Ranges include their `first` key, and exclude their `end`."""

    def __init__(self) -> None:
        self.cache = PageCache()
        self.open_bytes_max = math.inf
        self.open_bytes = 0
        """The memory of the open pages."""
        self.size = 0
        self.sum = 0
        """The table's part of the fingerprint, as of the last `hash_changes`."""
        self._firsts = [""]
        """Sorted. A page has the keys from its own first key up to that of the next one."""
        self.names = [_CHANGED]
        self._open = collections.OrderedDict({"": _OpenPage()})
        """By first key, in order of use. It has each page without a name."""
        self._unhashed: dict[_OpenPage, None] = {}
        self._unsettled: dict[str, None] = {}
        """The first keys of the pages that this command has made too large or too small."""

    @property
    def firsts(self) -> Sequence[str]:
        """The first key of each page."""
        return self._firsts

    def use_directory(self, firsts: list[str], names: list[PageName]) -> None:
        """Give an empty table the pages of a snapshot."""
        self._firsts = firsts
        self.names = names
        self._open = collections.OrderedDict()
        for first, name in zip(firsts, names, strict=True):
            if name:
                totals = totals_of(name)
                self.size += totals.size
                self.sum += totals.hash_sum
            else:
                self._open[first] = _OpenPage()

    @classmethod
    def of(cls, captured: CapturedPages) -> PagedTable:
        """A private table that continues from a copy."""
        table = cls()
        table.use_directory(list(captured.firsts), list(captured.names))
        table.cache.read = captured.read
        for name, data in captured.unwritten.items():
            table.cache.add_sealed(name, data)
        for entries in captured.changed.values():
            for entry in entries.values():
                table.put(entry)
        return table

    # --- reading: each of these may raise NotLoaded -------------------------------------------

    def get(self, key: str) -> KeyValue | None:
        """The entry of a key."""
        return self._page(bisect.bisect_right(self._firsts, key) - 1).entries.get(key)

    def scan(self, first: str, end: str, *, only_plans: bool = False) -> Iterator[KeyValue]:
        """The entries of a range, in order. `only_plans`: skip the pages that have no plans."""
        positions: Sequence[int] = self._positions(first, end)
        if only_plans:
            names = self.names
            positions = [at for at in positions if not names[at] or totals_of(names[at]).has_plans]
        for number, position in enumerate(positions):
            if self._is_cold(position):
                raise NotLoaded(self._cold(positions[number : number + READ_AHEAD_PAGES]))
            entries = self._page(position).entries
            for key in sorted(key for key in entries if first <= key < end):
                yield entries[key]

    def measure(self, first: str, end: str, *, reads_whole: bool = True) -> tuple[int, int]:
        """The number and the size of the entries in a range. It reads the pages at both ends.
        Without `reads_whole`, it reads only those that also have other keys."""
        keys = 0
        size = 0
        positions = self._positions(first, end)
        for position in positions:
            is_inner = positions[0] < position < positions[-1]
            is_spared = is_inner or (not reads_whole and self._lies_within(position, first, end))
            if self.names[position] and is_spared:
                totals = totals_of(self.names[position])
                keys += totals.keys
                size += totals.size
                continue
            entries = self._page(position).entries
            sizes = [entry_size(entry) for key, entry in entries.items() if first <= key < end]
            keys += len(sizes)
            size += sum(sizes)
        return keys, size

    def key_after(self, first: str, end: str, *, size: int) -> str | None:
        """The key that ends the longest beginning of a range with at most `size`. None if the
        whole range is no larger. It reads the pages at both ends of that beginning."""
        positions = self._positions(first, end)
        for position in positions:
            if positions[0] < position < positions[-1] and self._size(position) <= size:
                size -= self._size(position)
                continue
            for entry in self._page(position).sorted_entries():
                if first <= entry.key < end:
                    size -= entry_size(entry)
                    if size < 0:
                        return entry.key
        return None

    def lacks(self, keys: Iterable[str]) -> list[PageName]:
        """The pages for these keys that have to be loaded."""
        if len(self._open) == len(self._firsts):
            return []
        after = dict.fromkeys(map(functools.partial(bisect.bisect_right, self._firsts), keys))
        return self._cold(position - 1 for position in after)

    def is_in_one_page(self, first: str, end: str) -> bool:
        """Whether a range lies in one page."""
        return len(self._positions(first, end)) == 1

    def loading(self, work: Callable[[], T]) -> T:
        """Run `work`, and load the pages that it needs. Blocks. Errors: StorageError."""
        held: dict[PageName, bytes] = {}
        while True:
            self.cache.admit(held)
            try:
                return work()
            except NotLoaded as miss:
                held.update(self.cache.read(miss.names))
            finally:
                self.cache.trim(0)

    def _positions(self, first: str, end: str) -> range:
        if first >= end:
            return range(0)
        start = bisect.bisect_right(self._firsts, first) - 1
        return range(start, bisect.bisect_left(self._firsts, end))

    def _lies_within(self, position: int, first: str, end: str) -> bool:
        following = self._firsts[position + 1 : position + 2] or [LAST_BOUND]
        return first <= self._firsts[position] and following[0] <= end

    def _is_cold(self, position: int) -> bool:
        is_open = self._firsts[position] in self._open
        return not is_open and self.cache.get(self.names[position]) is None

    def _cold(self, positions: Iterable[int]) -> list[PageName]:
        return [self.names[position] for position in positions if self._is_cold(position)]

    def _page(self, position: int) -> _OpenPage:
        first = self._firsts[position]
        if (page := self._open.get(first)) is not None:
            self._open.move_to_end(first)
            return page
        name = self.names[position]
        if (data := self.cache.get(name)) is None:
            raise NotLoaded([name])
        totals = totals_of(name)
        entries = {entry.key: entry for entry in entries_in(data)}
        page = _OpenPage(entries, totals.size, totals.hash_sum, totals.has_plans)
        self._open[first] = page
        self.open_bytes += page.memory_bytes
        return page

    # --- writing ------------------------------------------------------------------------------

    def put(self, entry: KeyValue) -> KeyValue | None:
        """Set a key that this command has read. Returns its former entry."""
        position = bisect.bisect_right(self._firsts, entry.key) - 1
        page = self._changing(position)
        old = page.entries.get(entry.key)
        page.entries[entry.key] = entry
        page.unhashed.setdefault(entry.key, old)
        if old is None:
            self._resize(position, page, 1, entry_size(entry))
        elif growth := len(entry.value) - len(old.value):
            self._resize(position, page, 0, growth)
        return old

    def is_gap(self, first: str, end: str) -> bool:
        """Whether a range lies in one page, and has no entries. Errors: NotLoaded."""
        positions = self._positions(first, end)
        if len(positions) != 1:
            return False
        return not any(first <= key < end for key in self._page(positions[0]).entries)

    def fill_gap(self, entries: dict[str, KeyValue], size: int) -> None:
        """Add entries of this size within a range for which `is_gap` was true in this command."""
        position = bisect.bisect_right(self._firsts, next(iter(entries))) - 1
        page = self._changing(position)
        page.entries.update(entries)
        earlier = page.unhashed
        page.unhashed = dict.fromkeys(entries)
        page.unhashed.update(earlier)
        self._resize(position, page, len(entries), size)

    def delete(self, key: str) -> KeyValue | None:
        """Delete a key that this command has read. Returns its entry."""
        position = bisect.bisect_right(self._firsts, key) - 1
        page = self._changing(position)
        if (old := page.entries.pop(key, None)) is not None:
            page.unhashed.setdefault(key, old)
            self._resize(position, page, -1, -entry_size(old))
        return old

    def delete_range(self, first: str, end: str) -> int:
        """Delete a range that this command has measured. Returns its size."""
        size_before = self.size
        if positions := self._positions(first, end):
            for position in (positions[0], positions[-1]):
                for key in [key for key in self._changing(position).entries if first <= key < end]:
                    self.delete(key)
            self._drop_pages(positions[1:-1])
        return size_before - self.size

    def discard(self, first: str, end: str) -> None:
        """Delete a range that this command has measured without `reads_whole`. The pages at its
        ends stay open, so any key of the range can be set next."""
        positions = self._positions(first, end)
        for position in (positions[0], positions[-1]):
            if self._lies_within(position, first, end):
                own_first = self._firsts[position]
                self._drop_pages(range(position, position + 1))
                self._firsts.insert(position, own_first)
                self.names.insert(position, _CHANGED)
                self._open[own_first] = _OpenPage()
        self.delete_range(first, end)

    def _changing(self, position: int) -> _OpenPage:
        if (page := self._open.get(self._firsts[position])) is None:
            # The command is half applied, so it can be neither repeated nor rejected.
            raise StorageError("a command writes a page of agents' data that it has not read")
        if name := self.names[position]:
            self.cache.retire(name)
            self.names[position] = _CHANGED
        self._unhashed[page] = None
        return page

    def _resize(self, position: int, page: _OpenPage, keys: int, growth: int) -> None:
        page.size += growth
        self.size += growth
        self.open_bytes += growth + ENTRY_MEMORY_BYTES * keys
        bytes_max = self._bytes_max(position)
        if page.size > bytes_max or (growth < 0 and page.size < bytes_max // 4):
            self._unsettled[self._firsts[position]] = None

    def _bytes_max(self, position: int) -> int:
        is_among_last = len(self._firsts) - position <= SMALL_PAGES_MAX  # the states come last
        return PAGE_BYTES // 4 if is_among_last and self._firsts[position] >= STATES else PAGE_BYTES

    def _drop_pages(self, positions: range) -> None:
        """Remove whole pages, without reading them. The page before them gets their range."""
        for position in positions:
            name = self.names[position]
            if name:
                self.cache.retire(name)
            page = self._open.pop(self._firsts[position], None)
            if page is not None:
                self.open_bytes -= page.memory_bytes
                self._unhashed.pop(page, None)
            totals = page or totals_of(name)
            self.size -= totals.size
            self.sum -= totals.hash_sum
        del self._firsts[positions.start : positions.stop]
        del self.names[positions.start : positions.stop]

    # --- between commands ---------------------------------------------------------------------

    def settle(self) -> None:
        """Split and merge the pages that have changed, and close those that are too many."""
        while self._unsettled:
            first, _ = self._unsettled.popitem()
            if (page := self._open.get(first)) is None:
                continue  # it was merged or dropped
            position = bisect.bisect_left(self._firsts, first)
            if page.size > self._bytes_max(position):
                self._split(position, page)
            elif position and not page.entries:
                self._drop_pages(range(position, position + 1))
            else:
                self.merge_small(range(position, position + 2))
        while self.open_bytes > self.open_bytes_max:
            first, page = self._open.popitem(last=False)
            self.open_bytes -= page.memory_bytes
            self._seal(first, page)

    def _split(self, position: int, page: _OpenPage) -> None:
        keys = sorted(page.entries)
        entries = list(map(page.entries.__getitem__, keys))
        sizes_before = [0, *itertools.accumulate(map(entry_size, entries))]

        def end_of_part(start: int) -> int:
            size_max = sizes_before[start] + self._bytes_max(position) * 2 // 3
            return max(start + 1, bisect.bisect_right(sizes_before, size_max) - 1)

        is_bulk = page.size > BULK_PAGES * PAGE_BYTES and self.open_bytes_max < math.inf
        start = end_of_part(0)
        for key in itertools.filterfalse(page.unhashed.__contains__, keys[start:]):
            page.unhashed[key] = page.entries[key]
        page.entries = dict(zip(keys[:start], entries, strict=False))
        page.size = sizes_before[start]
        while start < len(keys):
            position += 1
            self._firsts.insert(position, keys[start])
            self.names.insert(position, _CHANGED)
            end = end_of_part(start)
            size = sizes_before[end] - sizes_before[start]
            if is_bulk and end < len(keys) and keys[end] < STATES:
                self._seal_part(position, entries[start:end], size)
            else:
                moved = dict(zip(keys[start:end], entries[start:end], strict=True))
                part = _OpenPage(moved, size, unhashed=dict.fromkeys(moved))
                self._open[keys[start]] = part
                self._unhashed[part] = None
            start = end

    def _seal_part(self, position: int, entries: list[KeyValue], size: int) -> None:
        """Seal a new page without states, which was never open."""
        hash_sum = sum_of_hashes(entries)
        self.sum += hash_sum
        self.open_bytes -= size + ENTRY_MEMORY_BYTES * len(entries)
        name, data = seal(entries, hash_sum=hash_sum, size=size, has_plans=False)
        self.names[position] = name
        self.cache.add_sealed(name, data)

    def pages_from(self, key: str, count: int) -> tuple[range, str | None]:
        """The positions of some pages from this key on, and the key after them, if there is one."""
        start = bisect.bisect_right(self._firsts, key) - 1
        stop = min(start + count, len(self._firsts))
        return range(start, stop), self._firsts[stop] if stop < len(self._firsts) else None

    def merge_small(self, positions: range) -> None:
        """Merge each of these pages into the one before it, if both are small and in memory."""
        for position in reversed(positions):
            pair = (position - 1, position)
            exists = 0 < position < len(self.names)
            if exists and sum(map(self._size, pair)) <= self._bytes_max(position) // 2:
                with contextlib.suppress(NotLoaded):  # the scrub loads both, and merges them then
                    _, page = map(self._page, pair)
                    self._drop_pages(range(position, position + 1))
                    for entry in page.entries.values():
                        self.put(entry)

    def _size(self, position: int) -> int:
        return (self._open.get(self._firsts[position]) or totals_of(self.names[position])).size

    def hash_changes(self) -> None:
        """Bring `sum` up to date."""
        for page in list(self._unhashed):
            page.may_have_plans = True
            self._hash(page)

    def _hash(self, page: _OpenPage) -> None:
        new = filter(None, map(page.entries.get, page.unhashed))
        difference = sum_of_hashes(new) - sum_of_hashes(filter(None, page.unhashed.values()))
        page.unhashed.clear()
        page.hash_sum += difference
        self.sum += difference
        self._unhashed.pop(page, None)

    def _seal(self, first: str, page: _OpenPage) -> None:
        position = bisect.bisect_left(self._firsts, first)
        if not self.names[position]:
            entries = page.sorted_entries()
            changed = filter(None, map(page.entries.get, page.unhashed))
            has_states = bool(entries) and entries[-1].key >= STATES
            plans = has_states and any(map(has_plans, entries if page.may_have_plans else changed))
            page.may_have_plans = plans
            self._hash(page)
            name, data = seal(entries, hash_sum=page.hash_sum, size=page.size, has_plans=plans)
            self.names[position] = name
            self.cache.add_sealed(name, data)

    def seal_all(self) -> None:
        """Give each page a name, for a snapshot. The open ones stay open."""
        for first, page in self._open.items():
            self._seal(first, page)

    def capture(self) -> CapturedPages:
        """A copy, which takes as long as copying the directory and the changed pages."""
        changed = {
            first: dict(page.entries)
            for first, page in self._open.items()
            if not self.names[bisect.bisect_left(self._firsts, first)]
        }
        unwritten = dict(self.cache.unwritten)
        return CapturedPages(
            list(self._firsts), list(self.names), changed, unwritten, self.cache.read
        )
