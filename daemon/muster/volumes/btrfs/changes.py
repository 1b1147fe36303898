"""Checks an increment by reading what has changed, on both hosts. All functions block.

A stream can be wrong although its checksums are right, and both programs succeed: see `stream` and
`private_copy`. So the sender finds the changes again without `btrfs send`. Each node of a btrfs
tree, each inode and each extent records the transaction that wrote it, and the kernel's search
skips the older nodes. The work therefore grows with the changes, and not with the volume.

This covers the name, the size and the new contents of each changed file. Deletions, folders, links,
reflinks and attributes are left to the verification of whole snapshots.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec
import xxhash

from muster.volumes.btrfs import subvolumes

BATCH_BYTES: Final = 16 * 2**20
"""A batch ends when so much was read for it, so that both hosts keep sending heartbeats."""

ITEM_COST_BYTES: Final = 16 * 1024
"""Each file and each range counts as so many bytes more, which also bounds the size of a batch."""

_READ_BYTES: Final = 2**20

# From `linux/btrfs.h` and `linux/btrfs_tree.h`
_TREE_SEARCH_V2: Final = 0xC0709411
_INO_LOOKUP: Final = 0xD0009412
_SEARCH: Final = struct.Struct("=7Q3I36xQ")
_FOUND: Final = struct.Struct("=64xI")
_HEADER: Final = struct.Struct("=8xQQII")
_LOOKUP: Final = struct.Struct("=QQ4080s")
_INODE: Final = struct.Struct("<8xQ36xI")
"""The transaction and the mode."""
_EXTENT: Final = struct.Struct("<QQ4xB")
"""The transaction, the length of inline data, and the kind."""
_ON_DISK: Final = struct.Struct("<21xQ16xQ")
"""The address, which is 0 for a hole, and the length."""
_INODE_ITEM: Final = 1
_EXTENT_DATA: Final = 108
_INLINE: Final = 0
_REGULAR: Final = 1
_RESULT_BYTES: Final = 2**18
_LAST: Final = 2**64 - 1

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
                if path := _path_of(top, inode):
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
    for inode, kind, offset, item in _items(top, since):
        if kind == _INODE_ITEM:
            transaction, mode = _INODE.unpack_from(item)
            if transaction >= since and stat.S_ISREG(mode):
                changed = inode
                yield inode, 0, 0
        elif kind == _EXTENT_DATA and inode == changed:
            transaction, length, storage = _EXTENT.unpack_from(item)
            address, length = (1, length) if storage == _INLINE else _ON_DISK.unpack_from(item)
            if transaction >= since and address and storage in (_INLINE, _REGULAR):
                yield inode, offset, length


def _items(top: int, since: int) -> Iterator[tuple[int, int, int, memoryview]]:
    """The keys and the contents of all items in the leaves that were written since then."""
    request = bytearray(_SEARCH.size + _RESULT_BYTES)
    inode = kind = offset = 0
    while True:
        bounds = inode, _LAST, offset, _LAST, since, _LAST, kind, 255
        _SEARCH.pack_into(request, 0, 0, *bounds, 2**32 - 1, _RESULT_BYTES)
        fcntl.ioctl(top, _TREE_SEARCH_V2, request)
        (count,) = _FOUND.unpack_from(request)
        if not count:
            return
        position = _SEARCH.size
        for _ in range(count):
            inode, offset, kind, length = _HEADER.unpack_from(request, position)
            position += _HEADER.size + length
            yield inode, kind, offset, memoryview(request)[position - length : position]
        kind, offset = (kind + 1, 0) if offset == _LAST else (kind, offset + 1)


def _path_of(top: int, inode: int) -> bytes:
    """One name of a file; b"" if it is deleted but still open, or if the kernel cannot name it."""
    request = bytearray(_LOOKUP.pack(0, inode, b""))
    try:
        fcntl.ioctl(top, _INO_LOOKUP, request)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENAMETOOLONG):
            return b""
        raise
    path: bytes = _LOOKUP.unpack(request)[2]
    return path.partition(b"\0")[0].removesuffix(b"/")
