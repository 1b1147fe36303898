"""Writes a volume as a tar archive: all that a replica would get, and nothing else.

Equal files give equal bytes, so a backup program can deduplicate the archives of many nights.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import stat
import tarfile
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from typing import Final

from muster.volumes import channel
from muster.volumes.archives import headers
from muster.volumes.archives.headers import bytes_of, text_of
from muster.volumes.archives.plain_headers import Template
from muster.volumes.files import ACLS, TOP, VANISHED, Volume, require_same_device, space_of
from muster.volumes.snapshot import LEFT_OUT
from muster_protocol.errors import LocalError
from muster_protocol.volumes.archives import PIECE_BYTES

BLOCK: Final = tarfile.BLOCKSIZE
OPEN_FILE: Final = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
CHANGED: Final = "somebody has changed its files during the export"

Region = tuple[int, int]
"""The offset and the length of a part of a file."""


def pack(volume: Volume, declared: Sequence[str], *, is_read_only: bool = False) -> Iterator[bytes]:
    """The parts of the archive. It gets its end only if no file has changed meanwhile. `declared`:
    the directories as the program names them. `is_read_only`: no file can change. Errors:
    LocalError, UsageError, OSError."""
    roots = {TOP: "."}
    if len(declared) > 1:
        roots = {top: each.strip("/") for top, each in zip(volume.tops, declared, strict=True)}
        comment = headers.DIRECTORIES + json.dumps(list(declared))
        yield tarfile.TarInfo.create_pax_global_header({"comment": comment})
    stamps = 0
    for top, root in roots.items():
        packer = _Packer(volume, top, root, is_read_only=is_read_only)
        try:
            yield from packer.parts()
        except OSError as error:
            if error.errno in VANISHED:
                raise LocalError(CHANGED) from error
            raise
        stamps += packer.stamps
    if not is_read_only and stamps != sum(_stamp(path, each) for path, each, _ in volume.walk()):
        raise LocalError(CHANGED)
    yield bytes(2 * BLOCK)


class _Packer:
    """Packs one directory of a volume, in the order of `Volume.walk`. Names begin in it.

    Most files are small and ordinary. Each of those costs one lookup, in its open folder.
    """

    def __init__(self, volume: Volume, top: bytes, root: str, *, is_read_only: bool) -> None:
        self._is_read_only = is_read_only
        self._volume = volume
        self._top = top
        self._root = root
        self._in_volume = b"" if top == TOP else top + b"/"
        self._in_archive = bytes_of(root) + b"/"
        self._first_names: dict[int, str] = {}
        self._templates: dict[tuple[int, int, int], Template | None] = {}
        self.stamps = 0

    def parts(self) -> Iterator[bytes]:
        directory = self._volume.tops[self._top]
        top = os.lstat(directory)
        yield from self._any_member(self._top, self._root, top)
        folders = [b""]
        while folders:
            folder = folders.pop()
            with _entries(directory + b"/" + folder) as (parent, entries):
                for last, is_file in entries:
                    name = folder + last
                    if is_file and (member := self._small_file(parent, last, name)):
                        yield member
                        continue
                    status = os.lstat(directory + b"/" + name)
                    if stat.S_ISDIR(status.st_mode):
                        require_same_device(directory + b"/" + name, status, top)
                        folders.append(name + b"/")
                    archived = text_of(self._in_archive + name)
                    yield from self._any_member(self._in_volume + name, archived, status)

    def _small_file(self, parent: int, last: bytes, name: bytes) -> bytes:
        """The whole member; nothing if this file needs `_any_member`."""
        archived = self._in_archive + name
        if archived.endswith(LEFT_OUT):
            return b""
        try:
            descriptor = os.open(last, OPEN_FILE, dir_fd=parent)
            try:
                status = os.fstat(descriptor)
                size = status.st_size
                is_small = size <= PIECE_BYTES and size <= status.st_blocks * 512  # and not sparse
                if not (is_small and status.st_nlink == 1 and stat.S_ISREG(status.st_mode)):
                    return b""
                if (keys := os.listxattr(descriptor)) and any(map(_is_archived, keys)):
                    return b""
                data = os.read(descriptor, size)
            finally:
                os.close(descriptor)
        except OSError:
            return b""  # `_any_member` reports it with the whole path, if it matters
        path = self._in_volume + name
        owner = status.st_mode, status.st_uid, status.st_gid
        if owner not in self._templates:
            self._templates[owner] = self._new_template(path, status)
        template = self._templates[owner]
        header = template.headers(archived, size, status.st_mtime_ns) if template else b""
        if not header or len(data) < size:
            return b""
        if not self._is_read_only:
            self.stamps += _stamp(path, status)
        return b"".join((header, data, bytes(-size % BLOCK)))

    def _new_template(self, path: bytes, status: os.stat_result) -> Template | None:
        """None if the owner's name or number needs a pax record."""
        record = self._volume.record_of(path, status)
        assert isinstance(record, channel.File)
        member = _member("", status, record.meta)
        member.pax_headers = {}
        member.mtime = 0
        header = _header(member)
        return Template(header) if len(header) == BLOCK else None

    def _any_member(self, path: bytes, name: str, status: os.stat_result) -> Iterator[bytes]:
        self.stamps += _stamp(path, status)
        record = self._volume.record_of(path, status)
        if not isinstance(record, channel.File | channel.Directory | channel.Symlink):
            return  # a socket, a pipe or a device
        if isinstance(record, channel.File) and (b"/" + path).endswith(LEFT_OUT):
            return
        member = _member(name, status, record.meta)
        if isinstance(record, channel.Directory):
            member.type = tarfile.DIRTYPE
        elif status.st_nlink > 1 and self._first_names.setdefault(status.st_ino, name) != name:
            member.type = tarfile.LNKTYPE
            member.linkname = self._first_names[status.st_ino]
        elif isinstance(record, channel.Symlink):
            member.type = tarfile.SYMTYPE
            member.linkname = text_of(record.target)
        else:
            yield from _file(member, self._volume.host_path(path), status)
            return
        yield _header(member)


