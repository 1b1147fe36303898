"""Keeps the access log of the ingress on this host, within its limits of age and size.

HAProxy sends its lines through a ring buffer, so no request waits for this process. The worker
copies them into files without parsing them, and begins a new file each hour. If the disk is too
slow or too full, it drops lines, and later writes a line with their number:

    {"at":1734567890123456,"client":"192.0.2.7","host":"shop.example.org",...}
    {"at":1734567891000000,"dropped":4711,"until":1734567950000000}

The worker does this, and not the ingress, because old requests also have to go after the ingress
has left this host. `request_search` reads the files.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio

from muster.base.atomic_files import replacing
from muster.base.logs import Logger
from muster.base.world import Clock, Offload
from muster_protocol.programs.access_log import Limits

SUFFIX: Final = ".jsonl"
LIMITS_FILE: Final = "limits"
DELETED_FILE: Final = "deleted"
"""It has the modification time of the newest file that was deleted."""

HOUR_S: Final = 3_600
FILES_MIN: Final = 16
"""A file takes at most this part of the size limit, so that a deletion frees only a little."""

READ_BYTES: Final = 256 * 1024
READ_INTERVAL_S: Final = 0.05
"""The pause after a short read. Otherwise, each request would wake the worker."""

BUFFER_BYTES_MAX: Final = 16_000_000
"""The lines that may wait for the disk: about 70,000."""

FREE_BYTES_MIN: Final = 256 * 2**20
"""Visitors decide how fast the log grows, and must not fill the disk that the store needs."""

CLEANUP_INTERVAL_S: Final = 60.0

NUMBER: Final = re.compile(r"[0-9]{1,12}")
"""The name of a file. An administrator or a collector may leave others beside them."""

TIME: Final = re.compile(rb'{"at":(\d{1,18})')
RING_DROPS: Final = re.compile(rb"^(\d+) events? dropped\0?\n", re.MULTILINE)
"""HAProxy's own line after its ring buffer has been full. It comes only with the next request, and
release 3.0 ends it with a NUL."""


class Dropped(msgspec.Struct, frozen=True):
    """So many lines are missing between two times, which are in microseconds."""

    at: int
    dropped: int
    until: int


def time_at(lines: bytes, offset: int) -> int:
    """The time of the line that begins there, in microseconds; 0 if it is damaged."""
    found = TIME.match(lines, offset)
    return int(found[1]) if found else 0


def last_time(lines: bytes, end: int) -> int:
    """The same for the line that ends there."""
    return time_at(lines, lines.rfind(b"\n", 0, max(end - 1, 0)) + 1)


def files_in(directory: Path) -> dict[int, Path]:
    """The files of the log by their numbers, the oldest first. Blocks."""
    paths = (path for path in directory.glob(f"*{SUFFIX}") if NUMBER.fullmatch(path.stem))
    return dict(sorted((int(path.stem), path) for path in paths))


def _has_size(path: Path, size: int) -> bool:
    """False after somebody has truncated, moved or deleted the file. Errors: OSError."""
    try:
        return path.stat().st_size == size
    except FileNotFoundError:
        return size == 0


class AccessLog:
    """Takes the lines of the ingress, and passes them to a thread that writes."""

    def __init__(
        self, directory: Path, *, node: str, clock: Clock, offload: Offload, logger: Logger
    ) -> None:
        self.directory = directory
        self.node = node
        self.dropped: Dropped | None = None
        """The lines whose loss no file reports yet."""
        self._clock = clock
        self._offload = offload
        self._logger = logger
        self._files = _Files(directory)
        self._waiting = bytearray()
        self._newest_at = 0
        """The time of the last line that has come."""
        self._has_work = trio.Event()

    @contextlib.contextmanager
    def receiving(self, path: Path, uid: int, limits: Limits) -> Iterator[None]:
        """Take lines on a socket that only this user may open. Errors: OSError."""
        self._files.limits = limits
        with socket.socket(socket.AF_UNIX) as bound, contextlib.ExitStack() as cleanup:
            path.unlink(missing_ok=True)
            bound.bind(str(path))
            cleanup.callback(path.unlink, missing_ok=True)
            path.chmod(0o600)
            os.chown(path, uid, -1)
            bound.listen()
            scope = trio.CancelScope()
            cleanup.callback(scope.cancel)
            listener = trio.SocketListener(trio.socket.from_stdlib_socket(bound.dup()))
            self._nursery.start_soon(self._accept, listener, scope)
            yield

    async def _accept(self, listener: trio.SocketListener, scope: trio.CancelScope) -> None:
        """A connection is read to its end, also after the ingress has ended."""
        with scope:
            await trio.serve_listeners(self._receive, [listener], handler_nursery=self._nursery)

    async def _receive(self, stream: trio.SocketStream) -> None:
        rest = b""
        with contextlib.suppress(trio.BrokenResourceError):  # HAProxy was killed
            while chunk := await stream.receive_some(READ_BYTES):
                lines, end, rest = (rest + chunk).rpartition(b"\n")
                self._add(lines + end)
                rest = rest[-READ_BYTES:]
                if len(chunk) < READ_BYTES // 4:
                    await self._clock.sleep(READ_INTERVAL_S)

    def _add(self, lines: bytes) -> None:
        if b" dropped" in lines:
            for found in RING_DROPS.finditer(lines):
                self._drop(int(found[1]), last_time(lines, found.start()) or self._newest_at)
            lines = RING_DROPS.sub(b"", lines)
        self._newest_at = last_time(lines, len(lines)) or self._newest_at
        if len(self._waiting) + len(lines) > BUFFER_BYTES_MAX:
            self._drop(lines.count(b"\n"), time_at(lines, 0))
        else:
            self._waiting += lines
        self._has_work.set()

    def _drop(self, count: int, since: int) -> None:
        """`since`: 0 if it is unknown."""
        if count:
            now = round(self._clock.wall() * 1e6)
            before = self.dropped or Dropped(now, 0, now)
            at = min(before.at, since or now)
            self.dropped = Dropped(at, before.dropped + count, now)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Write lines, and delete old files, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await self._keep_writing()

    async def _keep_writing(self) -> None:
        cleanup_at = self._clock.now()
        while True:
            with self._clock.move_on_at(cleanup_at):
                await self._has_work.wait()
            self._has_work = trio.Event()
            if self._clock.now() >= cleanup_at:
                delete = partial(self._files.delete_old, self._clock.wall())
                await self._offload.run(delete, kind="log")
                cleanup_at = self._clock.now() + CLEANUP_INTERVAL_S
            if self._waiting or self.dropped:
                await self._write()

    async def _write(self) -> None:
        lines, self._waiting = bytes(self._waiting), bytearray()
        reported = self.dropped
        report = msgspec.json.encode(reported) + b"\n" if reported else b""
        # A search takes the first line of a file for its oldest one.
        data = report + lines if time_at(report, 0) <= time_at(lines, 0) else lines + report
        wall = self._clock.wall()
        try:
            await self._offload.run(partial(self._files.append, data, wall), kind="log")
        except OSError as error:
            if reported is None:
                self._logger.error("requests.lost", why=str(error))
            self._drop(lines.count(b"\n"), time_at(lines, 0))
            return
        if reported is not None and self.dropped is not None:  # more may have been dropped since
            count = self.dropped.dropped - reported.dropped
            self.dropped = Dropped(reported.until, count, self.dropped.until) if count else None


class _Files:
    """The files of the log. All methods block."""

    def __init__(self, directory: Path) -> None:
        self.limits: Limits | None = None
        """None until an ingress has run under this worker. Then the stored ones count."""
        self._directory = directory
        self._stored: Limits | None = None
        self._path: Path | None = None
        """A new worker begins a new file, because a power failure may have torn the last line."""
        self._number = 0
        """That of the newest file. No name is used twice, because readers keep places in files."""
        self._hour = 0
        self._size = 0

    def append(self, lines: bytes, wall: float) -> None:
        """Write all of these lines, or none. Errors: OSError."""
        limits = self.limits
        assert limits is not None
        self._directory.mkdir(mode=0o700, exist_ok=True)
        if shutil.disk_usage(self._directory).free < FREE_BYTES_MIN:
            raise OSError(f"less than {FREE_BYTES_MIN // 2**20} MiB are free")
        is_changed = self._path is not None and not _has_size(self._path, self._size)
        if is_changed or limits != self._stored:
            with replacing(self._directory / LIMITS_FILE, sync=False) as file:
                file.write(msgspec.json.encode(limits))
            self._stored = limits
        hour = int(wall // HOUR_S)
        is_full = self._size > limits.bytes_max // FILES_MIN
        if self._path is None or is_changed or is_full or hour != self._hour:
            self._number = max(int(wall), max([self._number, *files_in(self._directory)]) + 1)
            self._path = self._directory / f"{self._number}{SUFFIX}"
            self._hour = hour
            self._size = 0
        try:
            with self._path.open("ab") as file:
                file.write(lines)
        except OSError:
            with contextlib.suppress(OSError):  # a reader then reports a damaged line
                os.truncate(self._path, self._size)
            raise
        self._size += len(lines)
        if self._size > limits.bytes_max // FILES_MIN:
            self.delete_old(wall)

    def delete_old(self, wall: float) -> None:
        """Leave space for one more file."""
        limits = self.limits or self._stored_limits()
        free_bytes = limits.bytes_max - limits.bytes_max // FILES_MIN
        with contextlib.suppress(OSError):  # a disk with errors: the next write reports it
            deleted = []
            for path in reversed(files_in(self._directory).values()):
                stat = path.stat()
                free_bytes -= stat.st_size
                if free_bytes < 0 or stat.st_mtime < wall - limits.keep_s:
                    path.unlink()
                    deleted.append(stat.st_mtime)
                    self._path = None if path == self._path else self._path
            if deleted:
                (self._directory / DELETED_FILE).touch()
                os.utime(self._directory / DELETED_FILE, (max(deleted), max(deleted)))

    def _stored_limits(self) -> Limits:
        try:
            return msgspec.json.decode((self._directory / LIMITS_FILE).read_bytes(), type=Limits)
        except (OSError, msgspec.DecodeError):
            return Limits()
