"""A model of the `PageDatabase`, because SQLite cannot run on the simulated disk.

It appends each transaction to a simulated file, which can fill up, tear and rot. As in SQLite, no
checksum covers the bytes of a page. One contract test runs on both.
"""

from __future__ import annotations

import contextlib
import functools
import struct
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from muster.base.files import Files, SyncedAppend, write_atomically
from muster_protocol.errors import StorageError

_HEAD: Final = struct.Struct(">IHI")
"""A checksum of the name and the size, the name's length, and the size. The size 0 deletes."""


class SimPages:
    """`PageDatabase` documents the methods."""

    def __init__(self, files: Files, name: str) -> None:
        self._files = files
        self._name = name
        self._places: dict[bytes, tuple[int, int]] | None = None
        """The offset and the size of each page; None until the file is read."""
        self._end = 0
        self._is_closed = False

    def read(self, names: Sequence[bytes], *, is_bulk: bool = False) -> dict[bytes, bytes]:
        del is_bulk
        places = self._opened()
        if (file := self._files.open(self._name)) is None:
            return {}
        with contextlib.closing(file):
            return {name: file.read_at(*places[name]) for name in names if name in places}

    def names(self) -> list[bytes]:
        return sorted(self._opened())

    def write(self, pages: Mapping[bytes, bytes]) -> None:
        self._opened()
        data = _encoded(pages)
        cut_back = functools.partial(self._files.truncate, self._name, self._end)
        with contextlib.closing(self._files.append(self._name)) as handle:
            cut_back()  # a power failure may have left a torn end
            SyncedAppend(handle, data, cut_back)()
        self._files.sync_directory()
        self._index(data)

    def delete(self, names: Sequence[bytes]) -> None:
        self.write(dict.fromkeys(sorted(names), b""))

    def shrink(self, spare_bytes: int) -> bool:
        used = sum(_HEAD.size + len(name) + size for name, (_, size) in self._opened().items())
        if self._end - used > spare_bytes:
            data = _encoded(self.read(self.names()))
            with self.released():
                write_atomically(self._files, self._name, data)
        return False

    @contextlib.contextmanager
    def released(self) -> Iterator[None]:
        self._places = None
        yield

    def close(self) -> None:
        self._is_closed = True

    def _opened(self) -> dict[bytes, tuple[int, int]]:
        if self._is_closed:
            raise StorageError(f"{self._files.describe(self._name)}: is closed")
        if self._places is None:
            data = self._files.read(self._name) or b""
            self._places = {}
            self._end = 0
            self._index(data)
        return self._places

    def _index(self, data: bytes) -> None:
        """Note the rows that follow `_end`. All rows from a damaged head on vanish."""
        assert self._places is not None
        at = 0
        while at + _HEAD.size <= len(data):
            checksum, length, size = _HEAD.unpack_from(data, at)
            start = at + _HEAD.size + length
            name = data[at + _HEAD.size : start]
            if not name or checksum != zlib.crc32(name, size) or start + size > len(data):
                break
            self._places[name] = (self._end + start, size)
            if not size:
                del self._places[name]
            at = start + size
        self._end += at


def _encoded(pages: Mapping[bytes, bytes]) -> bytes:
    return b"".join(
        _HEAD.pack(zlib.crc32(name, len(data)), len(name), len(data)) + name + data
        for name, data in pages.items()
    )
