"""Writes the files of a blob (`host.blob_files`). All functions block.

This runs as root, and whoever may deploy has made the archive. So it creates only regular files and
directories, below a directory that nobody else can enter yet.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import struct
import tarfile
import tempfile
import zipfile
from collections.abc import Callable
from pathlib import Path
from typing import IO, Final

from muster.base import libc
from muster.blobs.space import Space, write_all
from muster.blobs.writeback import STEP_BYTES
from muster.worker.artifacts.orders import Order
from muster.worker.host.blob_files import FILES
from muster_protocol.programs.artifacts import CODE_BYTES_MAX

CHUNK_BYTES: Final = 2**20


BLOCK_BYTES: Final = 4096
"""The space that a file or a directory takes beside its content."""


def unpack(order: Order, blob: IO[bytes], *, report: Callable[[str], object]) -> None:
    """Fill the stage, in place of an earlier attempt. Errors: NoSpace, OSError, TarError,
    BadZipFile, and those of `blob`."""
    stage = Path(order.stage)
    if stage.exists():
        shutil.rmtree(stage)
    os.umask(0o022)
    for directory in (stage.parent.parent, stage.parent):
        directory.mkdir(mode=0o711, parents=True, exist_ok=True)
    stage.mkdir(mode=0o700)
    (stage / FILES).mkdir()
    with tempfile.TemporaryFile(dir=stage) as reservation:
        writer = _Writer(Space(stage.parent, order.node), reservation.fileno(), report)
        writer.expect(order.size)
        if order.is_code:
            _unzip(blob, writer, stage)
        else:
            _untar(blob, writer, stage)
        libc.syncfs(reservation.fileno())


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


def _untar(blob: IO[bytes], writer: _Writer, stage: Path) -> None:
    with tarfile.open(fileobj=blob, mode="r|", bufsize=CHUNK_BYTES // 8) as archive:
        for member in archive:
            if member.issparse() or not (member.isfile() or member.isdir()):
                raise tarfile.TarError(f"{member.name!r} is neither a regular file nor a directory")
            mode = 0o555 if member.mode & 0o100 else 0o444
            writer.add(_place(stage, member.name), archive.extractfile(member), mode)


def _unzip(blob: IO[bytes], writer: _Writer, stage: Path) -> None:
    packed = stage / "packed"
    writer.add(packed, blob, 0o600)
    with zipfile.ZipFile(packed) as archive:
        size = sum(member.file_size for member in archive.infolist())
        if size > CODE_BYTES_MAX:
            raise zipfile.BadZipFile(f"its files have more than {CODE_BYTES_MAX} bytes")
        writer.expect(size)
        for member in archive.infolist():
            mode = 0o755 if member.external_attr >> 16 & 0o100 else 0o644
            with archive.open(member) as file:
                writer.add(_place(stage, member.filename), None if member.is_dir() else file, mode)
    packed.unlink()


def _place(stage: Path, name: str) -> Path:
    if name.startswith("/") or ".." in name.split("/"):
        raise tarfile.TarError(f"{name!r} leaves its directory")
    return stage / FILES / name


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
        self._reserve(self._expected)

    def _reserve(self, size: int) -> None:
        with (self._space.directory / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # other fetches see the same free space
            self._space.reserve(self._reservation, size)
        self._reserved = size

    def add(self, path: Path, content: IO[bytes] | None, mode: int) -> None:
        """Create a file, or a directory if there is no content."""
        self._has_new_files = True
        self._use(BLOCK_BYTES)
        (path if content is None else path.parent).mkdir(parents=True, exist_ok=True)
        if content is None:
            return
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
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
