"""The interface to the directory in which a node stores its state.

It is deliberately small: it holds exactly the operations that the simulator must be able to fail,
tear or leave without space. Calls block. Run those that sync through `Offload`.

Written bytes are durable after `sync` of their file. Created, renamed or removed names are
durable after `sync_directory`. `write_atomically` does both in the right order.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from collections.abc import Callable, Iterator
from hashlib import shake_128
from pathlib import Path
from typing import Final, NoReturn, Protocol

import msgspec

from muster.base.atomic_files import sync_directory
from muster.base.page_database import PageDatabase
from muster_protocol.errors import ConfigError, DiskFull, LocalError, StorageError

LOCK_NAME: Final = "lock"

TEMPORARY: Final = ".tmp"
"""The suffix of a file that is not complete yet. A start removes such files
(`state_replacement.finish_replacement`)."""

_PROBE_NAME: Final = "probe" + TEMPORARY
_PROBE_BYTES: Final = 8 * 1024 * 1024


class AppendFile(Protocol):
    """A file open for appending."""

    def write(self, data: bytes | bytearray) -> None:
        """Append all of `data`."""

    def sync(self) -> None:
        """Make the written data durable (fdatasync). This fails after `remove`, because no name
        leads to the file any more."""

    def close(self) -> None:
        """Close the file without a sync."""


class ReadFile(Protocol):
    """A file open for reading. It stays readable until it is closed, even if its name is
    removed."""

    def read_at(self, offset: int, size: int) -> bytes:
        """Read `size` bytes from `offset` on, or fewer at the end of the file."""

    def close(self) -> None:
        """Close."""


class Files(Protocol):
    """One flat directory. Names are plain file names.

    Errors: every call may raise StorageError, which names the file and the reason; calls that need
    space may raise DiskFull. A write without space may have written a part: `truncate` removes it.
    """

    def describe(self, name: str) -> str:
        """The full path of a file, for operators."""

    def names(self) -> list[str]:
        """The names of all files except the lock, sorted."""

    def read(self, name: str) -> bytes | None:
        """The whole content, or None if there is no such file."""

    def open(self, name: str) -> ReadFile | None:
        """Open for reading, or return None if there is no such file."""

    def append(self, name: str) -> AppendFile:
        """Open for appending. A missing file is created, durable only after `sync_directory`."""

    def truncate(self, name: str, size: int) -> None:
        """Cut to `size` bytes, durably."""

    def rename(self, old: str, new: str) -> None:
        """Atomically rename `old` to `new`. An existing file `new` is replaced. Durable after
        `sync_directory`."""

    def remove(self, name: str) -> None:
        """Remove a file. A missing one is no error."""

    def sync_directory(self) -> None:
        """Make created, renamed and removed names durable."""

    def free_bytes(self) -> int:
        """Free space on the file system for this process."""

    def reserve(self, name: str, size_bytes: int) -> None:
        """Make an empty file that occupies this much space until it is removed. A file that already
        has its space stays unchanged. After DiskFull there is no such file."""

    def database(self, name: str) -> PageDatabase:
        """The database in this file. This call does not block: the first use opens it."""


class SyncedAppend(msgspec.Struct, frozen=True):
    """The work to append `data` to a file, and to sync it. A call does it, and blocks. It is a
    value, so that `syncing` can have it done without the interpreter."""

    file: AppendFile
    data: bytes
    cut_back: Callable[[], None]
    """Removes what a write without space has left. If even that fails, the file's content is
    unknown, and nothing may be appended any more."""

    def __call__(self) -> None:
        """Errors: DiskFull: the file is as before. Any other StorageError is final."""
        self.write()
        self.file.sync()

    def write(self) -> None:
        """Only append, without the sync. Errors: as a call."""
        try:
            self.file.write(self.data)
        except StorageError as error:
            self.fail(error)

    def fail(self, error: StorageError) -> NoReturn:
        """End this work with an error."""
        if isinstance(error, DiskFull):
            self.cut_back()
        raise error


def write_atomically(files: Files, name: str, data: bytes) -> None:
    """Replace the content of `name`. A crash leaves the old or the new content, never a mix.

    Blocks for two syncs. Errors: StorageError: the file may have either content; DiskFull: it has
    the old one.
    """
    temporary = name + TEMPORARY
    with written_whole(files, temporary) as handle:
        handle.write(data)
    files.rename(temporary, name)
    files.sync_directory()


@contextlib.contextmanager
def written_whole(files: Files, name: str) -> Iterator[AppendFile]:
    """Write a new file, and sync its content at the end, but not its name. Blocks.

    Errors: StorageError; then the file is removed, to free its space.
    """
    files.remove(name)
    try:
        handle = files.append(name)
        try:
            yield handle
            handle.sync()
        finally:
            handle.close()
    except BaseException:
        with contextlib.suppress(StorageError):  # the first error says more
            files.remove(name)
        raise


NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)
"""The file system is full, or a quota is used up."""

UNKNOWN_OUTCOME_ACTIONS: Final = ("sync", "truncate")
"""After these fail, for whatever reason, the data may be on disk or not, and no later sync can show
which. Truncating also syncs."""


def storage_error(action: str, path: str, number: int) -> StorageError:
    """Convert the error of a failed system call."""
    kind = (
        DiskFull if number in NO_SPACE and action not in UNKNOWN_OUTCOME_ACTIONS else StorageError
    )
    return kind(f"cannot {action} {path}: {os.strerror(number)}")


@contextlib.contextmanager
def _as_storage_error(path: Path, action: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise storage_error(action, str(path), error.errno or errno.EIO) from error


class DiskAppendFile:
    """The real `AppendFile`. `syncing.c` does the same as `write` and `sync`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.path = bytes(path)
        with _as_storage_error(path, "open"):
            self.fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def write(self, data: bytes | bytearray) -> None:
        with _as_storage_error(self._path, "write"):
            view = memoryview(data)
            while view:
                view = view[os.write(self.fd, view) :]

    def sync(self) -> None:
        with _as_storage_error(self._path, "sync"):
            if self.fd < 0:  # os.fdatasync would raise ValueError
                raise OSError(errno.EBADF, os.strerror(errno.EBADF))
            os.fdatasync(self.fd)
            if not os.path.samestat(os.fstat(self.fd), self._path.stat()):
                raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))  # the file was replaced

    def close(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


class _DiskReadFile:
    def __init__(self, path: Path, fd: int) -> None:
        self._path = path
        self._fd = fd

    def read_at(self, offset: int, size: int) -> bytes:
        with _as_storage_error(self._path, "read"):
            return os.pread(self._fd, size, offset)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _blocked_by_file(directory: Path) -> str:
    """The message when a file blocks the directory's path. The disk is fine, and no restart
    helps."""
    file = next(path for path in (directory, *directory.parents) if os.path.lexists(path))
    where = "" if file == directory else f" cannot create {directory}:"
    return f"node.state_dir:{where} {file} is not a directory; move it away, or set another path"


class DiskFiles:
    """The real directory. This object holds a lock that keeps out a second daemon."""

    def __init__(self, directory: Path) -> None:
        """Lock `directory`, and create it (0700) if needed.

        Errors: StorageError if it cannot be used, ConfigError if a file is in its place, LocalError
        if another process holds the lock.
        """
        self.directory = directory
        with _as_storage_error(directory, "use"):
            try:
                directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            except (FileExistsError, NotADirectoryError) as error:
                raise ConfigError(_blocked_by_file(directory)) from error
            lock_path = directory / LOCK_NAME
            self._lock_fd = os.open(lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                fcntl.flock(self._lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:
                os.close(self._lock_fd)
                if error.errno in (errno.EAGAIN, errno.EACCES):
                    raise LocalError(
                        f"another musterd uses the state directory {directory}"
                    ) from error
                raise

    def close(self) -> None:
        """Release the lock."""
        os.close(self._lock_fd)

    def describe(self, name: str) -> str:
        return str(self.directory / name)

    def names(self) -> list[str]:
        with _as_storage_error(self.directory, "list"):
            names = [entry.name for entry in os.scandir(self.directory) if entry.is_file()]
        return sorted(name for name in names if name != LOCK_NAME)

    def read(self, name: str) -> bytes | None:
        path = self.directory / name
        with _as_storage_error(path, "read"):
            try:
                return path.read_bytes()
            except FileNotFoundError:
                return None

    def open(self, name: str) -> ReadFile | None:
        path = self.directory / name
        with _as_storage_error(path, "open"):
            try:
                return _DiskReadFile(path, os.open(path, os.O_RDONLY | os.O_CLOEXEC))
            except FileNotFoundError:
                return None

    def append(self, name: str) -> AppendFile:
        return DiskAppendFile(self.directory / name)

    def truncate(self, name: str, size: int) -> None:
        path = self.directory / name
        with _as_storage_error(path, "truncate"):
            fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
            try:
                os.ftruncate(fd, size)
                os.fsync(fd)
            finally:
                os.close(fd)

    def rename(self, old: str, new: str) -> None:
        with _as_storage_error(self.directory / new, "replace"):
            os.rename(self.directory / old, self.directory / new)  # noqa: PTH104 (one syscall)

    def remove(self, name: str) -> None:
        path = self.directory / name
        with _as_storage_error(path, "remove"):
            path.unlink(missing_ok=True)

    def sync_directory(self) -> None:
        with _as_storage_error(self.directory, "sync"):
            sync_directory(self.directory)

    def reserve(self, name: str, size_bytes: int) -> None:
        path = self.directory / name
        # On file systems without fallocate(2), glibc reads the existing data and rewrites it.
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
        try:
            with _as_storage_error(path, "reserve"):
                fd = os.open(path, flags, 0o600)
                try:
                    os.posix_fallocate(fd, 0, size_bytes)
                    # ZFS only promises space. What cannot be compressed takes it.
                    if os.fstat(fd).st_blocks * 512 < size_bytes:
                        with open(fd, "wb", closefd=False) as file:
                            file.write(shake_128(b"reserve").digest(size_bytes))
                        os.fsync(fd)
                finally:
                    os.close(fd)
        except DiskFull:
            self.remove(name)
            raise

    def database(self, name: str) -> PageDatabase:
        from muster.base.sqlite_pages import SqlitePages

        def create() -> None:
            self.append(name).close()
            self.sync_directory()

        def check_space() -> None:
            self.reserve(_PROBE_NAME, _PROBE_BYTES)
            self.remove(_PROBE_NAME)

        return SqlitePages(self.directory / name, create=create, check_space=check_space)

    def free_bytes(self) -> int:
        with _as_storage_error(self.directory, "inspect"):
            status = os.statvfs(self.directory)
            return status.f_bavail * status.f_frsize
