"""The files of durable blobs in one directory. All methods block, and may raise OSError.

A file gets its name only after it is verified and synced, so a killed process leaves nothing
behind. Its modification time is that of its last verification. A damaged file is renamed and not
deleted, since it may be the last copy, and the fault may be in this host's memory.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from muster.base import large_files
from muster.base.atomic_files import sync_directory
from muster.blobs.space import Space, write_all
from muster.blobs.writeback import STEP_BYTES
from muster.client._blob_channel import PIECE_BYTES, BlobMissing
from muster_protocol.blobs.durable.copies import headroom
from muster_protocol.blobs.durable.records import BlobFile, file_named
from muster_protocol.blobs.layout import Buffer

DAMAGED: Final = "~damaged"


class BlobFiles:
    """The blob server writes and reads them. The daemon lists and deletes them."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def intact(self) -> dict[BlobFile, float]:
        """The copies, each with the wall time of its last verification."""
        found = {}
        for file in filter(None, map(file_named, self._names())):
            with contextlib.suppress(FileNotFoundError):  # it was removed just now
                status = self._path(file).stat()
                if status.st_size == file.size:
                    found[file] = status.st_mtime
                else:
                    self._put_aside(file)
        return found

    def damaged(self) -> list[BlobFile]:
        """The copies that were put aside."""
        names = (name.removesuffix(DAMAGED) for name in self._names() if name.endswith(DAMAGED))
        return list(filter(None, map(file_named, names)))

    def has(self, file: BlobFile) -> bool:
        return self._path(file).exists()

    def remove(self, file: BlobFile) -> None:
        for suffix in ("", DAMAGED):
            large_files.remove(self._path(file, suffix))

    @contextlib.contextmanager
    def reserve(self, file: BlobFile, space: Space) -> Iterator[int]:
        """Yield the descriptor of a file without a name, for `fill`. Errors: also NoSpace."""
        descriptor = os.open(self.directory, os.O_TMPFILE | os.O_WRONLY, 0o600)
        try:
            if file.size:
                space.reserve(descriptor, file.size, leave=headroom(file.owner, self._names()))
            yield descriptor
        finally:
            with contextlib.suppress(OSError):  # closing it frees the rest of a failed upload
                large_files.shrink(descriptor)
            os.close(descriptor)

    def fill(self, file: BlobFile, descriptor: int, pieces: Iterable[Buffer]) -> None:
        """Write a copy, and make it durable. Errors: also BlobMissing if the digest differs."""
        digest = hashlib.sha256()
        unflushed = 0
        for piece in pieces:
            digest.update(piece)
            write_all(descriptor, piece)
            unflushed += len(piece)
            if unflushed >= STEP_BYTES:
                os.fdatasync(descriptor)
                unflushed = 0
        if digest.hexdigest() != file.sha256:
            raise BlobMissing(f"{file} has arrived with another SHA-256")
        os.fsync(descriptor)
        directory = os.open(self.directory, os.O_RDONLY)
        try:
            with contextlib.suppress(FileExistsError):  # an equal upload was faster
                os.link(f"/proc/self/fd/{descriptor}", file.name, dst_dir_fd=directory)
        finally:
            os.close(directory)
        self.sync()
        large_files.remove(self._path(file, DAMAGED))

    def sync(self) -> None:
        """Make the names of the files durable, and that of their directory."""
        sync_directory(self.directory)
        sync_directory(self.directory.parent)

    def read(self, file: BlobFile, *, is_scrub: bool = False) -> Iterator[bytes]:
        """The content of a copy, which is put aside afterwards if it was damaged. A scrub reads the
        disk, and not the page cache."""
        digest = hashlib.sha256()
        with self._path(file).open("rb", buffering=0) as source:
            if is_scrub:
                os.posix_fadvise(source.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            try:
                while piece := source.read(PIECE_BYTES):
                    digest.update(piece)
                    yield piece
            except OSError as error:
                if error.errno != errno.EIO:  # a bad sector is damage like any other
                    raise
            if digest.hexdigest() != file.sha256:
                self._put_aside(file)
                raise BlobMissing(f"a copy of {file} is damaged")
            if is_scrub:
                os.utime(source.fileno())

    def _put_aside(self, file: BlobFile) -> None:
        with contextlib.suppress(FileNotFoundError):  # another reader was faster
            self._path(file).rename(self._path(file, DAMAGED))

    def _names(self) -> list[str]:
        try:
            return sorted(path.name for path in self.directory.iterdir())
        except FileNotFoundError:  # the blob server has never run
            return []

    def _path(self, file: BlobFile, suffix: str = "") -> Path:
        return self.directory / (file.name + suffix)
