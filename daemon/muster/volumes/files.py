"""Describe the files of a volume as records (`channel.Record`), for sender and receiver."""

from __future__ import annotations

import errno
import functools
import grp
import os
import pwd
import stat
import struct
from collections.abc import Callable, Container, Iterator
from pathlib import Path
from typing import Any, Final

import xxhash

from muster.base.files import NO_SPACE
from muster.volumes import channel
from muster.volumes.channel import BATCH_BYTES, BLOCK, File, PathMetadata, Record
from muster.volumes.messages import printable
from muster_protocol.errors import UsageError

TOP: Final = b"."
HASH_BYTES: Final = 16

ACLS: Final = ("system.posix_acl_access", "system.posix_acl_default")
_ACL_VERSION: Final = struct.pack("<I", 2)
_ACL_ENTRY: Final = struct.Struct("<HHI")
NAMED: Final = {2: (pwd.getpwuid, pwd.getpwnam), 8: (grp.getgrgid, grp.getgrnam)}
"""The tags of entries that name a user or a group."""

_NOBODY: Final = 2**32 - 1
"""The number in an entry that names nobody."""

PAGE: Final = BATCH_BYTES
"""Files are read in pages of this size. A page that is a hole is skipped."""

VANISHED: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
"""A program may remove a file at any time, or put a file or a link in place of its folder."""

UNWRITABLE: Final = (*NO_SPACE, errno.EROFS)
"""A volume has to be able to leave a disk that is full or read-only."""

MTIME_NS_MAX: Final = 2**63 - 1


def walk(
    directory: bytes, skipped: Container[int | None] = VANISHED
) -> Iterator[tuple[bytes, os.stat_result]]:
    """The directory itself as `TOP`, and all below it, each folder before its contents. The order
    is always the same, so the first name of a file with several stays the first one.

    Errors: UsageError at another file system; OSError, unless its number is `skipped`.
    """
    top = os.lstat(directory)
    yield TOP, top
    folders = [b""]
    while folders:
        folder = folders.pop()
        for name, status in _listing(directory + b"/" + folder, skipped):
            if stat.S_ISDIR(status.st_mode):
                require_same_device(directory + b"/" + folder + name, status, top)
                folders.append(folder + name + b"/")
            yield folder + name, status


def require_same_device(folder: bytes, status: os.stat_result, top: os.stat_result) -> None:
    """Errors: UsageError if a folder is on another file system than its volume."""
    if status.st_dev != top.st_dev:
        raise UsageError(f"{printable(folder)} is another file system: it cannot move along")


def _listing(
    folder: bytes, skipped: Container[int | None]
) -> Iterator[tuple[bytes, os.stat_result]]:
    names = []
    try:
        names = sorted(os.listdir(folder))  # noqa: PTH208 (bytes)
    except OSError as error:
        if error.errno not in skipped:
            raise
    for name in names:
        try:
            yield name, os.lstat(folder + name)
        except OSError as error:
            if error.errno not in skipped:
                raise


def top_of(path: bytes) -> bytes:
    """The path of the directory of a volume in which this path lies."""
    return b"/" + path.split(b"/", 2)[1] if path.startswith(b"/") else TOP


def space_of(status: os.stat_result) -> int:
    """The bytes of a file without its holes; 0 for all but files."""
    return min(status.st_size, status.st_blocks * 512) if stat.S_ISREG(status.st_mode) else 0


