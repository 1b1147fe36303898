"""Measures how much of an image some subvolumes hold, by reading their trees.

`du` counts shared blocks twice, `btrfs filesystem du` opens each file, and quota groups slow down
each snapshot. The sum is a lower bound, so a caller never takes space for held that it could free.
"""

from __future__ import annotations

import collections
import contextlib
import fcntl
import struct
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from muster.volumes.btrfs import subvolumes

TREE_BYTES_PER_ITEM_BYTE: Final = 2
"""Tree nodes are partly empty, and each extent has items in further trees."""

_TREE_SEARCH_V2: Final = 0xC0709411
_REPLY_BYTES: Final = 2**20
_U64_MAX: Final = 2**64 - 1
_REQUEST: Final = struct.Struct("=8xQQQQ8xQIII36xQ")
_COUNT: Final = struct.Struct("=64xI")
_HEADER: Final = struct.Struct("=8xQQII")
_EXTENT: Final = struct.Struct("=20xBQQ")
_EXTENT_DATA: Final = 108
_INLINE: Final = 0
_BLOCK_BYTES: Final = 4096
_BLOCKS_PER_MASK: Final = 4096


def held_bytes(paths: Iterable[Path], *, within_s: float) -> int:
    """The data and metadata of these subvolumes, as far as they are read in time. A folder stands
    for its subvolume. Blocks. Errors: OSError."""
    deadline = time.monotonic() + within_s
    masks = collections.defaultdict[int, int](int)  # a bit for the first block of each extent
    data_bytes = 0
    tree_bytes = 0
    for path in paths:
        item_bytes = 0
        with contextlib.suppress(FileNotFoundError):  # another process has deleted it
            for kind, item in _items(path, deadline):
                item_bytes += _HEADER.size + len(item)
                if kind != _EXTENT_DATA or len(item) < _EXTENT.size:
                    continue
                extent_kind, address, size_bytes = _EXTENT.unpack_from(item)
                index, bit = divmod(address // _BLOCK_BYTES, _BLOCKS_PER_MASK)
                if extent_kind != _INLINE and address and not masks[index] >> bit & 1:
                    masks[index] |= 1 << bit
                    data_bytes += size_bytes
        tree_bytes = max(tree_bytes, item_bytes * TREE_BYTES_PER_ITEM_BYTE)  # they share nodes
    return data_bytes + tree_bytes


def _items(path: Path, deadline: float) -> Iterator[tuple[int, memoryview]]:
    """The type and the contents of each item in the tree of a subvolume."""
    buffer = memoryview(bytearray(_REQUEST.size + _REPLY_BYTES))
    inode, kind, offset = 0, 0, -1
    with subvolumes.opened(path) as subvolume:
        while time.monotonic() < deadline:
            if offset == _U64_MAX:
                kind, offset = kind + 1, -1
            bounds = inode, _U64_MAX, offset + 1, _U64_MAX, _U64_MAX, kind, 255
            _REQUEST.pack_into(buffer, 0, *bounds, _REPLY_BYTES, _REPLY_BYTES)
            fcntl.ioctl(subvolume, _TREE_SEARCH_V2, buffer)
            (count,) = _COUNT.unpack_from(buffer)
            if not count:
                return
            end = _REQUEST.size
            for _ in range(count):
                inode, offset, kind, length = _HEADER.unpack_from(buffer, end)
                end += _HEADER.size + length
                yield kind, buffer[end - length : end]
