"""Works around a defect of `btrfs receive` 6.2 that writes data into the wrong file.

It keeps the last written file open, and uses it again if the next write names the same path. But
after a rename, that path can belong to another file. So such a write is preceded by an empty one
to `./PATH`, which makes the receiver open the file again.

The format is version 1 of the send stream, as the btrfs documentation describes it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Final

from muster_protocol.errors import LocalError

_HEADER: Final = b"btrfs-stream\0\x01\0\0\0"
_COMMAND: Final = struct.Struct("<IHI")
"""The length of the attributes, the kind, and the checksum."""
_ATTRIBUTE: Final = struct.Struct("<HH")
"""The kind, and the length of the value."""

_WRITE: Final = 15
_CLONE: Final = 16

_PATH: Final = 15
_FILE_OFFSET: Final = 18
_DATA: Final = 19

_CRC32C_POLYNOMIAL: Final = 0x82F63B78


def with_reopened_files(chunks: Iterable[bytes]) -> Iterator[bytes]:
    """The same stream, with the empty writes. Errors: LocalError for another version."""
    pending = bytearray()
    position = len(_HEADER)
    open_path = b""
    was_write = False
    for number, chunk in enumerate(chunks):
        if number == 0 and chunk and not chunk.startswith(_HEADER):
            raise LocalError("btrfs send writes a stream of an unknown version")
        pending += chunk
        while (start := position + _COMMAND.size) <= len(pending):
            length, kind, _ = _COMMAND.unpack_from(pending, position)
            if start + length > len(pending):
                break
            is_write = kind in (_WRITE, _CLONE)
            if is_write:
                path = _path_at(pending, start)
                if path == open_path and not was_write:
                    empty = _empty_write(b"./" + path)
                    pending[position:position] = empty
                    start += len(empty)
                open_path = path
            was_write = is_write
            position = start + length
        yield bytes(pending[:position])
        del pending[:position]
        position = 0


def _path_at(data: bytearray, position: int) -> bytes:
    """The path among the attributes that begin here."""
    while True:
        kind, length = _ATTRIBUTE.unpack_from(data, position)
        position += _ATTRIBUTE.size + length
        if kind == _PATH:
            return bytes(data[position - length : position])


def _empty_write(path: bytes) -> bytes:
    attributes = (_PATH, path), (_FILE_OFFSET, bytes(8)), (_DATA, b"")
    body = b"".join(_ATTRIBUTE.pack(kind, len(value)) + value for kind, value in attributes)
    checksum = 0
    for byte in _COMMAND.pack(len(body), _WRITE, 0) + body:
        checksum ^= byte
        for _ in range(8):
            checksum = checksum >> 1 ^ (_CRC32C_POLYNOMIAL if checksum & 1 else 0)
    return _COMMAND.pack(len(body), _WRITE, checksum) + body
