"""Writes the files of a blob (`host.blob_files`). All functions block.

This runs as root, and whoever may deploy has made the archive. So it creates only regular files,
directories and links between them, below a directory that nobody else can enter yet.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import struct
import tempfile
import zipfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Final

from muster.base import libc
from muster.blobs.space import Space, write_all
from muster.blobs.writeback import STEP_BYTES
from muster.worker.artifacts import members
from muster.worker.artifacts.members import ArchiveMember
from muster.worker.artifacts.orders import Order
from muster.worker.host.blob_files import FILES

CHUNK_BYTES: Final = 2**20


BLOCK_BYTES: Final = 4096
"""The space that a file or a directory takes beside its content."""


def unpack(
    order: Order,
    blob: IO[bytes],
    *,
    report: Callable[[str], object] = lambda _line: None,
    only: Callable[[ArchiveMember], bool] = lambda _member: True,
) -> None:
    """Fill the stage, in place of an earlier attempt. `only` chooses the members. Errors: NoSpace,
    OSError, TarError, BadZipFile, and those of `blob`."""
    stage = new_stage(order)
    (stage / FILES).mkdir()
    with tempfile.TemporaryFile(dir=stage) as reservation:
        writer = _Writer(Space(stage.parent, order.node), reservation.fileno(), report)
        writer.expect(order.size)
        for member in filter(only, _members(order, blob, writer)):
            writer.add(stage / FILES / member.name, member)
        libc.syncfs(reservation.fileno())


def new_stage(order: Order) -> Path:
    """Make the empty stage of an order. Errors: OSError."""
    stage = Path(order.stage)
    if stage.exists():
        shutil.rmtree(stage)
    os.umask(0o022)
    for directory in (stage.parent.parent, stage.parent):
        directory.mkdir(mode=0o711, parents=True, exist_ok=True)
    stage.mkdir(mode=0o700)
    return stage


def publish(order: Order) -> None:
    """Let its user enter the stage, once the blob is verified. Errors: OSError."""
    try:
        os.setxattr(order.stage, "system.posix_acl_access", _acl(order.uid))
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        os.chown(order.stage, order.uid, -1)  # this file system has no ACLs
    Path(order.stage).rename(order.target)


def _acl(uid: int) -> bytes:
    """`u::rwx,u:UID:r-x,g::-,m::r-x,o::-` for the kernel: a version, then tag, rights and id."""
    entries = (0x01, 7, 0), (0x02, 5, uid), (0x04, 0, 0), (0x10, 5, 0), (0x20, 0, 0)
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)


def _members(order: Order, blob: IO[bytes], writer: _Writer) -> Iterator[ArchiveMember]:
    if not order.is_code:
        yield from members.of_tar(blob)
        return
    packed = Path(order.stage, "packed")
    writer.add(packed, ArchiveMember(packed.name, blob, 0o600))
    with zipfile.ZipFile(packed) as archive:
        writer.expect(members.size_of_zip(archive))
        yield from members.of_zip(archive)
    packed.unlink()


class _Writer:
    """Writes files into reserved space. The reservation is a file that shrinks as they grow."""

    def __init__(self, space: Space, reservation: int, report: Callable[[str], object]) -> None:
        self._space = space
        self._reservation = reservation
        self._report = report
        self._expected = 0
        self._done = 0
        self._reserved = 0
        self._credit = 0
        """The writer may add so many bytes before the next step."""
        self._file = reservation
        self._has_new_files = False

    def expect(self, size: int) -> None:
        """Reserve the space for the next files."""
        self._expected = max(size, 1)
        self._done = 0
        if size:
            self._reserve(size)

    def _reserve(self, size: int) -> None:
        with (self._space.directory / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # other fetches see the same free space
            self._space.reserve(self._reservation, size)
        self._reserved = size

    def add(self, path: Path, member: ArchiveMember) -> None:
        """Create a file, a link or a directory. It replaces nothing."""
        self._has_new_files = True
        self._use(BLOCK_BYTES)
        path.parent.mkdir(parents=True, exist_ok=True)
        if member.link:
            path.symlink_to(member.link)
            return
        if (content := member.content) is None:
            path.mkdir(exist_ok=True)
            return
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, member.mode)
        try:
            while chunk := content.read(CHUNK_BYTES):
                self._use(len(chunk))
                write_all(self._file, chunk)
                self._done += len(chunk)
        finally:
            os.close(self._file)

    def _use(self, size: int) -> None:
        self._credit -= size
        if self._credit >= 0:
            return
        if not self._has_new_files:
            os.fdatasync(self._file)
        elif self._done:  # one call for thousands of small files
            libc.syncfs(self._reservation)
        self._has_new_files = False
        if not self._reserved:  # small files take more space than in an archive
            self._reserve(STEP_BYTES)
        step = min(STEP_BYTES, self._reserved)
        self._reserved -= step
        self._credit += step
        os.ftruncate(self._reservation, self._reserved)
        self._report(f"{min(100, 100 * self._done // self._expected)}%")
