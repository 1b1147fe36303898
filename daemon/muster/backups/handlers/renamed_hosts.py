"""Gives the earlier versions of a restored program the new names of its hosts, for rollbacks."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from msgspec.structs import replace

from muster_protocol.programs.declare import renamed
from muster_protocol.programs.history import DECLARATIONS, history_key
from muster_protocol.programs.records import DECODERS, ROLLOUTS, UNDO, Program, Record, record_bytes
from muster_protocol.programs.rollouts import ROLLOUT_RECORDS

if TYPE_CHECKING:
    from muster.store.handlers.stored_records import StoredRecords


def new_host_names(before: Program, after: Program) -> dict[str, str]:
    """The hosts of `after` that take the place of others, by the old name."""
    pairs = [
        pair
        for old, new in ((before.on, after.on), (before.prefer, after.prefer))
        if len(old) == len(new)
        for pair in zip(old, new, strict=True)
    ]
    return {old: new for old, new in pairs if old not in (*after.on, *after.prefer)}


async def rename_in_earlier_versions(
    records: StoredRecords, name: str, new_names: Mapping[str, str]
) -> None:
    """Repeating this changes nothing. Errors: as `StoredRecords`."""

    def declaration(value: bytes) -> Record:
        stored = DECLARATIONS.decode(value)
        return replace(stored, program=renamed(stored.program, new_names))

    def rollout(value: bytes) -> Record:
        stored = ROLLOUT_RECORDS.decode(value)
        return replace(stored, good=renamed(stored.good, new_names)) if stored.good else stored

    def program(value: bytes) -> Record:
        return renamed(DECODERS[UNDO].decode(value), new_names)

    for entry in await records.list_prefix(history_key(name)):
        await _rewrite(records, entry.key, declaration)
    await _rewrite(records, ROLLOUTS + name, rollout)
    await _rewrite(records, UNDO + name, program)


async def _rewrite(records: StoredRecords, key: str, change: Callable[[bytes], Record]) -> None:
    while (entry := await records.read(key)) is not None:
        value = record_bytes(change(entry.value))
        if value == entry.value or await records.write(key, value, expected=entry.revision):
            return
