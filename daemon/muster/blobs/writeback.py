"""Keeps the writeback of transient blobs from delaying the journal.

They need not reach the disk, and most end before they do. But the kernel writes a file out in one
burst when it is 30 s old, or when many pages are dirty. A sync of the journal waits for the whole
burst, and a leader whose sync takes too long steps down. So the server gets there first, in steps.
"""

from __future__ import annotations

import mmap
import os
from pathlib import Path
from typing import Final

STEP_BYTES: Final = 8 * 1024**2
"""A sync of the journal may have to wait for so much: 80 ms on a disk that writes 100 MB/s."""

FLUSH_AFTER_S: Final = 10.0

DIRTY_BYTES_MAX: Final = 1024**3
"""A disk of 50 MB/s writes so much between `FLUSH_AFTER_S` and the kernel's 30 s."""


def may_stay_dirty(size: int) -> bool:
    """Whether the host can take so many more dirty bytes before the kernel begins its writeback."""
    try:
        lines = Path("/proc/vmstat").read_text(encoding="ascii").strip().split("\n")
        pages = dict(line.split() for line in lines)
        dirty = int(pages["nr_dirty"]) * mmap.PAGESIZE
        threshold = int(pages["nr_dirty_background_threshold"]) * mmap.PAGESIZE
    except (OSError, KeyError):  # a sandbox hides these numbers
        return False
    return dirty + size < min(threshold, DIRTY_BYTES_MAX)


def flush_step(descriptor: int, offset: int) -> None:
    """Sync `STEP_BYTES` of a file, by writing the same bytes again. `sync_file_range` would leave
    them in the disk's own cache, for the journal's next sync to wait for. Errors: OSError."""
    os.pwritev(descriptor, [os.pread(descriptor, STEP_BYTES, offset)], offset, os.RWF_DSYNC)
