"""The shortcut for a `BulkTransaction` that only adds entries, as imports and restores do.

It has the same result as changing one key after the other, and takes a third of the time.
"""

from __future__ import annotations

import itertools
from typing import Final, NamedTuple

from muster_protocol.store.commands import BulkTransaction, KeyValue, Operation
from muster_protocol.store.pages import PAGED
from muster_protocol.store.tables import Tables, paged_keys
from muster_protocol.store.usage import ENTRIES, ENTRY_BYTES, owner_of

VALUES_MIN: Final = 32
"""With fewer, looking for the gap takes longer than it saves."""


class Insertion(NamedTuple):
    """New entries of one program, by their keys, between which the store has none."""

    program: str
    values: dict[str, bytes]
    size: int

    def carry_out(self, tables: Tables, *, revision: int, wall: float) -> None:
        """Add the entries."""
        entries = {
            key: KeyValue(key, value, revision, revision, 1, wall)
            for key, value in self.values.items()
        }
        tables.paged.fill_gap(entries, self.size)
        tables.usage.grow(ENTRIES + self.program, self.size)


def bounds_of(operation: BulkTransaction) -> tuple[str, str]:
    """The first and the last key of the values and ranges."""
    names = [*operation.values, *itertools.chain(*operation.ranges)]
    return operation.prefix + min(names), operation.prefix + max(names)


def as_insertion(tables: Tables, operation: BulkTransaction) -> Insertion | None:
    """None if the values and ranges may meet existing entries. Errors: NotLoaded."""
    if len(operation.values) < VALUES_MIN:
        return None
    prefix = operation.prefix
    first, last = bounds_of(operation)
    program = owner_of(first)
    own = first[: len(ENTRIES) + len(program) + 1]
    is_own = own in (f"{ENTRIES}{program}/", f"{ENTRIES}{program}\0") and last.startswith(own)
    if not (program and is_own and tables.paged.is_gap(first, last + "\0")):
        return None
    values = {prefix + name: value for name, value in operation.values.items() if value}
    size = len("".join(values).encode()) + sum(map(len, values.values()))
    return Insertion(program, values, size + ENTRY_BYTES * len(values)) if values else None


def keys_to_load(tables: Tables, operation: Operation) -> list[str]:
    """Like `paged_keys`, but one key stands for all values of a transaction within one page."""
    if isinstance(operation, BulkTransaction) and len(operation.values) >= VALUES_MIN:
        first, last = bounds_of(operation)
        if first.startswith(PAGED) and tables.paged.is_in_one_page(first, last + "\0"):
            return [*paged_keys(operation.state), first]
    return paged_keys(operation)
