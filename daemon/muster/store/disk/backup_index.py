"""Finds keys in a verified backup by bisecting its slices, which are sorted. All methods block."""

from __future__ import annotations

import bisect
import functools
from collections.abc import Iterator

import msgspec

from muster.store.disk.backups import Backup, slice_at
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import RemoteError, StorageCorrupt
from muster_protocol.store.commands import KeyValue
from muster_protocol.store.pages import PAGED
from muster_protocol.store.slices import SLICES, EntriesSlice
from muster_protocol.store.tables import end_of


class BackupIndex:
    """Errors of all methods: StorageCorrupt, OSError."""

    def __init__(self, backup: Backup) -> None:
        self._backup = backup
        self._offsets = backup.offsets[1:]  # the first slice has the counters
        self._last_key = functools.cache(self._read_last_key)

    def scan(self, first: str, end: str) -> Iterator[KeyValue]:
        """The entries from `first` up to, but without, `end`, in order."""
        start = bisect.bisect_left(self._offsets, first, key=self._last_key)
        for offset in self._offsets[start:]:
            entries = self._entries(offset)
            yield from [entry for entry in entries if first <= entry.key < end]
            if not entries or entries[-1].key >= end:
                return

    def records(self) -> Backup:
        """The backup with only the cluster's own records."""
        spans = zip(("\0", *map(end_of, PAGED)), (*PAGED, "\1"), strict=True)
        records = [entry for span in spans for entry in self.scan(*span)]
        counters = [slice_at(self._backup, offset) for offset in self._backup.offsets[:1]]
        slices = [*counters, encode(EntriesSlice(records))]
        return msgspec.structs.replace(self._backup, slices=slices, offsets=[])

    def _entries(self, offset: int) -> list[KeyValue]:
        """Only the last slices have none, but sessions."""
        try:
            part = SLICES.decode(slice_at(self._backup, offset))
        except RemoteError as error:
            raise StorageCorrupt(f"the backup holds no valid data: {error}") from error
        return part.entries if isinstance(part, EntriesSlice) else []

    def _read_last_key(self, offset: int) -> str:
        entries = self._entries(offset)
        return entries[-1].key if entries else end_of("")