@contextlib.contextmanager
def _entries(folder: bytes) -> Iterator[tuple[int, list[tuple[bytes, bool]]]]:
    """A descriptor of the folder, and its sorted names, each with whether it is a regular file."""
    with os.scandir(folder) as found:
        entries = sorted([(each.name, each.is_file(follow_symlinks=False)) for each in found])
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield descriptor, entries
    finally:
        os.close(descriptor)


def _is_archived(attribute: str) -> bool:
    return attribute.startswith("user.") or attribute in ACLS


def _stamp(path: bytes, status: os.stat_result) -> int:
    return hash((path, status.st_ino, status.st_size, status.st_ctime_ns))


def _member(name: str, status: os.stat_result, meta: channel.PathMetadata) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.mode = meta.mode
    member.uid = status.st_uid
    member.gid = status.st_gid
    member.uname = "" if meta.user.isdecimal() else meta.user
    member.gname = "" if meta.group.isdecimal() else meta.group
    member.mtime = status.st_mtime_ns // 10**9
    pax = {"mtime": f"{Decimal(status.st_mtime_ns).scaleb(-9):f}"}
    for key, value in sorted(meta.attributes.items()):
        pax[headers.ATTRIBUTE + key.replace("%", "%25").replace("=", "%3D")] = text_of(value)
    for key, entries in sorted(meta.acls.items()):
        pax[headers.ACL_KEYWORDS[key]] = headers.acl_text(entries)
    member.pax_headers = pax
    return member


def _header(member: tarfile.TarInfo) -> bytes:
    return member.tobuf(tarfile.PAX_FORMAT, headers.ENCODING, headers.ERRORS)


def _file(member: tarfile.TarInfo, path: bytes, status: os.stat_result) -> Iterator[bytes]:
    descriptor = os.open(path, OPEN_FILE)
    try:
        if not os.path.samestat(os.fstat(descriptor), status):
            raise LocalError(CHANGED)
        size = status.st_size
        listing = b""
        regions = list(_regions(descriptor, size)) if space_of(status) < size else [(0, size)]
        stored = sum(length for _, length in regions)
        if stored < size:
            listing = _sparse(member, [*regions, (size, 0)], size)
        member.size = len(listing) + stored
        yield _header(member) + listing
        yield from _contents(descriptor, regions)
        yield bytes(-stored % BLOCK)
    finally:
        os.close(descriptor)


def _regions(descriptor: int, size: int) -> Iterator[Region]:
    """The parts of a file that are no holes."""
    end = 0
    while end < size:
        try:
            start = os.lseek(descriptor, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:  # only a hole is left
                raise
            return
        end = os.lseek(descriptor, start, os.SEEK_HOLE)
        yield start, end - start


def _sparse(member: tarfile.TarInfo, regions: Sequence[Region], size: int) -> bytes:
    """Make this member a sparse file. Returns the list of its regions, which precedes its data."""
    member.pax_headers = {
        **member.pax_headers,
        "GNU.sparse.major": "1",
        "GNU.sparse.minor": "0",
        "GNU.sparse.name": member.name,
        headers.REAL_SIZE: str(size),
    }
    member.name = "./GNUSparseFile.0/file"  # for a tar that does not know this format
    lines = [f"{len(regions)}\n", *(f"{offset}\n{length}\n" for offset, length in regions)]
    listing = "".join(lines).encode()
    return listing + bytes(-len(listing) % BLOCK)


def _contents(descriptor: int, regions: Iterable[Region]) -> Iterator[bytes]:
    for start, length in regions:
        offset = start
        end = start + length
        while offset < end:
            data = os.pread(descriptor, min(PIECE_BYTES, end - offset), offset)
            if not data:
                raise LocalError(CHANGED)
            offset += len(data)
            yield data
