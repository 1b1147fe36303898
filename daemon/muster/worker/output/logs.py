"""The output of programs, stored on this host within a bound.

Each program has two files, NAME and the older NAME~, of `FILE_BYTES_MAX` each. The files of all
programs have `TOTAL_BYTES_MAX`. The worker does not learn that a program was removed, so it deletes
the oldest files first. An empty NAME~ stays, whose time tells readers what is missing. A line has
its time, the instance that wrote it, and a marker, `>` for the program's own lines and `!` for
notes of this worker:

    1734567890.123456 42 0 > GET /index.html 200
    1734567893.456789 42 0 ! ended with exit code 1

No two lines have the same time, so that a reader can go on after any of them.

**A slow disk must not cost the lease, and must not hold up a program.** So a thread writes the
lines of all programs together, `FLUSH_DELAY_S` after the first of them. If too much waits for the
disk, the oldest lines are dropped, and a note says how much is missing. `job_output` passes on
every byte, and `log_readers` reads the files.
"""

from __future__ import annotations

import contextlib
import os
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trio
from trio.abc import ReceiveStream

from muster.base.logs import Logger
from muster.base.world import Clock, Offload
from muster.worker.output.job_output import JobOutput
from muster_protocol.agents.traces import STORED_LABEL
from muster_protocol.programs.exchange import RunInstance

FILE_BYTES_MAX: Final = 10_000_000
FLUSH_DELAY_S: Final = 0.1
DISK_BYTES_PER_S: Final = 10_000_000
"""After a large write comes a longer delay: a program that writes without end must wear out neither
the disk nor this process."""

FLUSH_DELAY_S_MAX: Final = 1.0
"""A reader waits for two writes."""

BUFFER_BYTES_MAX: Final = 64_000_000
"""Output of all programs that may wait for the disk. They share it, and one program gets no more
than its file holds."""

LINE_BYTES: Final = 64
"""The bytes of a line besides its text: its time and its instance."""

LINE_BYTES_MAX: Final = 8_192
"""Longer lines are split."""

REPEATED_LINES: Final = 5
"""So many lines of the member that has failed its group come last. `muster run` shows the last
lines of a program that fails, and the other members write while they stop."""

TOTAL_BYTES_MAX: Final = 1_000_000_000
RETENTION_S: Final = 30 * 86_400.0
"""When a program has written nothing for this time, its output is deleted."""

CLOCK_GRACE_S: Final = 86_400.0
"""Output must have been old for so long by the worker's own clock, too: the wall clock may be ahead
for a moment."""

CLEANUP_INTERVAL_S: Final = 60.0
"""How often the worker deletes old output."""

GAP_DISTANCE_S: Final = 60.0
GAPS_MAX: Final = 100
"""Gaps in a program's output become one if they are closer, or if there are more."""

OUTPUT: Final = b">"
NOTE: Final = b"!"


class Logs:
    """The output of all programs on this host."""

    def __init__(self, directory: Path, *, clock: Clock, offload: Offload, logger: Logger) -> None:
        """Errors: OSError if the directory cannot be made."""
        directory.mkdir(exist_ok=True)
        self.directory = directory
        self.written = trio.Event()
        """Set after the next write, and then replaced."""
        self._clock = clock
        self._offload = offload
        self._logger = logger
        self.jobs: dict[tuple[str, int], JobOutput] = {}
        """The output of jobs for those who wait for them, by program and epoch."""
        self.noted: dict[str, str] = {}
        """The newest note about each class with keys."""
        self.gaps: dict[str, list[tuple[float, float]]] = {}
        """The first and the last time of lines that were dropped, by program. They are in memory,
        because the disk may be full."""
        self._waiting: dict[str, _Buffer] = {}
        self._has_lines = trio.Event()
        """Set until all lines are written."""
        self._is_losing = False
        self._flush_delay_s = FLUSH_DELAY_S
        self._old_since: dict[Path, float] = {}
        """The files that look old, and since when."""

    def add(self, name: str, chunk: _Chunk) -> None:
        """Add lines to a program's file."""
        waiting = self._waiting.setdefault(name, _Buffer())
        quota = BUFFER_BYTES_MAX // len(self._waiting)
        waiting.add(chunk, bytes_max=min(quota, FILE_BYTES_MAX))
        self._has_lines.set()

    async def flushed(self) -> None:
        """Wait until all lines that were added so far can be read: after the write that is under
        way, and the next one."""
        for _ in range(2):
            if self._has_lines.is_set():
                await self.written.wait()

    async def run(self) -> None:
        """Write lines, and delete old files, until cancelled."""
        cleanup_at = self._clock.now()
        while True:
            with self._clock.move_on_at(cleanup_at):
                await self._has_lines.wait()
            if self._clock.now() >= cleanup_at:  # before writing, because the disk may be full
                wall = self._clock.wall()
                now = self._clock.now()
                delete_old = partial(
                    _delete_old, self.directory, self._old_since, wall=wall, now=now
                )
                self._old_since = await self._offload.run(delete_old, kind="log")
                self.jobs = {key: job for key, job in self.jobs.items() if not job.is_expired}
                cleanup_at = self._clock.now() + CLEANUP_INTERVAL_S
            if self._has_lines.is_set():
                await self._write()

    async def _write(self) -> None:
        await self._clock.sleep(self._flush_delay_s)
        waiting = self._waiting
        self._waiting = {}
        size = sum(buffer.size for buffer in waiting.values())
        self._flush_delay_s = min(max(FLUSH_DELAY_S, size / DISK_BYTES_PER_S), FLUSH_DELAY_S_MAX)
        try:
            await self._offload.run(partial(_write, self.directory, waiting), kind="log")
            self._is_losing = False
        except OSError as error:
            if not self._is_losing:
                self._logger.error("output.lost", programs=sorted(waiting), why=str(error))
            self._is_losing = True
        for name, buffer in waiting.items():
            if gap := buffer.gap:
                self._add_gap(name, *gap)
        if not self._waiting:
            self._has_lines = trio.Event()
        self.written.set()
        self.written = trio.Event()

    def _add_gap(self, name: str, first: float, last: float) -> None:
        gaps = self.gaps.setdefault(name, [])
        if gaps and 0.0 <= first - gaps[-1][1] < GAP_DISTANCE_S:
            first, _ = gaps.pop()
        gaps.append((first, last))
        if len(gaps) > GAPS_MAX:
            gaps[:2] = [(gaps[0][0], gaps[1][1])]


