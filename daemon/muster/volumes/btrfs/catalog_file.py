"""Writes the catalog atomically, even if the host's disk is full.

The image is preallocated, so the program goes on writing then. Without its catalog, it would have
neither replicas nor a way to another host. So a spare file holds the space: on a full disk, it is
overwritten, and exchanged with the catalog. All functions block. Errors of all: OSError.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from pathlib import Path
from typing import Final

from muster.base import libc
from muster.base.atomic_files import replacing, sync_directory

HEADROOM_BYTES: Final = 2048
"""Both files end with so many spaces, which is enough for ten more snapshots."""

RENAME_EXCHANGE: Final = 2
_AT_FDCWD: Final = -100


def spare_of(path: Path) -> Path:
    return path.with_suffix(".spare")


def read(path: Path) -> bytes:
    with path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_SH)  # it may have become the spare file
        return file.read().rstrip()


def write(path: Path, data: bytes) -> None:
    """Only one process may write at a time."""
    if path.exists() and read(path) == data:
        return
    spare = spare_of(path)
    padded = data + b" " * HEADROOM_BYTES
    try:
        with replacing(path, temporary=path.with_suffix(".json.new")) as file:
            file.write(padded)
    except OSError as error:
        if error.errno != errno.ENOSPC or not spare.exists():
            raise
        _write_through_spare(path, data)
        return
    if not spare.exists() or spare.stat().st_size < len(padded):
        with contextlib.suppress(OSError), replacing(spare) as file:  # the next write tries again
            file.write(padded)


def _write_through_spare(path: Path, data: bytes) -> None:
    spare = spare_of(path)
    with spare.open("r+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.write(data.ljust(spare.stat().st_size))
        file.flush()
        os.fsync(file.fileno())
    libc.renameat2(_AT_FDCWD, bytes(spare), _AT_FDCWD, bytes(path), RENAME_EXCHANGE)
    sync_directory(path.parent)
