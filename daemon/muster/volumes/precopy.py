"""A pre-copy: the files of a running program that is too large for a snapshot, before its move.

It is not consistent, so no program may start from it. A host without a replica writes it to the
volume's directories, which are marked as incomplete. An older replica may be the only copy for a
failover, so it stays untouched: the receiver copies it to the `SPARE` folder, updates that copy,
and swaps the two when a snapshot has ended there.

The replica is marked as incomplete during those renames. The snapshot is not acknowledged yet, so
after a crash between them the sender still has all data, and repairs the replica.

**Both hosts read the manifest ahead,** while the program runs. The check after the final snapshot
still compares every entry, but reads only the files whose stamps have changed since. What that
misses breaks the old host's seal, and is set aside there.

All functions block. Errors of all: MusterError, OSError.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Sequence
from pathlib import Path

from muster.base.atomic_files import sync_directory
from muster.volumes.folders import SPARE
from muster.volumes.live import RESERVE_BYTES
from muster.volumes.local_copy import CopyPass
from muster.volumes.metadata import VolumeMetadata, VolumeState
from muster.volumes.progress import with_progress
from muster.volumes.replica import remove_tree


def copy_replica(
    metadata: VolumeMetadata, size_bytes: int, on_progress: Callable[[], None]
) -> list[Path]:
    """Copy the replica's directories, so that only changes have to cross the network. Returns the
    copies; none if there is no space for `size_bytes`."""
    if size_bytes + RESERVE_BYTES > metadata.free_bytes():
        return []
    copies = [path / SPARE / "new" for path in metadata.paths]
    for directory, copy in zip(metadata.directories, copies, strict=True):
        copy.mkdir(mode=0o700, parents=True)
        CopyPass(directory, copy, {}, is_live=False).copy(lambda _: on_progress())
    return copies


def swap(metadata: VolumeMetadata, copies: Sequence[Path], state: VolumeState) -> None:
    """Replace the replica with these synced copies. `discard` deletes the old one later."""
    with metadata.files_locked():
        metadata.write(VolumeState(is_complete=False))
        for directory, copy in zip(metadata.directories, copies, strict=True):
            directory.rename(copy.with_name("old"))
            copy.rename(directory)
            sync_directory(copy.parent)
            sync_directory(directory.parent)
        metadata.write(state)


def discard(metadata: VolumeMetadata, on_progress: Callable[[], None] = lambda: None) -> None:
    """Delete the `SPARE` folders, unless another process has locked the volume to receive it."""
    if any((path / SPARE).exists() for path in metadata.paths):
        with contextlib.suppress(BlockingIOError), metadata.locked(waits=False):
            discard_locked(metadata, on_progress)


def discard_locked(metadata: VolumeMetadata, on_progress: Callable[[], None]) -> None:
    """Delete the `SPARE` folders. The caller holds `VolumeMetadata.locked`."""

    def remove() -> None:
        for path in reversed(metadata.paths):  # the worker looks only for the first one
            if (path / SPARE).exists():
                folder = os.open(path, os.O_RDONLY)
                try:
                    remove_tree(folder, SPARE.encode())
                finally:
                    os.close(folder)

    with_progress(remove, on_progress)
