"""Retains a snapshot on request, lists the retained ones, and reads their files.

The program may run meanwhile. It has chosen all names and links in a snapshot, and root reads them,
so no link is followed and only regular files are opened. A snapshot is read-only, so nothing can
change between a check and the use. All functions block. Errors of all: LocalError, OSError.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator
from typing import Final

from muster.base.process_tree import Source
from muster.volumes import folders
from muster.volumes.btrfs import restore
from muster.volumes.btrfs.catalog import Snapshot
from muster.volumes.btrfs.engine import BtrfsEngine
from muster.volumes.btrfs.store import CATALOG, Store
from muster.volumes.messages import Begin
from muster.volumes.metadata import VolumeMetadata
from muster_protocol.errors import LocalError
from muster_protocol.volumes import archives as a

LISTED_FILES_MAX: Final = 32
"""So many files fit one frame, even if all are links with the longest escaped target."""


def replies_to(
    request: a.ArchiveWanted, metadata: VolumeMetadata, begin: Begin, source: Source | None
) -> Iterator[a.Message]:
    """Carry out a request about snapshots. `source`: the program's processes, if it runs here."""
    with metadata.locked() if request.kind == "restore" else metadata.opened():
        if not (metadata.path / CATALOG).exists():  # the engine would create an empty image
            raise LocalError("its volume is not converted to btrfs yet, so it has no snapshots")
        engine = BtrfsEngine(metadata, begin)
        store = engine.store
        reply: a.Message = a.Finished()
        match request.kind:
            case "restore":
                reply = a.Restored(str(restore.restore(engine, request) or ""))
            case "retain":
                reply = _described([_retain(store, request, source)])
            case "snapshots":
                reply = _described([each for each in store.catalog().snapshots if each.reasons])
            case _:
                read = _listing if request.kind == "list" else _contents
                with _located(store, request) as (parent, name):
                    yield from read(parent, name)
    yield reply


def _described(snapshots: list[Snapshot]) -> a.Retained:
    walls = {each.name: each.wall for each in snapshots}
    return a.Retained(walls, {each.name: each.reasons for each in snapshots})


def _retain(store: Store, request: a.ArchiveWanted, source: Source | None) -> Snapshot:
    with store.edited() as catalog:
        if catalog.state is None or catalog.state.mark < request.at_least:
            raise LocalError("it no longer has the newest data")
        if catalog.has_live and (problem := store.why_incomplete()):
            raise LocalError(problem)
        return store.retain(catalog, source, "manual")


@contextlib.contextmanager
def _located(store: Store, request: a.ArchiveWanted) -> Iterator[tuple[int, str]]:
    """The folder and the name of the requested path. Its snapshot stays during the block."""
    with contextlib.ExitStack() as stack:
        with store.edited() as catalog:
            top = stack.enter_context(store.reading(catalog.named(request.snapshot)))
        path = restore.existing_path(store, top, request.task.volume, request.path)
        yield stack.enter_context(folders.opened(top, path.parent)), path.name


def _listing(parent: int, name: str) -> Iterator[a.Message]:
    """The entries of a directory by name, or any other path itself."""
    if not stat.S_ISDIR(os.lstat(name, dir_fd=parent).st_mode):
        yield a.Listed([_entry(parent, name)])
        return
    folder = os.open(name, folders.OPEN_FOLDER, dir_fd=parent)
    try:
        names = sorted(os.listdir(folder))  # noqa: PTH208 (a descriptor)
        for at in range(0, len(names), LISTED_FILES_MAX):
            yield a.Listed([_entry(folder, each) for each in names[at : at + LISTED_FILES_MAX]])
    finally:
        os.close(folder)


def _entry(folder: int, name: str) -> a.ListedFile:
    status = os.lstat(name, dir_fd=folder)
    target = os.readlink(name, dir_fd=folder) if stat.S_ISLNK(status.st_mode) else ""
    size = status.st_size if stat.S_ISREG(status.st_mode) else 0
    mode = stat.filemode(status.st_mode)
    return a.ListedFile(_text(name), mode, size, status.st_mtime, _text(target))


def _text(name: str) -> str:
    return os.fsencode(name).decode(errors="backslashreplace")


def _contents(parent: int, name: str) -> Iterator[a.Message]:
    mode = os.lstat(name, dir_fd=parent).st_mode
    if stat.S_ISLNK(mode):
        target = _entry(parent, name).target
        raise LocalError(f"{name!r} is a symbolic link to {target!r}: name the real path")
    if stat.S_ISDIR(mode):
        raise LocalError("that path is a directory: name a file in it, as muster data ls shows it")
    if not stat.S_ISREG(mode):
        raise LocalError(f"{name!r} is a device, a pipe or a socket, so it has no contents")
    with os.fdopen(os.open(name, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=parent), "rb") as file:
        while data := file.read(a.PIECE_BYTES):
            yield a.Piece(data)
