"""The database with the agents' pages in a state directory. Everything here blocks.

It belongs to one generation of the journal, and has no index or counters of its own: the newest
Raft snapshot names the pages that count. They are durable before that snapshot is, and are deleted
only after a later one. So a crash at any moment leaves the state at exactly that snapshot's index.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from muster.base.files import TEMPORARY, Files
from muster.base.page_database import SIDE_SUFFIXES, PageDatabase
from muster.store.disk.superblock import PAGED_FORMAT, read_superblock, write_superblock
from muster_protocol.errors import DiskFull, StorageCorrupt
from muster_protocol.store.page_messages import REQUEST_BYTES_MAX, REQUEST_PAGES_MAX
from muster_protocol.store.pages import PageName, ReadPages, intact, totals_of

_PREFIX: Final = "agents-"

DAMAGED: Final = ".damaged"
"""A damaged database stays under this suffix until the voter has all its pages again."""

PAGES_RESERVE_NAME: Final = "agents.reserve"
PAGES_RESERVE_BYTES: Final = 32 * 1024 * 1024
"""Even to open the database, or to delete from it, takes space for the WAL. This is four times
the largest transaction."""


class PagesDamaged(StorageCorrupt):
    """These pages are missing, or do not match their names."""

    def __init__(self, path: str, names: Sequence[PageName]) -> None:
        super().__init__(
            f"{path}: agents' data is damaged or missing. A running daemon repairs that from the "
            "other voters; without any, restore a backup"
        )
        self.names = names


def database_name(generation: str) -> str:
    """The file of this generation's database."""
    return f"{_PREFIX}{generation}.db"


def is_page_file(name: str) -> bool:
    """Whether a file belongs to the database of any generation."""
    return name.startswith(_PREFIX)


def disk_bytes(size: int) -> int:
    """The disk space that pages of this size need."""
    return size + size // 5


def batches(names: Sequence[PageName]) -> Iterator[list[PageName]]:
    """Groups of pages that each fit one frame and one transaction."""
    batch: list[PageName] = []
    size = 0
    for name in names:
        batch.append(name)
        size += totals_of(name).size
        if len(batch) == REQUEST_PAGES_MAX or size >= REQUEST_BYTES_MAX:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def read_each(database: PageDatabase, names: Sequence[PageName]) -> dict[PageName, bytes]:
    """The pages that a malformed database can still read, unverified. Errors: StorageError."""
    pages: dict[PageName, bytes] = {}
    for name in names:
        with contextlib.suppress(StorageCorrupt):  # the caller sees that it is missing
            pages |= database.read([name], is_bulk=True)
    return pages


def read_all(database: PageDatabase, path: str, names: Sequence[PageName]) -> dict[PageName, bytes]:
    """All of these pages, verified. Errors: PagesDamaged, StorageError."""
    try:
        pages = intact(database.read(names, is_bulk=True))
    except StorageCorrupt:
        pages = intact(read_each(database, names))
    if missing := [name for name in names if name not in pages]:
        raise PagesDamaged(path, missing)
    return pages


def offline_reader(files: Files, generation: str) -> ReadPages:
    """Reads pages while no daemon runs, and leaves no file open."""
    name = database_name(generation)

    def read(names: Sequence[PageName]) -> dict[PageName, bytes]:
        with contextlib.closing(files.database(name)) as database:
            return read_all(database, files.describe(name), names)

    return read


def prepare(files: Files) -> None:
    """Call this before the first write. Earlier releases then refuse the directory. Errors:
    StorageError."""
    superblock = read_superblock(files)
    if superblock is not None and superblock.format != PAGED_FORMAT:
        write_superblock(files, msgspec.structs.replace(superblock, format=PAGED_FORMAT))
    if files.free_bytes() >= 8 * PAGES_RESERVE_BYTES:
        files.reserve(PAGES_RESERVE_NAME, PAGES_RESERVE_BYTES)


def remove_database(files: Files, name: str) -> None:
    """Remove a closed database."""
    for suffix in (*SIDE_SUFFIXES, ""):
        files.remove(name + suffix)


def put_in_place(files: Files, name: str) -> None:
    """Give a closed database, which was written under its temporary name, its real one. An old one
    stays as `DAMAGED`, unless an earlier one does. Errors: StorageError."""
    present = files.names()
    if f"{name}{TEMPORARY}-wal" in present:  # it has pages that closing could not move
        raise DiskFull(f"cannot write {files.describe(name)}: no space left")
    if name + DAMAGED not in present:
        for suffix in ("", *SIDE_SUFFIXES):
            if name + suffix in present:
                files.rename(name + suffix, name + DAMAGED + suffix)
    for suffix in SIDE_SUFFIXES:
        files.remove(name + suffix)
    files.sync_directory()  # the new file must never meet the old WAL
    files.rename(name + TEMPORARY, name)
    files.sync_directory()
