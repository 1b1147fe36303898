"""Keeps some of an image unallocated, so that its metadata can grow.

btrfs divides a disk into chunks, each for either data or metadata. It releases a chunk only when
that is empty. So an image that was full once can refuse new files while `df` shows much free space.
A balance moves the data of one chunk into the gaps of the others. It needs space for metadata
itself, so it has to run early.
"""

from __future__ import annotations

import contextlib
import fcntl
import math
import os
import shutil
import struct
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from muster.volumes.btrfs import subvolumes, tools
from muster.volumes.progress import with_progress

CHUNK_BYTES_MAX: Final = 2**30
"""A chunk has this size, or a tenth of the image if that is less."""

UNUSABLE_METADATA_BYTES: Final = 4 * 2**20
"""Operations reserve more than they use, so they fail with about this much left."""

RETRY_INTERVAL_S: Final = 600.0
"""The wait after a balance that has released nothing, unless much is deleted meanwhile."""

RELEASE_ATTEMPTS: Final = 5
RELEASE_INTERVAL_S: Final = 0.25
"""The kernel's cleaner releases empty chunks within moments. Gaps that last longer are real."""

_SPACE_INFO: Final = 0xC0109414
_HEADER: Final = struct.Struct("=QQ")
_SPACE: Final = struct.Struct("=QQQ")
_SPACES_MAX: Final = 16
_DATA: Final = 1
_METADATA: Final = 4
_GLOBAL_RESERVE: Final = 2**49


class Allocation(msgspec.Struct, frozen=True):
    """`data_bytes`: the size of all data chunks. `metadata_fraction`: how much metadata there is,
    compared with the most that fits without a balance."""

    chunk_bytes: int
    unallocated_bytes: int
    data_bytes: int
    used_data_bytes: int
    used_metadata_bytes: int
    metadata_fraction: float


def allocation(top: Path) -> Allocation:
    """Errors: OSError."""
    request = _HEADER.pack(_SPACES_MAX, 0) + bytes(_SPACES_MAX * _SPACE.size)
    with subvolumes.opened(top) as folder:
        reply = fcntl.ioctl(folder, _SPACE_INFO, request)
    spaces = list(_SPACE.iter_unpack(reply[_HEADER.size :]))

    def size(kinds: int) -> int:
        return sum(size_bytes for flags, size_bytes, _ in spaces if flags & kinds)

    def used(kinds: int) -> int:
        return sum(used_bytes for flags, _, used_bytes in spaces if flags & kinds)

    total_bytes = shutil.disk_usage(top).total
    unallocated_bytes = total_bytes - size(~_GLOBAL_RESERVE)
    metadata_bytes = used(_METADATA) + size(_GLOBAL_RESERVE) + UNUSABLE_METADATA_BYTES
    return Allocation(
        chunk_bytes=min(CHUNK_BYTES_MAX, total_bytes // 10),
        unallocated_bytes=unallocated_bytes,
        data_bytes=size(_DATA),
        used_data_bytes=used(_DATA),
        used_metadata_bytes=used(_METADATA),
        metadata_fraction=metadata_bytes / (size(_METADATA) + unallocated_bytes),
    )


class Balancer:
    """Balances one chunk at a time, in the background. Errors of all: LocalError, OSError."""

    def __init__(self, top: Path) -> None:
        self._top = top
        self._children = contextlib.ExitStack()
        self._balance: tools.Child | None = None
        self._data_bytes_before = 0
        self._used_bytes_before = 0
        self._retry_at = -math.inf

    def close(self) -> None:
        self._children.close()
        self._balance = None

    @property
    def has_started(self) -> bool:
        """Whether a balance may be running. It holds the data of one chunk twice."""
        return self._balance is not None

    def step(self, on_progress: Callable[[], None] = lambda: None) -> None:
        """Start a balance if one is needed. It is killed when the calling thread ends."""
        if self._balance is not None and self._balance.process.poll() is None:
            return
        now = allocation(self._top)
        if self._balance is not None and now.data_bytes >= self._data_bytes_before:
            self._retry_at = time.monotonic() + RETRY_INTERVAL_S
        self.close()
        if not self._is_due(now) or os.statvfs(self._top).f_flag & os.ST_RDONLY:
            return  # a read-only image may fail the sync, which would hide its warning
        now = with_progress(self._without_false_gaps, on_progress)
        if self._is_due(now):
            percent = 100 * now.used_data_bytes // now.data_bytes + 1  # some chunk is below this
            argv = "btrfs", "balance", "start", f"-dusage={percent},limit=1", self._top
            self._balance = self._children.enter_context(tools.started(*argv))
            self._data_bytes_before = now.data_bytes
            self._used_bytes_before = now.used_data_bytes
            self._retry_at = -math.inf

    def _without_false_gaps(self) -> Allocation:
        """Buffered writes look like gaps, and so do empty chunks until the kernel releases them.
        Moving data because of them would take the space that further writes need."""
        for _ in range(RELEASE_ATTEMPTS):
            # This also wakes the cleaner. `balance -dusage=0` fails if metadata space is short.
            tools.run("btrfs", "filesystem", "sync", self._top)
            if not self._is_due(allocation(self._top)):
                break
            time.sleep(RELEASE_INTERVAL_S)  # the kernel has no call that waits for the release
        return allocation(self._top)

    def _is_due(self, now: Allocation) -> bool:
        is_needed = now.unallocated_bytes < now.chunk_bytes
        has_gaps = now.data_bytes - now.used_data_bytes > 2 * now.chunk_bytes
        has_shrunk = self._used_bytes_before - now.used_data_bytes > now.chunk_bytes
        return is_needed and has_gaps and (has_shrunk or time.monotonic() >= self._retry_at)
