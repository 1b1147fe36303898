"""Measures how much of an image some subvolumes hold, by reading their trees.

`du` counts shared blocks twice, `btrfs filesystem du` opens each file, and quota groups slow down
each snapshot. The sum is a lower bound, so a caller never takes space for held that it could free.
"""

from __future__ import annotations

import collections
import contextlib
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from muster.volumes.btrfs import subvolumes, trees

TREE_BYTES_PER_ITEM_BYTE: Final = 2
"""Tree nodes are partly empty, and each extent has items in further trees."""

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
        # Another process may have deleted it.
        with contextlib.suppress(FileNotFoundError), subvolumes.opened(path) as subvolume:
            for _, kind, _, item in trees.items(subvolume):
                if time.monotonic() >= deadline:
                    break
                item_bytes += trees.ITEM_HEADER_BYTES + len(item)
                if kind != trees.EXTENT_DATA:
                    continue
                extent = trees.extent_of(item)
                index, bit = divmod(extent.address // _BLOCK_BYTES, _BLOCKS_PER_MASK)
                if extent.address and not masks[index] >> bit & 1:
                    masks[index] |= 1 << bit
                    data_bytes += extent.disk_bytes
        tree_bytes = max(tree_bytes, item_bytes * TREE_BYTES_PER_ITEM_BYTE)  # they share nodes
    return data_bytes + tree_bytes
