"""Frees large files in steps.

A file system that is mounted with `discard` passes all blocks of a deleted file to the disk at
once. The journal's syncs then wait for seconds, and a leader steps down.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
from pathlib import Path
from typing import Final

STEP_BYTES: Final = 32 * 1024**2


def is_unshared(descriptor: int) -> bool:
    """Whether it is certain that nobody else has this unlinked file open or mapped. The kernel
    grants a write lease only then."""
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except OSError:  # it is shared, or its file system has no leases
        return False
    fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    return True


def shrink(descriptor: int) -> None:
    """Free the blocks of an unlinked file, unless somebody still uses it. Errors: OSError."""
    status = os.fstat(descriptor)
    if not status.st_nlink and is_unshared(descriptor):
        for size in range(status.st_size - STEP_BYTES, 0, -STEP_BYTES):
            os.ftruncate(descriptor, size)
            os.fdatasync(descriptor)


def remove(path: Path) -> None:
    """Unlink a file if it exists, and `shrink` it. Errors: OSError."""
    descriptor = None
    with contextlib.suppress(OSError):  # without the right to write it, it is freed at once
        if path.lstat().st_size > STEP_BYTES:
            descriptor = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
    try:
        path.unlink(missing_ok=True)
        if descriptor is not None:
            shrink(descriptor)
    finally:
        if descriptor is not None:
            os.close(descriptor)


def remove_tree(top: Path) -> None:
    """Delete a tree, and follow no link that appears meanwhile. Errors: OSError."""
    for _, _, names, directory in os.fwalk(top):
        for name in names:
            remove(Path(f"/proc/self/fd/{directory}", name))
    shutil.rmtree(top)
