"""A snapshot is applied atomically.

A snapshot from another host goes to a journal first. Once that is complete and synced, the
sender gets an acknowledgement. Then it goes into the files, in place and in order. After a crash at
any point, the journal is applied again, from its beginning. That is safe for these reasons:

- A record says how a file is afterwards, not how it changes.
- Records of something that the same snapshot removes later, or replaces with another name of a
  file, are left out. Otherwise, the second time, they could write into that other file.
- The folder of the journal is synced after the journal is gone, and before a program starts.
  Otherwise a power cut could bring an old journal back, over newer data.

A new replica has nothing to protect, and goes straight to the files.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import grp
import itertools
import os
import pwd
import shutil
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Final

import msgspec
import xxhash

from muster.base import libc
from muster.base.atomic_files import sync_directory
from muster.volumes import channel
from muster.volumes.channel import Data, End, PathMetadata, Record
from muster.volumes.files import ACLS, TOP, Volume, acl_value, attributes_of, owner_number, top_of
from muster.volumes.metadata import VolumeMetadata, VolumeState
from muster.volumes.progress import with_progress
from muster.volumes.reservation import PATH_BYTES, growth_bytes, has_inodes, upwards
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import LocalError, RemoteError, StorageCorrupt
from muster_protocol.programs.records import LIVE, VolumeVersion

HEADER_BYTES: Final = 256
"""A journal begins with a line of this length: the `VolumeState` of the volume after it."""

_RECORD: Final[Decoder[Record]] = Decoder(Record)
_HEAD: Final = struct.Struct("<IQ")
"""Before each record: its length, and its xxh3_64."""

_FOLDER: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_FILE: Final = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK
_CANNOT_STORE: Final = (errno.ENOTSUP, errno.E2BIG, errno.ENOSPC, errno.ERANGE)
_ZEROS: Final = bytes(channel.BLOCK)
_PUNCH_HOLE: Final = 3
"""FALLOC_FL_PUNCH_HOLE and FALLOC_FL_KEEP_SIZE."""


def store_snapshot(
    metadata: VolumeMetadata,
    records: Iterable[Record],
    end: Callable[[], End],
    on_progress: Callable[[], None] = lambda: None,
) -> None:
    """Write a snapshot to the journal. Once this returns, it survives a power cut, and its space in
    the files is reserved. `end`: gives its end once `records` are over. If they were no snapshot,
    they are dropped.

    Errors: LocalError if the volume is newer, OSError, and those of `records`. Then nothing has
    changed.
    """
    part = metadata.path / "part"
    reserved_bytes = PATH_BYTES  # for the next file `mark`
    names = 0
    with part.open("w+b", buffering=channel.BATCH_BYTES) as file:
        file.write(bytes(HEADER_BYTES))
        for record in records:
            body = encode(record)
            file.write(_HEAD.pack(len(body), xxhash.xxh3_64_intdigest(body)) + body)
            reserved_bytes += len(body) if isinstance(record, Data) else PATH_BYTES
            names += not isinstance(record, Data)
        if end().is_precopy:
            part.unlink()
            return
        file.flush()
        length = file.tell()
        volume = Volume(*metadata.directories)
        if reserved_bytes > shutil.disk_usage(part).free or not has_inodes(volume, names):
            reserved_bytes = PATH_BYTES + growth_bytes(volume, _records(file, on_progress))
        os.posix_fallocate(file.fileno(), length, reserved_bytes)
        file.seek(0)
        check_is_newer(metadata, end())
        state = VolumeState(mark=end().mark, wall=end().wall, more=metadata.more)
        file.write(msgspec.json.encode(state).ljust(HEADER_BYTES - 1) + b"\n")
        file.flush()
        os.fsync(file.fileno())
    part.replace(metadata.path / "journal")
    sync_directory(metadata.path)


def check_is_newer(metadata: VolumeMetadata, end: End) -> None:
    """Errors: LocalError if this snapshot is older than the replica."""
    # A final snapshot may come again, with edits. Until it is verified, it has a lower number.
    newest = metadata.read().mark
    if end.mark < VolumeVersion(newest.term, min(newest.number, LIVE - 1)):
        raise LocalError("this host has a newer snapshot already")


def replay_journal(
    metadata: VolumeMetadata, on_progress: Callable[[], None] = lambda: None
) -> None:
    """Remove an incomplete journal, and apply a complete one. `on_progress` is called repeatedly
    meanwhile.
    Errors: as `apply`."""
    if (part := metadata.path / "part").exists():  # a read-only disk refuses even a needless unlink
        part.unlink(missing_ok=True)
    if (metadata.path / "journal").exists():
        with metadata.files_locked():
            apply(metadata, on_progress)


def apply(metadata: VolumeMetadata, on_progress: Callable[[], None] = lambda: None) -> None:
    """Bring the files to the state of a complete journal, if there is one. The caller holds
    `VolumeMetadata.files_locked`. This is idempotent, and may be killed at any point. Errors:
    OSError, and those of `write`."""
    journal = metadata.path / "journal"
    if not journal.exists():
        return
    if metadata.stored().more != metadata.more:  # the program has got other directories since
        metadata.write(VolumeState())
        journal.unlink()
        return
    state = metadata.read()
    removed_at = dict[bytes, int]()
    end = HEADER_BYTES
    with journal.open("r+b", buffering=channel.BATCH_BYTES) as file:
        for number, record in enumerate(_records(file, on_progress)):
            end = file.tell()
            if isinstance(record, channel.Gone | channel.Link | channel.Symlink):
                removed_at[record.path] = number
        file.truncate(end)  # now the files may use the reserved space
        needed = (
            record
            for number, record in enumerate(_records(file, on_progress))
            if all(removed_at.get(path, 0) <= number for path in upwards(record.path))
        )
        write(metadata.directory, needed, metadata.directories[1:], on_progress)
    metadata.write(state)
    journal.unlink()


def journal_paths(metadata: VolumeMetadata, on_progress: Callable[[], None]) -> set[bytes]:
    """The paths that the journal changes. Errors: StorageCorrupt, OSError."""
    with (metadata.path / "journal").open("rb") as file:
        return {record.path for record in _records(file, on_progress)}


def _records(file: IO[bytes], on_progress: Callable[[], None]) -> Iterator[Record]:
    file.seek(HEADER_BYTES)
    while any(head := file.read(_HEAD.size)):  # after the last one, only reserved space follows
        length, checksum = _HEAD.unpack(head)
        body = file.read(length)
        if xxhash.xxh3_64_intdigest(body) != checksum:
            raise StorageCorrupt("a snapshot from another host is damaged")
        on_progress()
        yield _RECORD.decode(body)


def write(
    directory: Path,
    records: Iterable[Record],
    more: Sequence[Path] = (),
    on_progress: Callable[[], None] = lambda: None,
) -> None:
    """Bring the directories to this state, and sync them. They may be so already, or be half done.

    Errors: OSError; UsageError for a user or group that is missing here; RemoteError for a path
    that leads elsewhere.
    """
    with contextlib.ExitStack() as stack:
        tops = {
            top: stack.enter_context(_opened(os.open(path, _FOLDER)))
            for top, path in Volume(directory, *more).tops.items()
        }
        for (path, is_file), group in itertools.groupby(
            records, lambda record: (record.path, isinstance(record, Data | channel.File))
        ):
            with _folder_of(tops, path) as (folder, name):
                if is_file:
                    _write_file(folder, name, group)
                else:
                    for record in group:
                        _change_name(tops, folder, name, record)
        with_progress(lambda: _sync(tops.values()), on_progress)


def _sync(folders: Iterable[int]) -> None:
    for folder in folders:
        libc.syncfs(folder)  # faster than one call for each file


@contextlib.contextmanager
def _folder_of(tops: Mapping[bytes, int], path: bytes) -> Iterator[tuple[int, bytes]]:
    """The open folder of a path, and its name there. Errors: RemoteError if it could lead out of
    the volume."""
    top = top_of(path)
    below = path if top == TOP else (path.removeprefix(top)[1:] or TOP)
    parts = below.split(b"/")
    *folders, name = parts
    if top not in tops or b".." in parts or b"\0" in path:
        raise RemoteError("path", f"the other host sent a path that is not allowed: {path!r}")
    with _opened(os.dup(tops[top]), folders) as folder:
        yield folder, name


@contextlib.contextmanager
def _opened(folder: int, names: Iterable[bytes] = ()) -> Iterator[int]:
    """Go down from an open folder, and close it. This follows no link."""
    try:
        for name in names:
            above = folder
            folder = os.open(name, _FOLDER, dir_fd=folder)
            os.close(above)
        yield folder
    finally:
        os.close(folder)


def _write_file(folder: int, name: bytes, records: Iterable[Record]) -> None:
    with os.fdopen(os.open(name, _FILE, 0o600, dir_fd=folder), "r+b") as file:
        for record in records:
            match record:
                case Data(offset=offset, data=data):
                    if data != _ZEROS or not _punch_hole(file, offset):
                        file.seek(offset)
                        file.write(data)
                case channel.File(size=size, meta=meta):
                    file.truncate(size)
                    _set_metadata(file.fileno(), meta, 0o777)
                    os.utime(file.fileno(), ns=(meta.mtime_ns, meta.mtime_ns))


def _punch_hole(file: IO[bytes], offset: int) -> bool:
    """Free one block. False if this file system cannot."""
    file.flush()
    extent = ctypes.c_int64(offset), ctypes.c_int64(channel.BLOCK)
    try:
        libc.fallocate64(file.fileno(), _PUNCH_HOLE, *extent)
    except OSError:
        return False
    return True


def _change_name(tops: Mapping[bytes, int], folder: int, name: bytes, record: Record) -> None:
    if isinstance(record, channel.Directory):
        with contextlib.suppress(FileExistsError):
            os.mkdir(name, 0o700, dir_fd=folder)
        with _opened(os.dup(folder), [name]) as child:
            _set_metadata(child, record.meta, 0o3777)
        return
    with contextlib.suppress(FileNotFoundError):  # it may be gone already
        try:
            os.unlink(name, dir_fd=folder)
        except IsADirectoryError:
            remove_tree(folder, name)
    if isinstance(record, channel.Symlink):
        os.symlink(record.target, name, dir_fd=folder)
        os.chown(name, *owner_of(record.meta), dir_fd=folder, follow_symlinks=False)
    if isinstance(record, channel.Link):
        with _folder_of(tops, record.target) as (other, first):
            os.link(first, name, src_dir_fd=other, dst_dir_fd=folder, follow_symlinks=False)


def remove_tree(folder: int, name: bytes) -> None:
    """Delete a tree without following links. `shutil.rmtree` fails at a depth of 1,000."""
    here = os.dup(folder)
    pending = [[os.fsdecode(name)]]  # the folders left at each depth
    ancestors: list[str] = []
    try:
        while pending[-1] or ancestors:
            below = pending[-1].pop() if pending[-1] else None
            previous = here
            here = os.open(below or "..", _FOLDER, dir_fd=previous)
            os.close(previous)
            if below is None:
                pending.pop()
                os.rmdir(ancestors.pop(), dir_fd=here)
                continue
            ancestors.append(below)
            pending.append([])
            for each in list(os.scandir(here)):
                if each.is_dir(follow_symlinks=False):
                    pending[-1].append(each.name)
                else:
                    os.unlink(each.name, dir_fd=here)
    finally:
        os.close(here)


def _set_metadata(descriptor: int, meta: PathMetadata, allowed: int) -> None:
    """Capabilities and setuid bits are not taken over. Without root, the owner may always write, as
    the next snapshot has to."""
    os.chown(descriptor, *owner_of(meta))
    wanted = {name: value for name, value in meta.attributes.items() if name.startswith("user.")}
    wanted |= {name: acl_value(meta.acls[name]) for name in ACLS if name in meta.acls}
    for name, value in attributes_of(descriptor).items():
        # All share one block, so one that shrinks has to go before another one grows.
        if (name.startswith("user.") or name in ACLS) and value != wanted.get(name):
            os.removexattr(descriptor, name)
    for name, value in wanted.items():
        try:
            os.setxattr(descriptor, name, value)
        except OSError as error:
            # The snapshot is confirmed already, and the check of a move warns of this.
            if error.errno not in _CANNOT_STORE:
                raise
    os.chmod(descriptor, meta.mode & allowed | (0o600 if os.geteuid() else 0))


def owner_of(meta: PathMetadata) -> tuple[int, int]:
    """The numbers of user and group here. Without root, all files become one's own.

    Errors: UsageError if this host lacks one of them.
    """
    if os.geteuid():
        return -1, -1
    return owner_number(meta.user, pwd.getpwnam), owner_number(meta.group, grp.getgrnam)
