"""Snapshots of a volume while its program runs: what differs from the replica on another host.

First, the changes go out while the program runs. Then it is frozen, and what changed since waits in
memory, so that the network is no part of the pause. To the program, it looks like a `kill -9` then.

`Snapshots` knows what the receiver has after each record. So a snapshot may be aborted at any
point: it has no end then, and the next one goes on from there.

A file is read again only if its stamp has changed. A stamp is trusted on two conditions:

- It is older than a file that was touched on the same file system before the scan. So each later
  write has another stamp, however coarse the clock is.
- The program has been frozen since. Linux stamps a file when a write begins, and not when it ends.

A store into a mapping may leave no stamp at all. `send` has the checks that find what this misses.
"""

from __future__ import annotations

import collections
import contextlib
import os
import stat
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

import psutil

from muster.base.process_tree import Source
from muster.volumes import channel
from muster.volumes.channel import BLOCK, Data, File, Link, Record
from muster.volumes.files import (
    HASH_BYTES,
    PAGE,
    TOP,
    UNWRITABLE,
    VANISHED,
    Volume,
    hashes_of,
    pages,
    space_of,
    top_of,
)
from muster.volumes.freeze import PAUSE_MAX_S, frozen, mapped, outside_writer
from muster.volumes.index import PARTIAL, ZEROS, IndexEntry, carry_over, index_of
from muster_protocol.errors import UsageError

FILES_MAX: Final = 50_000
"""The pause includes a stat of each: 0.3 s for so many. A program that has ended has no limit."""

FILES_WARNING_FRACTION: Final = 0.8
"""At this fraction of that limit, users get a warning."""

CONVERT: Final = "convert the volume: muster run --replace … --data-engine btrfs --data-size SIZE"

BUFFERED_BYTES_MAX: Final = 256 * 1024 * 1024
"""So many changes may wait in memory. A program that writes 100 MB/s left 54 MB."""

RESCAN_AFTER_S: Final = 2.0
"""After a longer scan, too much has changed for a short pause: another scan comes first."""

SCANS_MAX: Final = 3
WRITERS_CHECK_INTERVAL_S: Final = 3600.0
"""How often to check for outside writers: it takes 10 µs for each open file of the host."""

LEFT_OUT: Final = b"/postmaster.pid"
"""PostgreSQL does not start if a process of the new host has that number."""

_KINDS: Final = {stat.S_IFREG: File, stat.S_IFDIR: channel.Directory, stat.S_IFLNK: channel.Symlink}
Listing = dict[bytes, tuple[os.stat_result, bytes]]
"""The status of each path, and the first name of its file."""


class OverLimit(UsageError):
    """The volume has too many files or changes for a snapshot while its program runs."""


