"""Reserves disk space for blobs, which share their file system with the journal."""

from __future__ import annotations

import errno
import os
import shutil
import threading
from pathlib import Path

from muster.client._blob_channel import NoSpace
from muster_protocol.blobs.layout import Buffer
from muster_protocol.limits import BLOB_RESERVE_BYTES
from muster_protocol.units import format_size


class Space:
    """The file system does the accounting. So a blob counts for as long as a reader maps it."""

    def __init__(self, directory: Path, host: str) -> None:
        self.directory = directory
        self._host = host
        self._lock = threading.Lock()

    def reserve(self, descriptor: int, size: int, *, leave: int = 0) -> None:
        """Allocate all blocks of a new file. `leave`: what must stay free for other owners. Errors:
        NoSpace, OSError."""
        with self._lock:
            free = shutil.disk_usage(self.directory).free
            usable = max(0, free - BLOB_RESERVE_BYTES - leave)
            needs = f"it needs {format_size(size)}, and {self._host} has {format_size(usable)} left"
            if size > usable:
                kept = f"{format_size(BLOB_RESERVE_BYTES)} stay free for the journal"
                if leave:
                    kept += f", and {format_size(leave)} for other programs"
                raise NoSpace(f"{needs} in {self.directory} ({kept})")
            try:
                os.posix_fallocate(descriptor, 0, size)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                os.ftruncate(descriptor, 0)
                raise NoSpace(f"{needs}, but {self.directory} refuses: {error.strerror}") from error


def write_all(descriptor: int, data: Buffer) -> None:
    """Errors: OSError."""
    left = memoryview(data)
    while left:
        left = left[os.write(descriptor, left) :]
