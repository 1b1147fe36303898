"""The real `PageDatabase`: one table in SQLite, in WAL mode.

Only one connection writes and checkpoints, which avoids the WAL-reset bug of SQLite before 3.51.3.
No transaction outlasts a call, so a slow peer cannot make the WAL grow. Each step of a statement
gives up the interpreter's lock, and waits to get it back. So one statement handles many rows.
"""

# ruff: noqa: S608 (only question marks are put into the statements)

from __future__ import annotations

import contextlib
import itertools
import os
import sqlite3
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, TypeVar

from muster.base.page_database import SIDE_SUFFIXES
from muster_protocol.errors import DiskFull, StorageCorrupt, StorageError

T = TypeVar("T")

ROWS_MAX: Final = 256
"""Rows in one statement. Old versions of SQLite take 999 parameters."""

BLOCK_BYTES: Final = 4096
SHRINK_BLOCKS: Final = 2048
"""One call of `shrink` moves at most 8 MiB, so that writes need not wait long."""

_FOR_ALL: Final = "PRAGMA cell_size_check = ON; PRAGMA temp_store = MEMORY;"
_FOR_READERS: Final = "PRAGMA query_only = ON;"
_FOR_NEW_FILES: Final = f"PRAGMA page_size = {BLOCK_BYTES}; PRAGMA auto_vacuum = INCREMENTAL;"
_FOR_THE_WRITER: Final = """
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    PRAGMA secure_delete = OFF;
    PRAGMA cache_size = -8192;
    PRAGMA journal_size_limit = 16777216;
    CREATE TABLE IF NOT EXISTS pages (name BLOB NOT NULL UNIQUE, data BLOB NOT NULL);
"""

_OF_THE_HOST: Final = frozenset(
    (
        sqlite3.SQLITE_IOERR,
        sqlite3.SQLITE_CANTOPEN,
        sqlite3.SQLITE_PERM,
        sqlite3.SQLITE_BUSY,
        sqlite3.SQLITE_PROTOCOL,
    )
)
"""Any other error comes from the file's content. A flipped bit can make it read-only, or rename
its table."""

_MAY_LACK_PERMISSION: Final = frozenset((sqlite3.SQLITE_READONLY, sqlite3.SQLITE_CANTOPEN))

_MAY_LACK_SPACE: Final = frozenset(
    (sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_IOERR_SHMSIZE, sqlite3.SQLITE_CANTOPEN)
)
"""SQLite reports a used-up quota, or a lack of inodes, in these ways."""