class Snapshots:
    """Errors of all methods: UsageError if there can be no snapshot, OSError, and those of
    `put`."""

    def __init__(
        self, volume: Volume, put: Callable[[Record], None], on_progress: Callable[[], None]
    ) -> None:
        """`put` sends a record. `on_progress` is called repeatedly during a scan."""
        self._volume = volume
        self._put = put
        self._on_progress = on_progress
        self._index: dict[bytes, IndexEntry] = {}
        self._suspects: frozenset[bytes] = frozenset()
        self._writers_check_at = 0.0
        self._waited_s = 0.0
        self._folders: Sequence[Path] = ()
        self.size_bytes = 0
        """The size of the volume."""
        self.left_bytes = 0
        """How much of it the present scan has still to compare."""
        self._largest = 0, TOP
        """The largest file that the last scan or this pause has read, with its size first."""
        self._has_new_names = False
        """A folder has changed. A file that is renamed during a scan may hide from it."""
        self.files = 0
        self.mapped = set[int]()
        """The inodes of all files that were ever seen mapped."""
        self.missed: list[bytes] = []
        """The suspect files that had changed under their stamp. The caller empties this."""

    def reset_index(self, records: Iterable[Record]) -> None:
        """The receiver has these. The next scan reads all files."""
        self._index = index_of(records)

    def compare(self, records: Iterable[Record], suspects: frozenset[bytes]) -> list[bytes]:
        """The receiver has these, but has read only some files. The next scan reads the `suspects`
        here. Returns the paths that the receiver does not have as they were sent."""
        before = self._index
        self._index = index_of(records)
        self._suspects = suspects
        return carry_over(before, self._index)

    def links(self) -> Iterator[bytes]:
        """The symbolic links that the receiver has, with their paths on this host."""
        paths = (path for path, each in self._index.items() if type(each.record) is channel.Symlink)
        return map(self._volume.host_path, paths)

    def take(self, source: Source | None, folders: Sequence[Path]) -> tuple[float, float]:
        """Send a snapshot of a program that runs, or with None of one that has ended. `folders`:
        `VolumeMetadata.paths`.

        Returns its wall-clock time, and how long the program was frozen: 0 if nothing had changed.
        """
        set_priority(is_awaited=source is None)
        self._folders = folders
        self._waited_s = 0.0
        if source is None:
            self._send(None)
            return time.time(), 0.0
        if time.monotonic() >= self._writers_check_at:
            if name := outside_writer(source, self._inodes):
                raise UsageError(f"{name} writes its files, but is no process of the program")
            self._writers_check_at = time.monotonic() + WRITERS_CHECK_INTERVAL_S
        for _ in range(SCANS_MAX):
            wall = time.time()
            began = time.monotonic()
            if not self._send(source) and not self._has_new_names:
                return wall, self._waited_s
            if time.monotonic() - began < RESCAN_AFTER_S:
                break
        buffered: list[Record] = []
        set_priority(is_awaited=True)
        try:
            with frozen(source, folders[0] / "freeze") as began:
                wall = time.time()
                self._collect(self._scan(source, is_quiescent=True), buffered, began)
                pause_s = time.monotonic() - began
        finally:
            set_priority(is_awaited=False)
            for record in buffered:
                self._put(record)
        return wall, pause_s + self._waited_s

    def precopy(self, source: Source) -> None:
        """Send what differs in a running program's files, after `take` has raised OverLimit. The
        result is not consistent, so the caller must not end the snapshot."""
        self._send(source, is_limited=False)

    def _inodes(self) -> set[tuple[int, int]]:
        return {(each.st_dev, each.st_ino) for _, each, _ in self._volume.walk()}

    def _send(self, source: Source | None, *, is_limited: bool = True) -> bool:
        """Send all that differs now, and return whether anything did. `source`: what may run."""
        has_changed = False
        self._has_new_names = False
        self._largest = 0, TOP
        for record in self._scan(source, is_quiescent=source is None, is_limited=is_limited):
            self._on_progress()
            if record is not None:
                self._put(record)
                has_changed = True
        return has_changed

    def _collect(self, scan: Iterator[Record | None], buffered: list[Record], began: float) -> None:
        """Collect the changes of a pause, within its limits."""
        buffered_bytes = 0
        for record in scan:
            if record is not None:
                buffered.append(record)
                buffered_bytes += len(record.data) if isinstance(record, Data) else 0
            if time.monotonic() - began > PAUSE_MAX_S:
                reason = f"a snapshot would pause the program for more than {PAUSE_MAX_S:.0f} s"
            elif buffered_bytes > BUFFERED_BYTES_MAX:
                reason = "it writes more than a snapshot can hold in memory"
            else:
                continue
            size, path = self._largest
            if size < BUFFERED_BYTES_MAX // 8:
                raise OverLimit(f"{reason}, with {self.files:,} files: remove files, or {CONVERT}")
            cause = f"{self._volume.display_path(path)} ({size // 10**6:,} MB) changes all the time"
            raise OverLimit(f"{reason}, because {cause}: split that file, or {CONVERT}")

    def _scan(
        self, source: Source | None, *, is_quiescent: bool, is_limited: bool = True
    ) -> Iterator[Record | None]:
        """All that differs now; None where nothing does, so that the caller can check its deadline.
        `is_quiescent`: no write is under way. `is_limited`: `FILES_MAX` applies.

        The caller has to send what it gets, even if it then stops.
        """
        clocks = dict(zip(self._volume.tops, map(_clock, self._folders), strict=False))
        mapped_now = mapped(source) if source else set()
        is_running = not is_quiescent
        if source and not is_quiescent:
            self.mapped |= mapped_now | mapped(source, only_writable=False)
        listing = yield from self._list()
        self.files = len(listing)
        sizes = {path: space_of(each) for path, (each, first) in listing.items() if path == first}
        self.size_bytes = sum(sizes.values())
        self.left_bytes = self.size_bytes
        if source and is_limited and self.files > FILES_MAX:
            limit = f"at most {FILES_MAX:,} can be replicated while it runs"
            has = f"it has {self.files:,} files{self.busiest_folder(listing)}"
            raise OverLimit(f"{has}; {limit}: remove files, or {CONVERT}")
        yield from self._gone(listing)
        for path, (status, target) in listing.items():
            stamp = (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
            entry = self._index.get(path)
            is_unchanged = (
                entry is not None and entry.stamp == stamp and status.st_ino not in mapped_now
            )
            if not is_unchanged or path in self._suspects:
                # A file that is mapped now is read once more when nobody maps it any longer.
                is_old = status.st_ctime_ns < clocks.get(top_of(path), 0)
                is_trusted = is_old and status.st_ino not in mapped_now
                if source and is_trusted and not is_quiescent and stat.S_ISREG(status.st_mode):
                    is_quiescent = self._wait_for_writes(source)
                self._has_new_names |= stat.S_ISDIR(status.st_mode)
                self._largest = max(self._largest, (space_of(status), path))
                try:
                    yield from self._read(
                        path, status, target, stamp if is_trusted else (), is_unchanged
                    )
                except OSError as error:
                    if not is_running or error.errno not in VANISHED:
                        raise
                    # It was deleted and made again, as SQLite's journal is. The pause will read it.
                    self._has_new_names = True
            self.left_bytes -= sizes.get(path, 0)
        self._suspects = frozenset()

    def _list(self) -> Generator[None, None, Listing]:
        """List all that is replicated. Yields after each path, as `_scan` does."""
        listing: Listing = {}
        for path, status, target in self._volume.walk():
            yield None
            is_left_out = (b"/" + path).endswith(LEFT_OUT) and stat.S_ISREG(status.st_mode)
            if _type(status) in _KINDS and not is_left_out:
                listing[path] = status, target
        return listing

    def busiest_folder(self, paths: Iterable[bytes] | None = None) -> str:
        """Say which folder at the top has most of the files, if one has."""
        folders = collections.Counter(
            b"/".join(path.split(b"/")[: 3 if path.startswith(b"/") else 1])
            for path in paths or self._index
        )
        folder, count = folders.most_common(1)[0]
        return f", {count:,} of them in {self._volume.display_path(folder)}" if count > 1 else ""

    def _wait_for_writes(self, source: Source) -> bool:
        """Once the program has been frozen, each write that began before is complete."""
        with frozen(source, self._folders[0] / "freeze") as began:
            pass
        self._waited_s += time.monotonic() - began
        return True

    def _read(
        self,
        path: bytes,
        status: os.stat_result,
        target: bytes,
        stamp: tuple[int, ...],
        is_unchanged: bool,
    ) -> Iterator[Record | None]:
        """Find the differences at one path. `is_unchanged`: by its stamp, there should be none."""
        has_data = False
        try:
            for record in self._changes(path, status, target, stamp):
                has_data |= isinstance(record, Data)
                yield record
        except OSError:
            now = self._status(path)
            if now is not None and _type(now) == _type(status):
                raise  # else, the next scan finds what is there then
        if is_unchanged and has_data:
            now = self._status(path)
            if now is not None and now.st_ctime_ns == status.st_ctime_ns:
                self.missed.append(path)

    def _status(self, path: bytes) -> os.stat_result | None:
        try:
            return os.lstat(self._volume.host_path(path))
        except OSError as error:
            if error.errno in VANISHED:
                return None
            raise

    def _gone(self, listing: Listing) -> Iterator[Record]:
        """Find paths that have gone, or have another type, or were another name of such a file.
        Folders come before their contents, and files before their other names."""
        gone = set[bytes]()
        for path, entry in list(self._index.items()):
            if path in listing and self._stays(entry.record, *listing[path], gone):
                continue
            gone.add(path)
            del self._index[path]
            if path.rpartition(b"/")[0] not in gone:
                yield channel.Gone(path)

    def _stays(
        self, record: Record, status: os.stat_result, target: bytes, gone: set[bytes]
    ) -> bool:
        """Whether the receiver keeps the inode that it has at this path. `target`: its first name
        here."""
        path = record.path
        if path.rpartition(b"/")[0] in gone:
            return False
        if isinstance(record, Link):  # renaming a folder changes no stamp of the files in it
            return record.target == target and target not in gone
        kind: type = _KINDS[_type(status)]
        if target != path or not isinstance(record, kind):
            return False
        if isinstance(record, channel.Symlink) and status.st_nlink > 1:
            # The receiver makes a changed symbolic link anew, so its further names must follow.
            with contextlib.suppress(OSError):
                return record == self._volume.record_of(path, status)
            return False
        return True

    def _changes(
        self, path: bytes, status: os.stat_result, target: bytes, stamp: tuple[int, ...]
    ) -> Iterator[Record | None]:
        """Find the differences at one path. Errors: OSError."""
        entry = self._index.get(path) or IndexEntry()
        entry.stamp = ()
        if path != TOP and (path.rpartition(b"/")[0] or TOP) not in self._index:
            return  # the folder had vanished when its turn came
        if target != path:
            record: Record = Link(path, target)
            if target not in self._index:
                return  # the file has just vanished
        else:
            record = self._volume.record_of(path, status)
        if isinstance(record, File):
            size = yield from self._contents(path, entry)
            record = File(path, size, record.meta)
        has_changed = record != entry.record
        entry.record = record
        entry.stamp = stamp
        self._index[path] = entry
        if has_changed:
            yield record

    def _contents(self, path: bytes, entry: IndexEntry) -> Generator[Record | None, None, int]:
        """Find the blocks of a file that differ. Returns its size. Errors: OSError."""
        unread = set(entry.hashes)
        size = 0
        for size, page in pages(self._volume.host_path(path)):
            if page:
                unread.discard(size)
                yield from self._blocks(path, entry, size, page)
        for offset in sorted(each for each in unread if each < size):  # these are holes now
            yield from self._blocks(path, entry, offset, memoryview(bytes(PAGE))[: size - offset])
        for offset in unread:
            del entry.hashes[offset]
        if last := entry.hashes.get(size // PAGE * PAGE):
            blocks = (size % PAGE + BLOCK - 1) // BLOCK
            del last[blocks * HASH_BYTES :]
        return size

    def _blocks(
        self, path: bytes, entry: IndexEntry, offset: int, page: memoryview
    ) -> Iterator[Record | None]:
        """Find the blocks of one page that differ."""
        new = hashes_of(page)
        old = entry.hashes.setdefault(offset, bytearray())
        # The end of a file that has grown is filled up with zeros.
        old += ZEROS * ((len(new) - len(old)) // HASH_BYTES)
        positions = range(0, len(new), HASH_BYTES) if new != old else ()
        for position in positions:
            digest = new[position : position + HASH_BYTES]
            start = position // HASH_BYTES * BLOCK
            if old[position : position + HASH_BYTES] != digest:
                old[position : position + HASH_BYTES] = digest
                entry.record = File(path, -1, PARTIAL.meta)
                self._index[path] = entry
                yield Data(path, offset + start, bytes(page[start : start + BLOCK]))
        yield None


def trusted_stamps(
    volume: Volume, folders: Sequence[Path], source: Source | None
) -> Callable[[bytes, os.stat_result], bool]:
    """A test of whether a file that is read from now on gets another stamp when it changes.
    `folders`: as in `Snapshots.take`. `source`: what may run. Errors: UsageError, OSError."""
    clocks = dict(zip(volume.tops, map(_clock, folders), strict=True))
    inodes = set[int]()
    if source:
        with frozen(source, folders[0] / "freeze"):
            inodes = mapped(source, only_writable=False)
    return lambda path, status: (
        status.st_ctime_ns < clocks[top_of(path)] and status.st_ino not in inodes
    )


def _clock(folder: Path) -> int:
    """The present time of a file system, in its own steps. On a full or read-only disk, it is 0: no
    stamp is older."""
    try:
        (folder / "clock").touch()
    except OSError as error:
        if error.errno not in UNWRITABLE:
            raise
        return 0
    return (folder / "clock").stat().st_ctime_ns


def _type(status: os.stat_result) -> int:
    return stat.S_IFMT(status.st_mode)


def set_priority(*, is_awaited: bool) -> None:
    """Give this process a low CPU and I/O priority, or a high one if the program waits for it."""
    process = psutil.Process()
    process.ionice(psutil.IOPRIO_CLASS_BE, 0 if is_awaited else 7)
    with contextlib.suppress(psutil.AccessDenied):  # without root, it stays as it is
        process.nice(-10 if is_awaited else 10)
