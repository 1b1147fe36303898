"""The store's entries as one sorted table, whether they are resident or paged.

Reads of paged keys may raise `NotLoaded`. A command reads each key before it changes any.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from muster_protocol.limits import CONTROL_FRAME_BYTES_MAX, KEY_BYTES_MAX
from muster_protocol.store import commands
from muster_protocol.store.commands import KeyValue
from muster_protocol.store.divergence import Hashes
from muster_protocol.store.paged_table import PagedTable
from muster_protocol.store.pages import PAGED, NotLoaded
from muster_protocol.store.slices import merged
from muster_protocol.store.usage import ENTRIES, STATES, Usage, entry_size, has_plans, summary_of

PAGE_BYTES_MAX: Final = CONTROL_FRAME_BYTES_MAX // 2
"""Keys and values of one page of a listing, so that the reply fits a control frame."""

SIZED_AGENTS_MAX: Final = 128
"""Agents in one page of summaries with sizes. Each may need two pages from the disk."""

_OF_ONE_KEY: Final = (commands.Put, commands.Delete)
_LAST_CHARACTER: Final = "\U0010ffff"


def end_of(prefix: str) -> str:
    """A string that comes after all keys with this prefix, and not after any later key."""
    if stem := prefix.rstrip(_LAST_CHARACTER):
        return stem[:-1] + chr(ord(stem[-1]) + 1)
    return _LAST_CHARACTER * (KEY_BYTES_MAX + 1)


_PAGED_RANGES: Final = [(prefix, end_of(prefix)) for prefix in PAGED]


class Tables:
    """Both tables, with the counters and hashes that derive from them."""

    def __init__(self) -> None:
        self.resident: dict[str, KeyValue] = {}
        self.keys: list[str] = []
        """The resident keys, sorted."""
        self.resident_bytes = 0
        self.paged = PagedTable()
        self.usage = Usage()
        self.hashes = Hashes(self.resident, named=False)
        self._unhashed: dict[str, None] = {}

    def add_restored(self, entries: Iterable[KeyValue]) -> None:
        """Add the next entries of a snapshot or a backup. `rebuild_indexes` must follow."""
        for entry in entries:
            if entry.key.startswith(PAGED):
                self.put(entry, 0)
            else:
                self.resident[entry.key] = entry
        self.paged.settle()
        self.paged.hash_changes()

    def rebuild_indexes(self) -> None:
        """Compute all that derives from `resident`."""
        self.keys = sorted(self.resident)
        self.resident_bytes = sum(map(entry_size, self.resident.values()))
        self.hashes.renew(self.resident)
        for key in self.keys[: bisect.bisect_left(self.keys, "\1")]:
            self.usage.note_record(key, self.resident[key].value)

    def hash_changes(self) -> None:
        """Bring the sums of both tables up to date."""
        self.hashes.renew(self._unhashed)
        self._unhashed.clear()
        self.paged.hash_changes()

    # --- reading ------------------------------------------------------------------------------

    def get(self, key: str) -> KeyValue | None:
        """The entry of a key."""
        return self.paged.get(key) if key.startswith(PAGED) else self.resident.get(key)

    def resident_range(self, first: str, end: str) -> slice:
        """The part of `keys` from `first` up to, but without, `end`."""
        return slice(bisect.bisect_left(self.keys, first), bisect.bisect_left(self.keys, end))

    def scan(self, first: str, end: str) -> Iterator[KeyValue]:
        """The entries from `first` up to, but without, `end`, in order."""
        part = self.resident_range(first, end)
        resident = (self.resident[self.keys[at]] for at in range(part.start, part.stop))
        if not any(first < stop and start < end for start, stop in _PAGED_RANGES):
            return resident
        return merged(resident, self.paged.scan(first, end))

    def listing(
        self, operation: commands.List | commands.ListPlans
    ) -> tuple[tuple[KeyValue, ...], bool]:
        """One page of a listing, and whether more follows."""
        first = max(operation.prefix, operation.after + "\0")
        end = end_of(operation.prefix)
        entries: Iterable[KeyValue]
        if isinstance(operation, commands.ListPlans):
            entries = filter(has_plans, self.paged.scan(first, end, only_plans=True))
        else:
            entries = self.scan(first, end)
        page: list[KeyValue] = []
        size = 0
        for entry in entries:
            size += len(entry.key.encode()) + len(entry.value)
            if len(page) == operation.limit or (page and size > PAGE_BYTES_MAX):
                return tuple(page), True
            page.append(entry)
        return tuple(page), False

    def summaries(
        self, operation: commands.Summarize
    ) -> tuple[tuple[commands.AgentSummary, ...], bool]:
        """One page of summaries, and whether more follows."""
        limit = min(operation.limit, SIZED_AGENTS_MAX) if operation.has_sizes else operation.limit
        wanted = commands.List(STATES + operation.prefix, STATES + operation.after, limit)
        states, more = self.listing(wanted)
        if not operation.has_sizes:
            return tuple(map(summary_of, states)), more
        prefixes = (f"{ENTRIES}{state.key.removeprefix(STATES)}\0" for state in states)
        ranges = [(prefix, end_of(prefix)) for prefix in prefixes]
        if names := self.paged.lacks(itertools.chain.from_iterable(ranges)):
            raise NotLoaded(names)
        pairs = zip(states, ranges, strict=True)
        return tuple(summary_of(state, *self.paged.measure(*span)) for state, span in pairs), more

    # --- writing ------------------------------------------------------------------------------

    def put(self, entry: KeyValue, growth: int) -> None:
        """Set a key. `growth` counts only for a resident one."""
        key = entry.key
        if key < "\1":
            if key.startswith(PAGED):
                self.usage.count(key, self.paged.put(entry), entry)
                return
            self.usage.note_record(key, entry.value)
        if key not in self.resident:
            bisect.insort(self.keys, key)
        self.resident[key] = entry
        self.resident_bytes += growth
        self._unhashed[key] = None

    def delete(self, keys: Sequence[str]) -> None:
        """Delete sorted keys that lie close together. The resident ones must exist."""
        for key in keys:
            if key.startswith(PAGED):
                self.usage.count(key, self.paged.delete(key), None)
            else:
                self.resident_bytes -= entry_size(self.resident.pop(key))
                self.usage.note_record(key, b"")
                self._unhashed[key] = None
        if len(self.keys) > len(self.resident):  # each deletion moves all later keys, so make one
            part = self.resident_range(keys[0], keys[-1] + "\0")
            self.keys[part] = [key for key in self.keys[part] if key in self.resident]

    def delete_entries(self, first: str, end: str) -> None:
        """Delete a measured range of one program's entries. There may be 250,000, and a voter that
        pauses for a second causes an election. So this drops whole pages."""
        self.usage.grow(first, -self.paged.delete_range(first, end))


def paged_keys(operation: commands.Operation) -> list[str]:
    """The keys whose pages a change will probably need. They can be loaded before its turn."""
    if isinstance(operation, _OF_ONE_KEY):  # first, because nearly all operations are
        return [operation.key] if operation.key.startswith(PAGED) else []
    keys: Sequence[str] = ()
    if isinstance(operation, commands.Transaction):
        keys = [change.key for change in operation.then]
    elif isinstance(operation, commands.BulkTransaction):
        names = itertools.chain(operation.values, *operation.ranges)
        keys = [operation.state.key, *map(operation.prefix.__add__, names)]
    elif isinstance(operation, commands.Purge):
        keys = operation.prefixes
    elif isinstance(operation, commands.Abandon):
        keys = [STATES]  # only its rehearsal shows which
    elif isinstance(operation, commands.DeletePrefix):
        keys = [operation.prefix]
    return [key for key in keys if key.startswith(PAGED)]