class Volume:
    """The directories of one program as one tree, with the paths of `channel.Record`.

    Another host may have them on different file systems, so hard links count only within one.
    """

    def __init__(self, *directories: Path, is_numeric: bool = False) -> None:
        """`is_numeric`: owners are numbers, as those of a container are."""
        self.tops = {
            b"/%d" % number if number else TOP: os.fsencode(directory)
            for number, directory in enumerate(directories)
        }
        self.is_numeric = is_numeric

    def host_path(self, path: bytes) -> bytes:
        """The path on this host."""
        top = top_of(path)
        if path == top or top not in self.tops:
            return self.tops.get(top, path)
        return self.tops[top] + (b"/" + path if top == TOP else path.removeprefix(top))

    def display_path(self, path: bytes) -> str:
        """The path on this host, for messages."""
        return printable(self.host_path(path))

    def walk(self) -> Iterator[tuple[bytes, os.stat_result, bytes]]:
        """Walk the volume, with the first name of each file."""
        for top, directory in self.tops.items():
            first: dict[int, bytes] = {}
            for name, status in walk(directory):
                if top == TOP:
                    path = name
                elif name == TOP:
                    path = top
                else:
                    path = top + b"/" + name
                is_hard_linked = status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode)
                first_name = first.setdefault(status.st_ino, path) if is_hard_linked else path
                yield path, status, first_name

    def describe(
        self, read: Container[bytes] | None = None, *, holes: bool = False
    ) -> Iterator[Record]:
        """A record for each path, and the hashes of each file. `read`: only of these; each of them
        has a `Hashes`, if only an empty one. `holes`: hash these, too, for release 0.3.0.
        Errors: as `walk`."""
        tops: dict[tuple[int, int], bytes] = {}
        for path, status, target in self.walk():
            top = top_of(path)
            inode = (status.st_dev, status.st_ino)
            if status.st_nlink > 1 and tops.setdefault(inode, top) != top:
                # The program has linked it on this host. A write to one name would change both.
                yield channel.Other(path)
                continue
            if target != path:
                yield channel.Link(path, target)
                continue
            yield self.record_of(path, status)
            if not stat.S_ISREG(status.st_mode) or (read is not None and path not in read):
                continue
            if read is not None:
                yield channel.Hashes(path, b"")
            for offset, page in pages(self.host_path(path), holes=holes):
                if page:
                    yield channel.Hashes(path, hashes_of(page), offset)

    def record_of(self, path: bytes, status: os.stat_result) -> Record:
        """The record of a path with one name. Errors: OSError."""
        host_path = self.host_path(path)
        if stat.S_ISREG(status.st_mode):
            return File(path, status.st_size, self._metadata_of(host_path, status))
        if stat.S_ISDIR(status.st_mode):
            return channel.Directory(path, self._metadata_of(host_path, status))
        if stat.S_ISLNK(status.st_mode):
            target = os.readlink(host_path)  # noqa: PTH115 (bytes)
            return channel.Symlink(path, target, self._metadata_of(host_path, status))
        return channel.Other(path)

    def _metadata_of(self, path: bytes, status: os.stat_result) -> PathMetadata:
        is_file = stat.S_ISREG(status.st_mode)
        is_link = stat.S_ISLNK(status.st_mode)
        values = {} if is_link else attributes_of(path)
        return PathMetadata(
            self._owner(status.st_uid, pwd.getpwuid),
            self._owner(status.st_gid, grp.getgrgid),
            # A replica gets no privileges that its host has not given: no setuid, no capabilities.
            stat.S_IMODE(status.st_mode) & (0o777 if is_file else 0o3777),
            max(-MTIME_NS_MAX, min(status.st_mtime_ns, MTIME_NS_MAX)) if is_file else 0,
            {name: value for name, value in values.items() if name.startswith("user.")},
            {name: self._acl(value) for name, value in values.items() if name in ACLS},
        )

    def _acl(self, value: bytes) -> tuple[tuple[int, int, str], ...]:
        return tuple(
            (tag, permissions, self._owner(number, NAMED[tag][0]) if tag in NAMED else "")
            for tag, permissions, number in _ACL_ENTRY.iter_unpack(value[len(_ACL_VERSION) :])
        )

    def _owner(self, number: int, find: Callable[[int], Any]) -> str:
        return str(number) if self.is_numeric else owner_name(number, find)


def attributes_of(path: bytes | int) -> dict[str, bytes]:
    """The extended attributes with printable names. A program may remove one at any time."""
    values = {}
    names = []
    try:
        names = [name for name in os.listxattr(path) if name.isprintable()]
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
    for name in names:
        try:
            values[name] = os.getxattr(path, name)
        except OSError as error:
            if error.errno != errno.ENODATA:
                raise
    return values


def pages(path: bytes, *, holes: bool = False) -> Iterator[tuple[int, memoryview]]:
    """The offset and the bytes of each page, which are valid until the next one. The last item is
    the size of the file, without bytes. `holes`: read these, too. Errors: OSError."""
    # It may be something else by now: a link to anywhere, or a pipe that waits for a writer.
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        status = os.fstat(descriptor)
        offset = 0
        skips_holes = not holes and status.st_size > max(PAGE, space_of(status))
        # Most files are small, and it takes 0.1 ms to make a large buffer.
        view = memoryview(bytearray(min(PAGE, status.st_size + 1)))
        while True:
            if skips_holes:
                try:
                    offset = os.lseek(descriptor, offset, os.SEEK_DATA) // PAGE * PAGE
                except OSError as error:
                    if error.errno != errno.ENXIO:  # only a hole is left
                        raise
                    offset = max(offset, os.fstat(descriptor).st_size)
                    break
            if count := os.preadv(descriptor, [view], offset):
                yield offset, view[:count]
            offset += count
            if count < PAGE:  # the end, even if the file grows while it is read
                break
        yield offset, view[:0]
    finally:
        os.close(descriptor)


def hashes_of(page: memoryview) -> bytes:
    """The hash of each block."""
    starts = range(0, len(page), BLOCK)
    return b"".join([xxhash.xxh3_128_digest(page[start : start + BLOCK]) for start in starts])


def acl_value(entries: tuple[tuple[int, int, str], ...]) -> bytes:
    """The value of an attribute of `ACLS`. Errors: as `owner_number`."""
    return _ACL_VERSION + b"".join(
        _ACL_ENTRY.pack(
            tag, permissions, owner_number(name, NAMED[tag][1]) if tag in NAMED else _NOBODY
        )
        for tag, permissions, name in entries
    )


@functools.cache
def owner_name(number: int, find: Callable[[int], Any]) -> str:
    """`find`: `pwd.getpwuid` or `grp.getgrgid`. Returns the number itself if it has no name."""
    try:
        return str(find(number)[0])
    except KeyError:
        return str(number)


@functools.cache
def owner_number(name: str, find: Callable[[str], Any]) -> int:
    """`find`: `pwd.getpwnam` or `grp.getgrnam`. Errors: UsageError if there is none."""
    try:
        return int(name) if name.isdecimal() else int(find(name)[2])
    except KeyError as error:
        raise UsageError(f"this host has no user or group {name}") from error
