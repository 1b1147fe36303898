"""The manifest of a volume: what its files really contain, read from the disk.

Snapshots find changes by time stamps, which can lie. The manifest is the check on them. So it
shares no code with the sender: a fault in that code would otherwise be in the check, too.

Each path has an entry of two digests. The first covers the data: type, contents, the target of a
symbolic link, and the first name of a file that has several. The second covers what another host
may be unable to store alike: owner, mode, extended attributes, ACLs, and whole seconds of mtime.
"""

from __future__ import annotations

import errno
import functools
import grp
import os
import pwd
import stat
import struct
from collections.abc import Callable, Container, Generator, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import msgspec
import xxhash

DATA_BYTES: Final = 16
"""An entry begins with the digest of the data."""

ENTRY_COST_BYTES: Final = 16 * 1024
"""For the rate of a scrub, each path counts as so many bytes."""

_CHUNK: Final = 256 * 1024
_ZEROS: Final = bytes(_CHUNK)
_OPEN: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
_ACL_OWNER = 1
_ACL_USER = 2
_ACL_GROUP = 8

Stamp = tuple[int, int, int, int]
"""Inode, size, mtime and ctime."""

Contents = Mapping[bytes, tuple[Stamp, bytes]]
"""The entries of files by path, each with the stamp that the file had before it was read."""


class Difference(msgspec.Struct, frozen=True):
    """The paths whose entries differ. `data`: in the first digest. `metadata`: the others."""

    data: list[bytes]
    metadata: list[bytes]


def difference(mine: Mapping[bytes, bytes], theirs: Mapping[bytes, bytes]) -> Difference:
    result = Difference([], [])
    if mine != theirs:
        for path in sorted(mine.keys() | theirs.keys()):
            one = mine.get(path, b"")
            other = theirs.get(path, b"")
            if one[:DATA_BYTES] != other[:DATA_BYTES]:
                result.data.append(path)
            elif one != other:
                result.metadata.append(path)
    return result


def unmapped(contents: Contents, mapped: Container[int]) -> Contents:
    """Leave out the files with these inodes: a store into a mapping may leave no stamp."""
    return {path: known for path, known in contents.items() if known[0][0] not in mapped}


def stamp_of(status: os.stat_result) -> int:
    """A number that changes with a path. The sum over a volume shows that it was touched."""
    return status.st_ctime_ns + status.st_size + status.st_ino


