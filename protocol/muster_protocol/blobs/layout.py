"""The content of a transient blob: sections of bytes, which a reader can use in place.

It begins with the number of sections and their sizes, as 64-bit integers.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from muster_protocol.errors import RemoteError

ALIGNMENT: Final = 64
"""Each section begins at a multiple of this, as vector instructions and Arrow prefer."""

Buffer = bytes | bytearray | memoryview
"""A view must be flat, and of single bytes."""


def pack(sections: Sequence[Buffer]) -> list[Buffer]:
    """The parts of the blob, in order. Nothing is copied."""
    parts: list[Buffer] = [
        struct.pack(f"<{1 + len(sections)}Q", len(sections), *map(len, sections))
    ]
    for section in sections:
        parts += bytes(-len(parts[-1]) % ALIGNMENT), section
    return parts


def unpack(content: memoryview) -> list[memoryview]:
    """Views of the sections. Errors: RemoteError."""
    try:
        (count,) = struct.unpack_from("<Q", content)
        sizes = struct.unpack_from(f"<{count}Q", content, 8)
    except struct.error as error:
        raise RemoteError("garbage", "the blob has no valid header") from error
    sections = []
    end = 8 * (1 + count)
    for size in sizes:
        start = end + -end % ALIGNMENT
        end = start + size
        sections.append(content[start:end])
    if end != len(content):
        raise RemoteError("garbage", f"the blob has {len(content)} bytes instead of {end}")
    return sections
