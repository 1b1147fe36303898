"""The tar headers of ordinary files, with the bytes that `tarfile` would write.

`tarfile` needs several times as long for a header as the kernel needs to read a small file. So it
only makes a template for each owner and mode, and this module fills in the name, size and time.
"""

from __future__ import annotations

import functools
import zlib
from typing import Final

NAME_BYTES: Final = 100
MTIME_NS_END: Final = 8**11 * 10**9
"""A later time does not fit its field."""

_EXTENSION: Final = b"".join(
    (bytes(100), b"0000000\0" * 3, bytes(32), b"x", bytes(100), b"ustar\x0000", bytes(247))
)
"""The template for the header of pax records."""


class Template:
    """A ustar header without its name, size, time and checksum."""

    def __init__(self, header: bytes) -> None:
        self._owner = header[100:124]
        self._rest = header[156:]
        self._sum = sum(self._owner) + sum(self._rest) + 8 * ord(" ")

    def filled(self, name: bytes, size: int, mtime_s: int) -> bytes:
        numbers = _number_field(size) + _number_field(mtime_s)
        # For up to 256 bytes, the low half of Adler-32 is their sum, and much faster than `sum`.
        checksum = _checksum_field(self._sum + (zlib.adler32(name + numbers, 0) & 0xFFFF))
        return b"".join((name.ljust(NAME_BYTES, b"\0"), self._owner, numbers, checksum, self._rest))

    def headers(self, name: bytes, size: int, mtime_ns: int) -> bytes:
        """All blocks before a file's data; none if its name or time needs `tarfile`."""
        if not 0 <= mtime_ns < MTIME_NS_END:
            return b""
        mtime = divmod(mtime_ns, 10**9)
        records = _record(b" mtime=%d.%09d\n" % mtime)
        if len(name) > NAME_BYTES or not name.isascii():
            records += _record(b" path=%b\n" % name)
            try:
                name = name.decode().encode("ascii", "replace")[:NAME_BYTES]
            except UnicodeDecodeError:
                return b""
        header, padding = _around(len(records))
        return b"".join((header, records, padding, self.filled(name, size, mtime[0])))


@functools.lru_cache(maxsize=16_384)
def _number_field(number: int) -> bytes:
    return b"%011o\0" % number


@functools.cache
def _checksum_field(checksum: int) -> bytes:
    return b"%06o\0 " % checksum


def _record(body: bytes) -> bytes:
    return _length_field(len(body)) + body


@functools.cache
def _length_field(body_bytes: int) -> bytes:
    """A pax record begins with its length, which counts these digits too."""
    return b"%d" % (body_bytes + len(str(body_bytes + len(str(body_bytes)))))


@functools.cache
def _around(size: int) -> tuple[bytes, bytes]:
    """The header and the padding for pax records of this size."""
    return Template(_EXTENSION).filled(b"././@PaxHeader", size, 0), bytes(-size % len(_EXTENSION))