class InstanceLog:
    """The output of one instance."""

    def __init__(
        self,
        logs: Logs,
        run: RunInstance,
        clock: Clock,
        group: InstanceLog | None = None,
        label: Callable[[], str] = str,
    ) -> None:
        """`group`: the log of all members, if this is that of one. `label` returns its name."""
        self.is_complete = trio.Event()
        """Set when `capture` has ended."""
        self.job: JobOutput | None = None
        """For the command that waits for this job."""
        if run.task.once and run.task.command:
            self.job = JobOutput(clock)
            logs.jobs[run.name, run.epoch] = self.job
        self._logs = logs
        self._run = run
        self._clock = clock
        self._group = group or self
        self._label = label
        self.recent: dict[bytes, deque[bytes]] = {} if group is None else group.recent
        """The last lines of each member, by its prefix. The one that wrote last comes last."""
        self._next = 0.0
        """The earliest time for the next line."""

    def of_member(self, label: Callable[[], str]) -> InstanceLog:
        """The same log for one member of a group. Each line begins with its present label."""
        return InstanceLog(self._logs, self._run, self._clock, self, label)

    @property
    def _prefix(self) -> bytes:
        return f"{label}: ".encode() if (label := self._label()) else b""

    def note(self, text: str) -> None:
        """Add a note of the worker. Of equal ones about the shards of a class, the first counts."""
        if self._run.task.keyed:
            before = self._logs.noted.get(self._run.name)
            self._logs.noted[self._run.name] = text
            if before == text:
                return
        self._add(text.encode(), NOTE)

    def write(self, lines: bytes) -> None:
        """Add lines of the program, without the last line feed."""
        self._add(lines, OUTPUT)
        if self._prefix:
            recent = self.recent.pop(self._prefix, None) or deque(maxlen=REPEATED_LINES)
            last = lines.rsplit(b"\n", REPEATED_LINES)[-REPEATED_LINES:]
            recent.extend(line[:LINE_BYTES_MAX] for line in last)
            self.recent[self._prefix] = recent

    def repeat(self, member: str) -> None:
        """Repeat the last lines of a member as notes, if other members have written since."""
        prefix = f"{member}: ".encode()
        if prefix in list(self.recent)[:-1]:
            self.note(f"the last lines of {member} were:")
            self._add(b"\n".join(prefix + line for line in self.recent[prefix]), NOTE)

    async def capture(self, output: ReceiveStream, errors: ReceiveStream | None = None) -> None:
        """Add the output of the instance, until none of its processes can write any more."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._capture, output, False)
            if errors is not None:
                nursery.start_soon(self._capture, errors, True)
        self.is_complete.set()

    async def _capture(self, output: ReceiveStream, is_error: bool) -> None:
        rest = b""
        try:
            async for chunk in output:
                lines, end, new = chunk.rpartition(b"\n")
                if end:
                    self.write(rest + lines)
                    rest = b""
                rest += new
                if len(rest) > LINE_BYTES_MAX:
                    self.write(rest)
                    rest = b""
                if self.job is not None:
                    await self.job.write(chunk, is_error=is_error)
        finally:
            if rest:
                self.write(rest)

    def end(self, how: str) -> None:
        """The instance has ended."""
        self.note(how)
        if self.job is not None:
            self.job.end()

    def _add(self, lines: bytes, marker: bytes) -> None:
        if prefix := self._prefix:
            size = max(1, LINE_BYTES_MAX - len(prefix))  # each piece names its member
            lines = b"\n".join(
                prefix + line[at : at + size]
                for line in lines.split(b"\n")
                for at in range(0, len(line) or 1, size)
            )
        self._logs.add(self._run.name, _Chunk(self._group, self._clock.wall(), marker, lines))

    def stamped(self, wall: float, marker: bytes, lines: bytes) -> bytes:
        """These lines as the file has them. Runs in the thread that writes."""
        origin = b"%d %s %s" % (self._run.epoch, self._run.slot.encode(), marker)
        parts = [part for line in lines.split(b"\n") for part in _split_long(line)]
        first = self._next if 0.0 < self._next - wall < 1.0 else wall  # the clock may go back
        self._next = first + len(parts) / 1e6
        return b"".join(
            b"%.6f %s %s\n" % (first + n / 1e6, origin, part) for n, part in enumerate(parts)
        )


class _Chunk(NamedTuple):
    """Lines that came at the same time."""

    log: InstanceLog
    wall: float
    marker: bytes
    lines: bytes

    @property
    def size(self) -> int:
        return len(self.lines) + LINE_BYTES * (1 + self.lines.count(b"\n"))


class _Buffer:
    """The lines of one program that wait for the disk."""

    def __init__(self) -> None:
        self.size = 0
        self._chunks: deque[tuple[int, _Chunk]] = deque()
        """With the size of each."""
        self._lost = 0
        self._first_wall = 0.0
        self.is_written = False

    @property
    def gap(self) -> tuple[float, float] | None:
        """After the write: the times between which lines are missing."""
        if self.is_written and not self._lost:
            return None
        return self._first_wall, self._chunks[0 if self.is_written else -1][1].wall

    def add(self, chunk: _Chunk, *, bytes_max: int) -> None:
        """Add lines. If that is too much, drop the oldest ones: the newest say why it ended."""
        size = chunk.size
        self._first_wall = self._first_wall or chunk.wall
        self._chunks.append((size, chunk))
        self.size += size
        while self.size > bytes_max and len(self._chunks) > 1:
            size, oldest = self._chunks.popleft()
            self.size -= size
            self._lost += len(oldest.lines) + 1

    def stamped(self) -> bytes:
        """All lines as the file has them."""
        chunks = [chunk for _, chunk in self._chunks]
        if self._lost:
            text = f"{self._lost} bytes are missing here: they came faster than the disk took them"
            chunks.insert(0, chunks[0]._replace(marker=NOTE, lines=text.encode()))
        return b"".join(log.stamped(wall, marker, lines) for log, wall, marker, lines in chunks)


def _split_long(line: bytes) -> list[bytes]:
    """The line in pieces that are not too long. Each has the line's label."""
    if len(line) <= LINE_BYTES_MAX:
        return [line]
    label = found[0] if (found := STORED_LABEL.match(line)) else b""
    starts = range(len(label), len(line), LINE_BYTES_MAX)
    return [label + line[at : at + LINE_BYTES_MAX] for at in starts]


