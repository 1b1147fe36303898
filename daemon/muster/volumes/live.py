"""One snapshot of a running program that has no replica, for an export. All functions block.

The snapshot is taken as for another host, with the same pause and limits. But its records go to a
temporary replica beside the volume.
"""

from __future__ import annotations

import collections
import contextlib
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from muster.base.process_tree import Source, processes
from muster.volumes import replica
from muster.volumes.channel import Data, Record
from muster.volumes.files import Volume, space_of
from muster.volumes.metadata import VolumeMetadata
from muster.volumes.reservation import PATH_BYTES
from muster.volumes.snapshot import Snapshots
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.health.signs import format_value
from muster_protocol.volumes.archives import BROKEN

RESERVE_BYTES: Final = 256 * 2**20
"""So much must stay free on the disk, because the program goes on writing."""

BATCH_BYTES: Final = 64 * 2**20
"""So much waits in memory. Writing a batch ends with a sync."""


@contextlib.contextmanager
def live_snapshot(
    metadata: VolumeMetadata, source: Source, *, is_numeric: bool
) -> Iterator[tuple[Sequence[Path], float]]:
    """Yields the temporary replica, and its time. `source`: the program's processes. Errors:
    MusterError, OSError."""
    with metadata.locked(), metadata.stages() as stages:
        if not metadata.read().has_run:  # a replica has arrived since the request
            raise LocalError(BROKEN)
        _check_space(metadata.directories)
        batches = _Batches(stages)
        volume = Volume(*metadata.directories, is_numeric=is_numeric)
        try:
            wall, _ = Snapshots(volume, batches.put, lambda: None).take(source, metadata.paths)
        except (UsageError, OSError) as error:
            if not processes(source):  # it has ended, so the next try needs no snapshot
                raise LocalError(BROKEN) from error
            raise
        batches.write()
        yield stages, wall


def _check_space(directories: Sequence[Path]) -> None:
    """Errors: LocalError if a file system cannot hold its directories twice."""
    used = collections.Counter[int]()
    for directory in directories:
        device = directory.stat().st_dev
        files = Volume(directory).walk()
        used[device] += sum(space_of(status) for path, status, first in files if path == first)
        needed = used[device] + RESERVE_BYTES
        free = shutil.disk_usage(directory).free
        if needed > free:
            reason = f"a snapshot needs {format_value(needed, 'bytes')} beside {directory}"
            how = "free some space, give the program a replica, or stop it"
            raise LocalError(f"{reason}, and {format_value(free, 'bytes')} are free: {how}")


class _Batches:
    """Writes records to directories, many at a time. Errors of all methods: as `replica.write`."""

    def __init__(self, directories: Sequence[Path]) -> None:
        self._directories = directories
        self._records: list[Record] = []
        self._bytes = 0

    def put(self, record: Record) -> None:
        self._records.append(record)
        self._bytes += len(record.data) if isinstance(record, Data) else PATH_BYTES
        if self._bytes >= BATCH_BYTES:
            self.write()

    def write(self) -> None:
        records = self._records
        self._records = []
        self._bytes = 0
        replica.write(self._directories[0], records, self._directories[1:])
