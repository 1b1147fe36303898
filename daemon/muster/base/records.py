"""A file format: records with checksums, one after the other.

    offset  size
    0       1     0xA6
    1       1     kind
    2       2     low half of the CRC-32 of bytes 1 and 4..11, which protects the length
    4       4     payload length, big-endian
    8       4     CRC-32 of the payload
    12      n     payload
    12+n    1     0x5A

An invalid record means damage, because files that are replaced as a whole (`write_atomically`)
are never torn. The journal is appended to, so there `store.disk.segments` distinguishes torn
writes from damage. The final 0x5A ensures that no complete record ends in a sector of zeros.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterator
from typing import Final

from muster_protocol.errors import StorageCorrupt

_HEADER: Final = struct.Struct(">BBHII")
_MAGIC: Final = 0xA6
_END: Final = b"\x5a"

PAYLOAD_BYTES_MAX: Final = 16 * 1024 * 1024
RECORD_OVERHEAD: Final = _HEADER.size + len(_END)

RECOVERY_HINT: Final = (
    "Move the state directory away, and let this node join as a new member. If no other "
    "node has the data, use `muster store restore`"
)
"""It does not suggest an older copy of the directory: a voter that forgets what it acknowledged
loses writes."""


def encode_record(kind: int, payload: bytes) -> bytes:
    """One record."""
    assert len(payload) <= PAYLOAD_BYTES_MAX
    payload_crc = zlib.crc32(payload)
    header_crc = _header_crc(kind, len(payload), payload_crc)
    header = _HEADER.pack(_MAGIC, kind, header_crc, len(payload), payload_crc)
    return header + payload + _END


def _header_crc(kind: int, length: int, payload_crc: int) -> int:
    return zlib.crc32(struct.pack(">BII", kind, length, payload_crc)) & 0xFFFF


def record_opening(kind: int) -> bytes:
    """The first bytes of every record of this kind, to search for one."""
    return bytes((_MAGIC, kind))


def valid_records(data: bytes | bytearray) -> tuple[list[tuple[int, bytes]], int]:
    """The (kind, payload) of all valid records up to the first invalid one, and its offset."""
    records: list[tuple[int, bytes]] = []
    offset = 0
    while (record := record_at(data, offset)) is not None:
        records.append(record)
        offset += len(record[1]) + RECORD_OVERHEAD
    return records, offset


def record_at(data: bytes | bytearray, offset: int) -> tuple[int, bytes] | None:
    """The (kind, payload) of the record at `offset`, or None if it is invalid."""
    end = _end_of_record(data, offset)
    if end is None:
        return None
    return data[offset + 1], bytes(data[offset + _HEADER.size : end - len(_END)])


def scan_records(data: bytes | bytearray, *, path: str) -> list[tuple[int, bytes]]:
    """The (kind, payload) of all records of a file. `path` is for messages.

    Errors: StorageCorrupt, which names the file, the offset and how to recover.
    """
    records, valid_bytes = valid_records(data)
    if valid_bytes < len(data):
        raise damaged(path, valid_bytes)
    return records


def stream_records(
    read_at: Callable[[int, int], bytes], error_at: Callable[[int], Exception]
) -> Iterator[tuple[int, bytes]]:
    """The (kind, payload) of all records of a file, of which only one is in memory at a time.
    `read_at(offset, size)` reads the file. Errors: `error_at(offset)` for an invalid record."""
    offset = 0
    while header := read_at(offset, _HEADER.size):
        length = _trusted_length(header, 0)
        if length is None or length > PAYLOAD_BYTES_MAX:
            raise error_at(offset)
        if (record := record_at(read_at(offset, length + RECORD_OVERHEAD), 0)) is None:
            raise error_at(offset)
        yield record
        offset += length + RECORD_OVERHEAD


def damaged(path: str, offset: int) -> StorageCorrupt:
    """The error for a damaged record that was acknowledged."""
    return StorageCorrupt(
        f"{path}: the record at byte {offset} is damaged, and skipping it could lose "
        f"confirmed writes. {RECOVERY_HINT}"
    )


def _end_of_record(data: bytes | bytearray, offset: int) -> int | None:
    """The end of the record at `offset`, or None if it is invalid."""
    length = _trusted_length(data, offset)
    if length is None:
        return None
    start = offset + _HEADER.size
    end = start + length + len(_END)
    if end > len(data) or data[end - 1 : end] != _END:
        return None
    (payload_crc,) = struct.unpack_from(">I", data, offset + 8)
    return end if zlib.crc32(memoryview(data)[start : end - 1]) == payload_crc else None


def _trusted_length(data: bytes | bytearray, offset: int) -> int | None:
    if offset + _HEADER.size > len(data):
        return None
    magic, kind, header_crc, length, payload_crc = _HEADER.unpack_from(data, offset)
    if magic != _MAGIC or header_crc != _header_crc(kind, length, payload_crc):
        return None
    return int(length)
