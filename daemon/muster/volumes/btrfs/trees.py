"""Reads the tree of a subvolume, with the ioctls and formats of `linux/btrfs.h` and `btrfs_tree.h`.

Each node of the tree, each inode and each extent records the transaction that wrote it. The
kernel's search skips older nodes, so finding the changes takes no longer in a larger volume.

All functions block. Errors of all: OSError.
"""

from __future__ import annotations

import errno
import fcntl
import struct
from collections.abc import Iterator
from typing import Final

import msgspec

INODE_ITEM: Final = 1
EXTENT_DATA: Final = 108
ITEM_HEADER_BYTES: Final = 32

_TREE_SEARCH_V2: Final = 0xC0709411
_INO_LOOKUP: Final = 0xD0009412
_SEARCH: Final = struct.Struct("=8x6Q3I36xQ")
_COUNT: Final = struct.Struct("=64xI")
_HEADER: Final = struct.Struct("=8xQQII")
_LOOKUP: Final = struct.Struct("=8xQ4080s")
_INODE: Final = struct.Struct("<8xQ36xI")
_EXTENT: Final = struct.Struct("<QQ4xB")
_ON_DISK: Final = struct.Struct("<21xQQ8xQ")
_INLINE: Final = 0
_REGULAR: Final = 1
_REPLY_BYTES: Final = 2**18
_LAST: Final = 2**64 - 1


class Extent(msgspec.Struct, frozen=True):
    """A range of a file. `has_data`: it is neither a hole nor preallocated. `address`,
    `disk_bytes`: the blocks of which it is a part; 0 for a hole, and for data in the tree."""

    transaction: int
    length: int
    has_data: bool
    address: int = 0
    disk_bytes: int = 0


def items(subvolume: int, *, since: int = 0) -> Iterator[tuple[int, int, int, memoryview]]:
    """The inode, kind, offset and contents of all items in the leaves that were written in this
    transaction or later. The contents are valid until the next item."""
    buffer = memoryview(bytearray(_SEARCH.size + _REPLY_BYTES))
    inode = kind = offset = 0
    while True:
        bounds = inode, _LAST, offset, _LAST, since, _LAST, kind, 255
        _SEARCH.pack_into(buffer, 0, *bounds, _REPLY_BYTES, _REPLY_BYTES)
        fcntl.ioctl(subvolume, _TREE_SEARCH_V2, buffer)
        (count,) = _COUNT.unpack_from(buffer)
        if not count:
            return
        end = _SEARCH.size
        for _ in range(count):
            inode, offset, kind, length = _HEADER.unpack_from(buffer, end)
            end += _HEADER.size + length
            yield inode, kind, offset, buffer[end - length : end]
        kind, offset = (kind + 1, 0) if offset == _LAST else (kind, offset + 1)


def inode_of(item: memoryview) -> tuple[int, int]:
    """The transaction and the mode in an `INODE_ITEM`."""
    transaction, mode = _INODE.unpack_from(item)
    return transaction, mode


def extent_of(item: memoryview) -> Extent:
    """Decode an `EXTENT_DATA`."""
    transaction, length, kind = _EXTENT.unpack_from(item)
    if kind == _INLINE:
        return Extent(transaction, length, has_data=True)
    address, disk_bytes, length = _ON_DISK.unpack_from(item)
    return Extent(transaction, length, kind == _REGULAR and address != 0, address, disk_bytes)


def path_of(subvolume: int, inode: int) -> bytes:
    """One name of a file; b"" if it is deleted but still open, or if the kernel cannot name it."""
    request = bytearray(_LOOKUP.pack(inode, b""))
    try:
        fcntl.ioctl(subvolume, _INO_LOOKUP, request)
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ENAMETOOLONG):
            return b""
        raise
    path: bytes = _LOOKUP.unpack(request)[1]
    return path.partition(b"\0")[0].removesuffix(b"/")