class _Slot:
    """One connection, which one thread uses at a time."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.connection: sqlite3.Connection | None = None


class SqlitePages:
    """`PageDatabase` documents the methods."""

    def __init__(
        self, path: Path, *, create: Callable[[], None], check_space: Callable[[], None]
    ) -> None:
        """`create` makes the empty file, durably. `check_space` may raise DiskFull."""
        self._path = path
        self._create = create
        self._check_space = check_space
        self._reader = _Slot()
        self._bulk_reader = _Slot()
        self._writer = _Slot()
        self._is_closed = False

    def read(self, names: Sequence[bytes], *, is_bulk: bool = False) -> dict[bytes, bytes]:
        pages: dict[bytes, bytes] = {}
        slot = self._bulk_reader if is_bulk else self._reader
        with slot.lock:
            if slot.connection is None and not self._path.exists():
                if self._writer.connection is None:
                    return pages
                slot = self._writer  # it can still read a file that somebody has deleted
        with self._connected(slot) as connection:
            for some in _chunks(names):
                query = f"SELECT name, data FROM pages WHERE name IN ({_marks(some)})"
                pages.update(connection.execute(query, some))
        return {name: data for name in names if isinstance(data := pages.get(name), bytes)}

    def names(self) -> list[bytes]:
        if not self._path.exists():
            return []
        query = "SELECT group_concat(hex(name)) FROM pages WHERE name >= ? AND name < ?"
        bounds = [*(bytes([first]) for first in range(0, 256, 8)), b"\xff" * 256]
        names: list[bytes] = []
        with self._connected(self._writer) as connection:
            for span in itertools.pairwise(bounds):  # in parts, to save memory
                [(text,)] = connection.execute(query, span)
                names += map(bytes.fromhex, text.split(",") if text else ())
        return names

    def write(self, pages: Mapping[bytes, bytes]) -> None:
        with self._connected(self._writer) as connection, connection:
            if not self._path.exists():  # in WAL mode, SQLite does not notice that
                raise StorageCorrupt(f"{self._path}: was deleted while it was in use")
            for some in _chunks(list(pages.items())):
                values = list(itertools.chain.from_iterable(some))
                connection.execute(f"REPLACE INTO pages VALUES {_marks(some, '(?, ?)')}", values)

    def delete(self, names: Sequence[bytes]) -> None:
        with self._connected(self._writer) as connection, connection:
            for some in _chunks(names):
                connection.execute(f"DELETE FROM pages WHERE name IN ({_marks(some)})", some)

    def shrink(self, spare_bytes: int) -> bool:
        with self._connected(self._writer) as connection:
            [(unused,)] = connection.execute("PRAGMA freelist_count")
            if unused * BLOCK_BYTES <= spare_bytes:
                return False
            connection.executescript(
                f"PRAGMA incremental_vacuum({SHRINK_BLOCKS}); PRAGMA wal_checkpoint(PASSIVE);"
            )
            [(left,)] = connection.execute("PRAGMA freelist_count")
            return bool(left < unused)

    @contextlib.contextmanager
    def released(self) -> Iterator[None]:
        with self._reader.lock, self._bulk_reader.lock, self._writer.lock:
            for slot in (self._reader, self._bulk_reader, self._writer):
                if slot.connection is not None:
                    slot.connection.close()
                    slot.connection = None
            yield

    def close(self) -> None:
        with self.released():
            self._is_closed = True

    @contextlib.contextmanager
    def _connected(self, slot: _Slot) -> Iterator[sqlite3.Connection]:
        with slot.lock:
            if self._is_closed:
                raise StorageError(f"{self._path}: is closed")
            try:
                if slot.connection is None:
                    slot.connection = self._connect(is_writer=slot is self._writer)
                yield slot.connection
            except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
                raise self._converted(error) from error

    def _connect(self, *, is_writer: bool) -> sqlite3.Connection:
        script = _FOR_THE_WRITER if is_writer else _FOR_READERS
        if is_writer and not (self._path.exists() and self._path.stat().st_size):
            self._create()
        uri = f"{self._path.absolute().as_uri()}?mode=rw"
        # A cached statement keeps the pages that were bound to it. The timeout covers another
        # connection's recovery of the WAL, on a slow disk.
        connection = sqlite3.connect(
            uri, uri=True, check_same_thread=False, cached_statements=0, timeout=600
        )
        try:
            # The file's size does not tell: SQLite may first roll back an interrupted creation.
            if is_writer and connection.execute("PRAGMA page_count").fetchall() == [(0,)]:
                script = _FOR_NEW_FILES + script
            connection.executescript(_FOR_ALL + script)
        except BaseException:
            connection.close()
            raise
        return connection

    def _converted(self, error: Exception) -> StorageError:
        code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)
        if code == sqlite3.SQLITE_FULL:
            return DiskFull(f"cannot write {self._path}: {error}")
        if code & 0xFF in _MAY_LACK_PERMISSION and (path := self._forbidden_path()):
            return StorageError(
                f"cannot use {path}: no permission to read and write it: check its owner and mode"
            )
        if code in _MAY_LACK_SPACE:
            self._check_space()
        if code & 0xFF in _OF_THE_HOST:  # the low byte is the primary code
            return StorageError(f"cannot use {self._path}: {error}")
        return StorageCorrupt(f"{self._path}: damaged: {error}")

    def _forbidden_path(self) -> Path | None:
        """The first of the database's files, or its directory, that this process may not use."""
        files = [Path(f"{self._path}{suffix}") for suffix in ("", *SIDE_SUFFIXES)]
        for path in (*files, self._path.parent):
            if path.exists() and not os.access(path, os.R_OK | os.W_OK, effective_ids=True):
                return path
        return None


def _chunks(rows: Sequence[T]) -> Iterator[Sequence[T]]:
    return (rows[start : start + ROWS_MAX] for start in range(0, len(rows), ROWS_MAX))


def _marks(rows: Sequence[object], mark: str = "?") -> str:
    return ", ".join([mark] * len(rows))
