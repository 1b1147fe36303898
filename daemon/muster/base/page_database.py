"""The interface to a file of immutable pages, each stored under its name. All calls block."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Final, Protocol

SIDE_SUFFIXES: Final = ("-wal", "-shm")
"""A database may have files with these suffixes beside it, unless it was closed."""


class PageDatabase(Protocol):
    """The file is created by the first write. Any thread may call.

    Errors of all methods: DiskFull, after which nothing has changed; StorageCorrupt if the file's
    own structure is damaged; any other StorageError is final.
    """

    def read(self, names: Sequence[bytes], *, is_bulk: bool = False) -> dict[bytes, bytes]:
        """Those of these pages that exist, unverified. Other reads do not wait for bulk reads."""

    def names(self) -> list[bytes]:
        """The names of all pages."""

    def write(self, pages: Mapping[bytes, bytes]) -> None:
        """Add or replace pages, durably."""

    def delete(self, names: Sequence[bytes]) -> None:
        """Delete pages. Later ones reuse their space."""

    def shrink(self, spare_bytes: int) -> bool:
        """Return some unused space to the file system. False once at most `spare_bytes` is left."""

    def released(self) -> AbstractContextManager[None]:
        """Keep the file closed during a block, so that it can be replaced."""

    def close(self) -> None:
        """Close the file for good."""
