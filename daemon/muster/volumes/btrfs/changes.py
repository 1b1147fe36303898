"""Checks an increment by reading what has changed, on both hosts. All functions block.

A stream can be wrong although its checksums are right, and both programs succeed: see `stream` and
`private_copy`. So the sender finds the changes again in the snapshot's tree, without `btrfs send`.

This covers the name, the size and the new contents of each changed file. Deletions, folders, links,
reflinks and attributes are left to the verification of whole snapshots.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec
import xxhash

from muster.volumes.btrfs import subvolumes, trees

BATCH_BYTES: Final = 16 * 2**20
"""A batch ends when so much was read for it, so that both hosts keep sending heartbeats."""

ITEM_COST_BYTES: Final = 16 * 1024
"""Each file and each range counts as so many bytes more, which also bounds the size of a batch."""

_READ_BYTES: Final = 2**20

Range = tuple[int, int]
"""An offset and a length."""


class Change(msgspec.Struct, frozen=True, array_like=True):
    """Some new ranges of a file. `path`: in the snapshot. `digest`: of its size and those bytes."""

    path: bytes
    ranges: list[Range]
    digest: int


def between(parent: Path, snapshot: Path) -> Iterator[list[Change]]:
    """The changes from one snapshot to a later one of its lineage, in batches. Errors: OSError."""
    since = subvolumes.info(parent).ctransid + 1
    with subvolumes.opened(snapshot) as top:
        for batch in _batches(_new_ranges(top, since)):
            changes = []
            for inode, ranges in batch.items():
                if path := trees.path_of(top, inode):
                    changes.append(Change(path, ranges, _digest(top, path, ranges)))
            yield changes


def first_difference(snapshot: Path, changes: Iterable[Change]) -> bytes | None:
    """The path of a file that lacks its change. Errors: OSError."""
    with subvolumes.opened(snapshot) as top:
        for each in changes:
            try:
                if _digest(top, each.path, each.ranges) != each.digest:
                    return each.path
            except OSError as error:
                if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP):
                    raise
                return each.path
    return None


def _digest(top: int, path: bytes, ranges: list[Range]) -> int:
    file = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=top)
    try:
        digest = xxhash.xxh3_64(b"%d;" % os.fstat(file).st_size)
        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_RANDOM)  # read nothing that is unchanged
        for start, length in ranges:
            for offset in range(start, start + length, _READ_BYTES):
                digest.update(os.pread(file, min(_READ_BYTES, start + length - offset), offset))
        return digest.intdigest()
    finally:
        os.close(file)


def _batches(found: Iterable[tuple[int, int, int]]) -> Iterator[dict[int, list[Range]]]:
    """Group ranges by their inode, and join the adjacent ones."""
    batch: dict[int, list[Range]] = {}
    cost_bytes = 0
    for inode, offset, length in found:
        ranges = batch.setdefault(inode, [])
        if ranges and sum(ranges[-1]) == offset:
            ranges[-1] = ranges[-1][0], ranges[-1][1] + length
        elif length:
            ranges.append((offset, length))
        cost_bytes += ITEM_COST_BYTES + length
        if cost_bytes >= BATCH_BYTES:
            yield batch
            batch = {}
            cost_bytes = 0
    if batch:
        yield batch


def _new_ranges(top: int, since: int) -> Iterator[tuple[int, int, int]]:
    """The inode, offset and length of each new extent. Each changed file also has an empty one."""
    changed = 0
    for inode, kind, offset, item in trees.items(top, since=since):
        if kind == trees.INODE_ITEM:
            transaction, mode = trees.inode_of(item)
            if transaction >= since and stat.S_ISREG(mode):
                changed = inode
                yield inode, 0, 0
        elif kind == trees.EXTENT_DATA and inode == changed:
            extent = trees.extent_of(item)
            if extent.transaction >= since and extent.has_data:
                yield inode, offset, extent.length