class Manifest:
    """One reading of a volume. Its paths are those of `channel.Record`."""

    def __init__(
        self,
        directories: Sequence[Path],
        *,
        is_numeric: bool,
        reuse: Contents | None = None,
        from_disk: bool = False,
        on_path: Callable[[bytes, os.stat_result], None] = lambda _path, _status: None,
        keeps: Callable[[bytes, os.stat_result], bool] = lambda _, status: status.st_size > _CHUNK,
    ) -> None:
        """`reuse`: a file that still has its stamp there is not read. `from_disk`: drop each file
        from the page cache first. `on_path` is called before a path is read. `keeps`: the files
        whose entries go to `contents`, for a later `reuse`."""
        self._directories = directories
        self.is_numeric = is_numeric
        self._reuse = reuse or {}
        self._from_disk = from_disk
        self._on_path = on_path
        self._keeps = keeps
        self._is_root = os.geteuid() == 0
        self._buffer = memoryview(bytearray(_CHUNK))
        self.entries: dict[bytes, bytes] = {}
        self.contents: dict[bytes, tuple[Stamp, bytes]] = {}
        self.stamps = 0
        """The sum of `stamp_of`."""

    def read(self, on_progress: Callable[[], None] = lambda: None) -> Manifest:
        """Read a volume that nobody changes. `on_progress` is called after each step. Errors:
        OSError."""
        for _ in self.steps(is_live=False):
            on_progress()
        return self

    def digest(self) -> str:
        """Return one digest of all entries."""
        return xxhash.xxh3_128_hexdigest(msgspec.msgpack.encode(self.entries))

    def steps(self, *, is_live: bool) -> Iterator[int]:
        """Read it bit by bit. Gives the bytes of each step. `is_live`: it may change meanwhile. A
        path that cannot be read then gets an entry that equals no other. Errors: OSError."""
        for number, directory in enumerate(self._directories):
            top = b"/%d" % number if number else b"."
            first: dict[int, bytes] = {}
            pending = [(top, os.fsencode(directory))]
            while pending:
                path, host_path = pending.pop()
                try:
                    names = yield from self._add(path, host_path, first)
                except OSError:
                    if not is_live:
                        raise
                    self.entries[path] = os.urandom(DATA_BYTES)
                    names = []
                prefix = b"" if path == b"." else path + b"/"
                pending += [(prefix + name, host_path + b"/" + name) for name in names]
                yield ENTRY_COST_BYTES

    def _add(
        self, path: bytes, host_path: bytes, first: dict[int, bytes]
    ) -> Generator[int, None, list[bytes]]:
        """Add the entry of one path. Returns the names in a folder."""
        status = os.lstat(host_path)
        self._on_path(path, status)
        names = list[bytes]()
        self.stamps += stamp_of(status)
        kind = stat.S_IFMT(status.st_mode)
        if kind not in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK):
            return names  # sockets, pipes and devices are not replicated
        if kind == stat.S_IFREG and host_path.endswith(b"/postmaster.pid"):
            return names
        if kind == stat.S_IFDIR:
            data = b"folder"
            names = sorted(os.listdir(host_path))  # noqa: PTH208 (bytes)
        elif status.st_nlink > 1 and first.setdefault(status.st_ino, path) != path:
            data = b"name " + first[status.st_ino]
        elif kind == stat.S_IFLNK:
            data = b"link " + os.readlink(host_path)  # noqa: PTH115 (bytes)
        else:
            stamp = status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
            known = self._reuse.get(path)
            if known is None or known[0] != stamp:  # a change of metadata changes the ctime, too
                data = b"file " + (yield from self._contents(host_path, status))
                known = stamp, self._entry(data, host_path, status)
            self.entries[path] = known[1]
            if self._keeps(path, status):
                self.contents[path] = known
            return names
        self.entries[path] = self._entry(data, host_path, status)
        return names

    def _entry(self, data: bytes, host_path: bytes, status: os.stat_result) -> bytes:
        metadata = self._metadata(host_path, status, stat.S_IFMT(status.st_mode))
        encoded = msgspec.msgpack.encode(metadata)
        return xxhash.xxh3_128_digest(data) + xxhash.xxh3_64_digest(encoded)

    def _contents(self, host_path: bytes, status: os.stat_result) -> Generator[int, None, bytes]:
        """The digest of a file. Holes are not read, and equal zeros."""
        size = status.st_size
        digest = xxhash.xxh3_128(b"%d;" % size)
        offset = 0
        has_holes = size > max(_CHUNK, status.st_blocks * 512)
        file = os.open(host_path, _OPEN)
        try:
            if self._from_disk:
                os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
            while offset < size:
                if has_holes:
                    offset = os.lseek(file, offset, os.SEEK_DATA) // _CHUNK * _CHUNK
                chunk = self._buffer[: os.preadv(file, [self._buffer], offset)]
                if not _ZEROS.startswith(chunk):
                    digest.update(b"%d:" % offset)
                    digest.update(chunk)
                offset += _CHUNK
                yield len(chunk)
        except OSError as error:
            if error.errno != errno.ENXIO:  # only a hole is left
                raise OSError(error.errno, error.strerror, host_path) from error
        finally:
            os.close(file)
        return digest.digest()

    def _metadata(self, host_path: bytes, status: os.stat_result, kind: int) -> object:
        """Without root, a replica belongs to the worker's user, who may always write it."""
        owner = None
        if self._is_root:
            owner = self._name(pwd.getpwuid, status.st_uid), self._name(grp.getgrgid, status.st_gid)
        if kind == stat.S_IFLNK:
            return owner
        attributes = [
            (name, self._attribute(host_path, name))
            for name in sorted(_attribute_names(host_path))
            if name.startswith(("user.", "system.posix_acl_")) and name.isprintable()
        ]
        mode = status.st_mode | (0 if self._is_root else 0o600)
        if kind == stat.S_IFDIR:
            return owner, mode & 0o3777, attributes
        return owner, mode & 0o777, attributes, status.st_mtime_ns // 10**9

    def _attribute(self, host_path: bytes, name: str) -> object:
        value = os.getxattr(host_path, name)
        if name.startswith("user."):
            return value
        finds = {_ACL_USER: pwd.getpwuid, _ACL_GROUP: grp.getgrgid}
        return sorted(
            (tag, self._name(finds[tag], number) if tag in finds else "", rights)
            for tag, rights, number in struct.iter_unpack("<HHI", value[4:])
            if tag != _ACL_OWNER or name.endswith("default")  # that is a part of the mode
        )

    def _name(self, find: Callable[[int], Any], number: int) -> str:
        return str(number) if self.is_numeric else _name_of(find, number)


def _attribute_names(path: bytes) -> list[str]:
    try:
        return os.listxattr(path)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return []


@functools.cache
def _name_of(find: Callable[[int], Any], number: int) -> str:
    try:
        return str(find(number)[0])
    except KeyError:
        return str(number)
