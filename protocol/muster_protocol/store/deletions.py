"""Deletes many keys of programs in one command. Nobody can watch them, so no history is kept."""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from typing import Final

from muster_protocol.base import features
from muster_protocol.store import commands
from muster_protocol.store.capacity import Change
from muster_protocol.store.tables import Tables, end_of
from muster_protocol.store.usage import entry_size, is_of_one_program

TASKS: Final = "\0tasks/"
"""Followed by a program's name, this is the key of its removal, reset or rollback."""


def is_removal(operation: commands.Operation) -> bool:
    """Whether this begins, continues or ends the removal of a program. A read-only store takes
    that, because the program's data may be what has filled the disks."""
    if not isinstance(operation, commands.Transaction):
        return isinstance(operation, commands.Purge | commands.Abandon)
    others = [change for change in operation.then if not change.key.startswith(TASKS)]
    has_task = len(others) < len(operation.then)
    return has_task and all(isinstance(change, commands.Delete) for change in others)


class RangeDeletion:
    """The ranges of a `BulkTransaction`, which are deleted before its `changes` are made."""

    def __init__(
        self, tables: Tables, operation: commands.BulkTransaction, changes: Sequence[Change]
    ) -> None:
        """This only reads. Errors: NotLoaded."""
        self._tables = tables
        self._ranges: list[tuple[str, str]] = []
        self._keys: list[str] = []
        self.freed = 0
        """The size of the entries in the ranges, without those that `changes` count."""
        ranges = _disjoint_ranges(operation)
        named = {each.existing.key: each.existing for each in changes if each.existing}
        if is_of_one_program(operation.prefix):
            self._ranges = ranges
            bounds = [bound for span in ranges for bound in span]
            inside = (entry for key, entry in named.items() if bisect.bisect_right(bounds, key) % 2)
            self.freed = sum(tables.paged.measure(*span)[1] for span in ranges)
            self.freed -= sum(map(entry_size, inside))
        else:
            found = [
                each for span in ranges for each in tables.scan(*span) if each.key not in named
            ]
            self._keys = [entry.key for entry in found]
            self.freed = sum(map(entry_size, found))

    def carry_out(self) -> None:
        """Delete the ranges."""
        for span in self._ranges:
            self._tables.delete_entries(*span)
        self._tables.delete(self._keys)


def _disjoint_ranges(operation: commands.BulkTransaction) -> list[tuple[str, str]]:
    """The first key and the exclusive end of each range, in order, without their overlaps."""
    ranges: list[tuple[str, str]] = []
    for name, last in sorted(operation.ranges):
        first = max(operation.prefix + name, ranges[-1][1] if ranges else "")
        if first < (end := f"{operation.prefix}{last}\0"):
            ranges.append((first, end))
    return ranges


def purge(tables: Tables, prefixes: Sequence[str], version: int) -> tuple[int, bool]:
    """Delete the first keys with these prefixes. Returns their number, and whether more are left.
    Errors: NotLoaded, before anything is deleted."""
    if span := _large_range(tables, prefixes, version):
        deleted, _ = tables.paged.measure(*span)
        tables.delete_entries(*span)
        return deleted, True
    by_prefix, more = _first_keys(tables, prefixes)
    for prefix, keys in by_prefix.items():
        if is_of_one_program(prefix):
            tables.delete_entries(keys[0], keys[-1] + "\0")
        else:
            tables.delete(keys)
    return sum(map(len, by_prefix.values())), more


def rehearse_purge(tables: Tables, prefixes: Sequence[str], version: int) -> None:
    """Read all that a purge would read. Errors: NotLoaded."""
    if span := _large_range(tables, prefixes, version):
        tables.paged.measure(*span)
    else:
        _first_keys(tables, prefixes)


def _large_range(tables: Tables, prefixes: Sequence[str], version: int) -> tuple[str, str] | None:
    """The next range to drop, if many entries of one program come next. Errors: NotLoaded."""
    prefix = next((each for each in prefixes if any(tables.scan(each, end_of(each)))), "")
    if not is_of_one_program(prefix):
        return None
    end = tables.paged.key_after(prefix, end_of(prefix), size=commands.PURGE_RANGE_BYTES)
    if end is None and features.WHOLE_PURGES.in_cluster(version):
        keys, _ = tables.paged.measure(prefix, end_of(prefix))
        end = end_of(prefix) if keys > commands.PURGE_KEYS_MAX else None
    return None if end is None else (prefix, end)


def _first_keys(tables: Tables, prefixes: Sequence[str]) -> tuple[dict[str, list[str]], bool]:
    """The keys that a purge deletes, by prefix, and whether more are left. Errors: NotLoaded."""
    by_prefix: dict[str, list[str]] = {}
    seen: set[str] = set()  # the prefixes may overlap
    size = 0
    for prefix in prefixes:
        for entry in tables.scan(prefix, end_of(prefix)):
            if entry.key in seen:
                continue
            if len(seen) == commands.PURGE_KEYS_MAX or size >= commands.PURGE_BYTES_MAX:
                return by_prefix, True
            seen.add(entry.key)
            by_prefix.setdefault(prefix, []).append(entry.key)
            size += len(entry.value)
    return by_prefix, False
