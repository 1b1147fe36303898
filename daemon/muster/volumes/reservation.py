"""How much a snapshot adds to a replica, for a disk that is too tight for an estimate.

A snapshot is acknowledged before it is applied. If the space or the inodes ran out then, the
replica would be neither the old snapshot nor the new one.
"""

from __future__ import annotations

import collections
import contextlib
import errno
import os
import stat
from collections.abc import Iterable
from typing import Final

from muster.base.mounts import mounts
from muster.volumes.channel import Data, Gone, Link, Record
from muster.volumes.files import Volume, space_of, top_of, walk

PATH_BYTES: Final = 4096
"""The space that a path needs at most, besides its data."""

COPY_ON_WRITE: Final = ("btrfs", "zfs")
"""Their own snapshots may keep what is overwritten or deleted."""


def has_inodes(volume: Volume, count: int) -> bool:
    """Whether each directory can take so many new files. btrfs has no such limit."""
    disks = map(os.statvfs, volume.tops.values())
    return all(not disk.f_files or disk.f_favail > count for disk in disks)


def growth_bytes(volume: Volume, records: Iterable[Record]) -> int:
    """The most space that the replica gains at any point of these records. Overwriting a block
    takes none, and a deletion frees some. Errors: OSError, also if the inodes do not suffice."""
    frees = not any(_is_copy_on_write(each) for each in volume.tops.values())
    gone = set[bytes]()
    created = set[bytes]()
    inodes = collections.Counter[bytes]()
    disks = {top: os.statvfs(each) for top, each in volume.tops.items()}
    grown_bytes = 0
    peak_bytes = 0
    for record in records:
        path = record.path
        top = top_of(path)
        is_there = gone.isdisjoint(upwards(path)) and os.path.lexists(volume.host_path(path))
        if isinstance(record, Gone):
            freed = _freed(volume.host_path(path)) if is_there else []
            gone.add(path)
            inodes[top] -= len(freed)
            grown_bytes -= sum(map(space_of, freed)) if frees else 0
            continue
        if not (is_there or path in created or isinstance(record, Link)):
            created.add(path)
            inodes[top] += 1
            if (disk := disks.get(top)) and disk.f_files and disk.f_favail <= inodes[top]:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if not isinstance(record, Data):
            grown_bytes += PATH_BYTES
        elif not (frees and is_there and _is_allocated(volume.host_path(path), record)):
            grown_bytes += len(record.data)
        peak_bytes = max(peak_bytes, grown_bytes)
    return peak_bytes


def upwards(path: bytes) -> Iterable[bytes]:
    """A path, and each folder above it."""
    while path:
        yield path
        path = path.rpartition(b"/")[0]


def _is_copy_on_write(directory: bytes) -> bool:
    above = set(upwards(os.path.realpath(directory))) | {b"/"}
    kinds = {each.path: each.kind for each in mounts() if os.fsencode(each.path) in above}
    return kinds.get(max(kinds, key=len, default="")) in COPY_ON_WRITE


def _freed(path: bytes) -> list[os.stat_result]:
    """The inodes that go with a path. One with several names may stay."""
    statuses = [os.lstat(path)]
    if stat.S_ISDIR(statuses[0].st_mode):
        statuses = [status for _, status in walk(path)]
    return [each for each in statuses if each.st_nlink == 1 or stat.S_ISDIR(each.st_mode)]


def _is_allocated(path: bytes, record: Data) -> bool:
    """Whether a file has no hole where these data go."""
    with contextlib.suppress(OSError):  # it ends before, or is no file: then the data count
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            hole = os.lseek(descriptor, record.offset, os.SEEK_HOLE)
            return hole >= record.offset + len(record.data)
        finally:
            os.close(descriptor)
    return False
