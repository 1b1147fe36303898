"""Reads a local file or directory as a tar archive, without ever storing that.

The archive depends only on names, contents and the executable bit, so a fresh download of the same
files has the same digest. Links are followed: a snapshot of Hugging Face consists of links into a
cache that the hosts do not have. If the target is in the archive too, the copy names it, and a host
makes a link again (`worker.artifacts.members`).
"""

from __future__ import annotations

import os
import stat
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from muster.agents.commands.ignore_files import IgnoreFiles
from muster.agents.commands.project_tree import IGNORE_FILE
from muster_protocol.blobs.durable.records import BLOB_BYTES_MAX
from muster_protocol.errors import UsageError
from muster_protocol.units import format_size

CHUNK_BYTES: Final = 2**20

END: Final = bytes(2 * tarfile.BLOCKSIZE)


class _Entry(msgspec.Struct, frozen=True):
    """A file or a directory. `path` has no links."""

    path: str
    header: bytes
    size: int
    modified_ns: int

    @property
    def padding(self) -> int:
        return -self.size % tarfile.BLOCKSIZE


class ArtifactArchive:
    """`file`: as in `Artifact`. `size`: of the archive. `paths`: the real paths of all that it
    holds. Errors: UsageError."""

    def __init__(self, path: str) -> None:
        top = Path(path)
        self._ignored = IgnoreFiles(IGNORE_FILE, top)
        self._top = Path(os.path.realpath(top))
        self._given = top
        try:
            self.file = "" if top.is_dir() else top.name
            self._entries = list(self._walk(top, self.file or ".", ()))
        except OSError as error:
            raise UsageError(f"{error.filename}: {error.strerror}") from error
        if len(self._entries) == 1 and not self.file:
            raise UsageError(f"{path} has no files")
        self.size = len(END) + sum(len(e.header) + e.size + e.padding for e in self._entries)
        if self.size > BLOB_BYTES_MAX:
            raise UsageError(
                f"{path} is {format_size(self.size - BLOB_BYTES_MAX)} over the limit of "
                f"{format_size(BLOB_BYTES_MAX)}, which includes a header for each file: "
                "split it into several artifacts"
            )
        self.paths = {each.path for each in self._entries}

    def _walk(self, path: Path, name: str, above: tuple[str, ...]) -> Iterator[_Entry]:
        if path.is_symlink() and not path.exists():
            raise UsageError(f"{path} is a link to {path.readlink()}, which does not exist")
        status = path.stat()
        real = os.path.realpath(path)
        if real in above:
            raise UsageError(f"{path} is a link to a directory that contains it")
        info = tarfile.TarInfo(name)
        info.mode = 0o755 if status.st_mode & stat.S_IXUSR else 0o644
        if stat.S_ISDIR(status.st_mode):
            info.type = tarfile.DIRTYPE
        elif stat.S_ISREG(status.st_mode):
            info.size = status.st_size
        else:
            raise UsageError(f"{path} is neither a regular file nor a directory")
        if above and path.is_symlink():
            info.linkname = self._name_in_archive(Path(real))
        yield _Entry(real, info.tobuf(tarfile.GNU_FORMAT), info.size, status.st_mtime_ns)
        for child in sorted(path.iterdir()) if info.isdir() else ():
            if not self._ignored.is_ignored(child, is_directory=child.is_dir()):
                yield from self._walk(child, f"{name}/{child.name}", (*above, real))

    def _name_in_archive(self, real: Path) -> str:
        """The name of a link's target; "" if that is outside, or ignored."""
        if not real.is_relative_to(self._top):
            return ""
        name = real.relative_to(self._top)
        paths = (self._given / each for each in (name, *name.parents[:-1]))
        is_ignored = any(
            self._ignored.is_ignored(each, is_directory=each.is_dir()) for each in paths
        )
        return "" if is_ignored else str(name)

    def chunks(self) -> Iterator[bytes]:
        """The bytes of the archive. Errors: UsageError, also if a file has changed meanwhile."""
        for entry in self._entries:
            yield entry.header
            if entry.size:
                yield from _content(entry)
            if entry.padding:
                yield bytes(entry.padding)
        yield END


def _content(entry: _Entry) -> Iterator[bytes]:
    left = entry.size
    try:
        with open(entry.path, "rb") as file:
            while chunk := file.read(min(left, CHUNK_BYTES)):
                left -= len(chunk)
                yield chunk
            status = os.fstat(file.fileno())
    except OSError as error:
        raise UsageError(f"{entry.path}: {error.strerror}") from error
    if left or (status.st_size, status.st_mtime_ns) != (entry.size, entry.modified_ns):
        raise UsageError(f"{entry.path} has changed while it was read: repeat the command")