def _write(directory: Path, waiting: Mapping[str, _Buffer]) -> None:
    """Runs in a thread. Errors: OSError; some lines are lost then."""
    for name, buffer in waiting.items():
        path = directory / name
        lines = buffer.stamped()
        if path.exists() and path.stat().st_size + len(lines) > FILE_BYTES_MAX:
            path.replace(older(path))
        with path.open("ab+") as file:
            # A power failure or a full disk may have torn the last line.
            is_torn = file.tell() and os.pread(file.fileno(), 1, file.tell() - 1) != b"\n"
            file.write(b"\n" + lines if is_torn else lines)
        buffer.is_written = True


def _delete_old(
    directory: Path, old_since: Mapping[Path, float], *, wall: float, now: float
) -> dict[Path, float]:
    """Delete old files. Returns those that look old, with the time since when they do. Runs in a
    thread."""
    total = 0
    old = {}
    surplus = []
    with contextlib.suppress(OSError):  # a disk with errors: the next write reports it
        files = [(path.stat(), path) for path in directory.iterdir()]
        for stat, path in sorted(files, key=lambda file: file[0].st_mtime, reverse=True):
            total += stat.st_size
            if stat.st_mtime < wall - RETENTION_S:
                old[path] = old_since.get(path, now)
            if now - old.get(path, now) >= CLOCK_GRACE_S:
                path.unlink()
            elif total > TOTAL_BYTES_MAX and stat.st_size:
                surplus.append((path, stat.st_mtime))
        for path, written in reversed(surplus):
            emptied = path.replace(older(path.with_name(path.name.removesuffix("~"))))
            os.truncate(emptied, 0)
            os.utime(emptied, (written, written))
    return old


def older(path: Path) -> Path:
    """The file with the lines before those in `path`. No program's name has this character."""
    return path.with_name(f"{path.name}~")
