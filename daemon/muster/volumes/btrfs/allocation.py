"""Reserves the space of an image on the host's file system. All functions block."""

from __future__ import annotations

import ctypes
import os
import shutil
import tempfile
from pathlib import Path
from typing import Final

from muster.base import libc
from muster_protocol.errors import LocalError
from muster_protocol.units import format_size

HOST_RESERVE_BYTES: Final = 256 * 2**20
"""An image leaves so much of the host's disk free, for its catalog and for the cluster's log."""

STEP_BYTES: Final = HOST_RESERVE_BYTES // 2
"""XFS wants free space for a whole range, even for the parts that are allocated already."""

PROBE_BYTES: Final = 2**16

NO_RESERVATION: Final = (
    "its file system reserves no space for a file: on ZFS, give the dataset a refreservation"
)


def why_no_space(folder: Path, needed_bytes: int) -> str:
    """Why an image in this folder cannot take so much more; "" if it can. Errors: OSError."""
    free_bytes = max(0, shutil.disk_usage(folder).free - HOST_RESERVE_BYTES)
    if needed_bytes <= free_bytes:
        return ""
    needed = f"the image needs another {format_size(needed_bytes)}"
    return f"{needed}, and {folder.resolve()} has {format_size(free_bytes)} to spare"


def can_reserve(folder: Path) -> bool:
    """False on ZFS, where `fallocate` succeeds, and only sets the size."""
    try:
        with tempfile.TemporaryFile(dir=folder) as probe:
            _fallocate(probe.fileno(), 0, PROBE_BYTES)
            return not _missing_bytes(probe.fileno(), PROBE_BYTES)
    except OSError:  # the allocation itself will name the cause
        return True


def allocate(path: Path, size_bytes: int, *, reserves: bool) -> None:
    """Extend a file to this size, and fill its holes if its file system `reserves` space. Errors:
    LocalError, OSError."""
    with path.open("r+b") as image:
        file = image.fileno()
        if reason := why_no_space(path.parent, _missing_bytes(file, size_bytes)):
            raise LocalError(reason if reserves else f"{reason}; {NO_RESERVATION}")
        old_bytes = os.fstat(file).st_size
        has_holes = reserves and _missing_bytes(file, old_bytes)
        starts = range(0, old_bytes if has_holes else 0, STEP_BYTES)
        ranges = [(start, min(STEP_BYTES, old_bytes - start)) for start in starts]
        if old_bytes < size_bytes:
            ranges.append((old_bytes, size_bytes - old_bytes))
        try:
            for start, length in ranges:
                _fallocate(file, start, length)
            if ranges:
                os.fsync(file)
        except OSError as error:
            raise LocalError(f"cannot allocate {path}: {error.strerror}") from error


def _missing_bytes(file: int, size_bytes: int) -> int:
    return max(0, size_bytes - os.fstat(file).st_blocks * 512)


def _fallocate(file: int, start: int, length: int) -> None:
    """Without support by the file system, `posix_fallocate` would write into a mounted image."""
    libc.fallocate64(file, 0, ctypes.c_int64(start), ctypes.c_int64(length))
