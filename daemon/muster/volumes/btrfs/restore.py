"""Brings back a stopped program's volume, or one path of it, from a retained snapshot.

The restored files share their blocks with the snapshot. They replace the present ones in one
rename, so a crash leaves either the old or the restored volume. For the replicas, a restore is an
ordinary edit. All functions block. Errors of all: LocalError, OSError.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import Final

from muster.base import libc
from muster.volumes import folders
from muster.volumes.btrfs import mounting, subvolumes, tools
from muster.volumes.btrfs.catalog import Catalog, Snapshot
from muster.volumes.btrfs.catalog_file import RENAME_EXCHANGE
from muster.volumes.btrfs.engine import BtrfsEngine
from muster.volumes.btrfs.store import Store
from muster_protocol.errors import LocalError
from muster_protocol.volumes.archives import ArchiveWanted

SQLITE_HEADER: Final = b"SQLite format 3\0"
SQLITE_SUFFIXES: Final = ("-wal", "-shm", "-journal")
"""SQLite applies the log that it finds beside a database, even one of another moment."""


def restore(engine: BtrfsEngine, request: ArchiveWanted) -> Path | None:
    """Returns where the replaced files are kept; None if the path did not exist."""
    store = engine.store
    declared = request.task.volume
    with store.edited() as catalog:
        if catalog.state is None or catalog.state.mark < request.at_least:
            raise LocalError("it no longer has the newest data")
        snapshot = catalog.named(request.snapshot)
        for path in [request.path] if request.path else declared:
            existing_path(store, store.path_of(snapshot), declared, path)
        store.promote(catalog)
        store.bind()
        if not request.path:
            return _restore_volume(store, catalog, snapshot)
        inner = _in_subvolume(store, declared, request.path)
        return _restore_path(engine, catalog, store.path_of(snapshot), inner)


def _restore_volume(store: Store, catalog: Catalog, snapshot: Snapshot) -> Path:
    wall = store.report(catalog).wall
    aside = store.new_aside()
    subvolumes.snapshot(store.path_of(snapshot), aside, read_only=False)
    with _unbound(store), subvolumes.opened(store.top) as top:
        _rename(aside, top, store.live.name, RENAME_EXCHANGE)
    catalog.lineage = snapshot.lineage
    os.utime(aside, (wall, wall))
    subvolumes.sync(store.top)
    return aside


def _restore_path(
    engine: BtrfsEngine, catalog: Catalog, source: Path, path: PurePosixPath
) -> Path | None:
    store = engine.store
    if reason := store.why_incomplete():
        raise LocalError(reason)
    missing = _first_missing(store.live, path)
    target = missing or path
    aside = None
    logs = _sqlite_logs(source, path)
    old_logs = [each for each in logs if _first_missing(store.live, each) is None]
    new_logs = [each for each in logs if _first_missing(source, each) is None]
    replaced = old_logs if missing else [path, *old_logs]
    with contextlib.ExitStack() as stack:
        if replaced:
            # A rename cannot leave a subvolume. In a snapshot, nobody can swap a folder for a link.
            present, _, _ = store.take(catalog, None)
            aside = store.new_aside()
            aside.mkdir(mode=0o700)
            _copy(store.path_of(present), replaced, aside)
        scratch, _ = stack.enter_context(engine.scratch())
        _copy(source, [path, *new_logs], scratch)
        subvolumes.sync(store.top)
        if len(target.parts) == 1:  # a mount would go on showing the replaced directory
            stack.enter_context(_unbound(store))
        with folders.opened(store.live, target.parent) as parent:
            for log in old_logs:
                os.unlink(log.name, dir_fd=parent)
            _rename(scratch / target, parent, target.name, 0 if missing else RENAME_EXCHANGE)
            for log in new_logs if target == path else ():  # otherwise, its folder has brought them
                _rename(scratch / log, parent, log.name, 0)
    subvolumes.sync(store.top)
    return aside / replaced[0] if aside else None


def _sqlite_logs(snapshot: Path, path: PurePosixPath) -> list[PurePosixPath]:
    """The files that may belong to a path, if it is an SQLite database."""
    if (snapshot / path).is_symlink() or not (snapshot / path).is_file():
        return []
    with (snapshot / path).open("rb") as file:
        is_database = file.read(len(SQLITE_HEADER)) == SQLITE_HEADER
    return [path.with_name(path.name + each) for each in SQLITE_SUFFIXES if is_database]


def existing_path(
    store: Store, snapshot: Path, declared: Sequence[str], text: str
) -> PurePosixPath:
    """Where a user's path is in a snapshot. It has to exist, without a link on the way."""
    inner = _in_subvolume(store, declared, text)
    if _first_missing(snapshot, inner) is not None:
        raise LocalError(f"{text!r} does not exist in that snapshot")
    return inner


def _in_subvolume(store: Store, declared: Sequence[str], text: str) -> PurePosixPath:
    """Where a user's path is in a subvolume. A relative one begins in the first directory."""
    path = PurePosixPath(declared[0], text)
    if ".." in path.parts or "\0" in text:
        raise LocalError(f"the path {text!r} must contain neither '..' nor a zero character")
    for directory, inner in zip(declared, store.directories(Path()), strict=True):
        if path.is_relative_to(directory):
            return PurePosixPath(inner, path.relative_to(directory))
    raise LocalError(f"{text!r} is not in the volume, which has {', '.join(declared)}")


def _first_missing(subvolume: Path, path: PurePosixPath) -> PurePosixPath | None:
    """The shortest beginning of a path that does not exist; None if all of it exists."""
    for each in (*reversed(path.parents[:-1]), path):
        try:
            with folders.opened(subvolume, each.parent) as parent:
                os.lstat(each.name, dir_fd=parent)
        except FileNotFoundError:
            return each
        except NotADirectoryError as error:
            reason = f"the path leads through {each.parent.name!r}, a symbolic link or a file"
            raise LocalError(f"{reason}: name the real path") from error
    return None


def _copy(snapshot: Path, paths: Sequence[PurePosixPath], to: Path) -> None:
    """Copy paths with their parent folders, and with all owners and attributes. Symbolic links are
    copied as links. btrfs refuses a reflink if only one of the two files has checksums."""
    options = "--archive", "--parents", "--reflink=auto"
    tools.run("env", "--chdir", snapshot, "cp", *options, "--", *map(str, paths), to)


def _rename(source: Path, folder: int, name: str, flags: int) -> None:
    with subvolumes.opened(source.parent) as parent:
        libc.renameat2(parent, os.fsencode(source.name), folder, os.fsencode(name), flags)


@contextlib.contextmanager
def _unbound(store: Store) -> Iterator[None]:
    mounting.unbind(store.top)
    try:
        yield
    finally:
        store.bind()
