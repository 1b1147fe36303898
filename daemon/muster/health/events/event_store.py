"""Store a node's events on disk within a second, and keep the same ones in memory.

`open` reads the events of earlier runs. `record` adds one. `run` writes new events once a second,
outside the event loop, with one write and one sync. So a kill or a power failure costs at most the
events of the last second.

Events are a convenience, and no fault here stops a node. If the disk is full or fails, this is
reported once, and new events wait, up to `WAITING_MAX`. Beyond that the oldest are dropped and
counted, and an event reports this when there is free space again. A damaged file is reported and
set aside.

Memory holds all that the files hold, because a node whose disk hangs must still be able to show its
events. Readers keep their own position by the events' numbers. So a slow reader costs nothing, and
notices lost events by a gap in the numbers.
"""

from __future__ import annotations

import collections
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

import trio

from muster.base.files import write_atomically
from muster.health.events.records import (
    FILE_NAMES,
    EventFile,
    encode_as_record,
    encode_header,
    event_of,
    read_event_file,
)
from muster_protocol.effects import Notify
from muster_protocol.errors import StorageError
from muster_protocol.health.event_rules import of_change
from muster_protocol.health.events import Draft, Event
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from collections.abc import Callable

    from muster.base.files import Files
    from muster.base.world import World

FILE_BYTES_MAX: Final = 512 * 1024
"""Two files hold about 5,000 events: years of a quiet cluster, or an hour with a member that fails
and returns every second. This is small enough for a witness's disk, too."""

CACHED_BYTES_MAX: Final = 2 * FILE_BYTES_MAX
"""The limit in memory: the content of both files when they are full."""

WAITING_MAX: Final = 512
"""Events that wait for the disk: minutes of the worst case that was seen."""

WRITE_INTERVAL_S: Final = 1.0
"""Time between two writes. A kill may cost the events of this time, but each write syncs a disk
that others use too."""

DAMAGED_SUFFIX: Final = ".damaged"


class EventStore:
    """The events of one node."""

    def __init__(self, world: World, notify: Callable[[Notify], None]) -> None:
        self._clock = world.clock
        self._files = world.files
        self._offload = world.offload
        self._notify = notify
        self._cached: collections.deque[tuple[int, bytes]] = collections.deque()
        self._cached_bytes = 0
        self._waiting: collections.deque[tuple[int, bytes]] = collections.deque()
        self._has_waiting = trio.Event()
        self._number = 0
        self._has_new = trio.Event()
        self._writing = trio.Lock()
        self._disk = _Files(self._files)
        self._lost_reported = 0
        self._is_failing = False
        self.recorded: dict[str, int] = {"info": 0, "warning": 0, "error": 0}
        """The number of events by severity, since the start."""
        self.lost = 0
        """Events that were never written. The count never falls, because Prometheus would take that
        for a restart."""

    @property
    def waiting(self) -> int:
        """The number of events that are not on disk yet."""
        return len(self._waiting)

    @property
    def cached_bytes(self) -> int:
        """The size of the events in memory."""
        return self._cached_bytes

    @property
    def newest(self) -> int:
        """The number of the newest event; 0 before the first."""
        return self._number

    async def open(self) -> None:
        """Read the events of earlier runs. Call this before the first `record`."""
        try:
            contents = await self._offload.run(self._disk.read, kind="read")
        except StorageError as error:
            # The files may become readable later, so new events must not reuse their numbers. They
            # begin at the wall clock's milliseconds, far above any count of events.
            self._number = int(self._clock.wall() * 1000)
            self._failed(str(error))
            return
        for number, record in sorted(event for file in contents.values() for event in file.events):
            self._cache(number, record)
            self._number = number
        for name, file in contents.items():
            if file.damage:
                self._report_damage(name, file.damage)

    def record(self, draft: Draft) -> None:
        """Add an event. Never waits and never fails."""
        self._number += 1
        event = draft.numbered(self._number, self._clock.wall())
        record = encode_as_record(event)
        self._cache(event.number, record)
        self._waiting.append((event.number, record))
        self._has_waiting.set()
        self._drop_oldest()
        self.recorded[event.severity] += 1
        self._has_new.set()

    def events(self, *, after: int = 0) -> Iterator[Event]:
        """The present events with a number above `after`, newest first. Decoding all of them takes
        40 ms, so a reader should pause in between."""
        for number, record in reversed(tuple(self._cached)):
            if number <= after:
                return
            event = event_of(record)
            if event is not None:
                yield event

    async def wait_for_newer(self, after: int) -> Sequence[Event]:
        """Wait until there are events above `after`, and return them, oldest first."""
        while self._number <= after:
            if self._has_new.is_set():
                self._has_new = trio.Event()
            await self._has_new.wait()
        return list(self.events(after=after))[::-1]

    async def run(self) -> None:
        """Write new events to the disk until cancelled."""
        while True:
            await self._has_waiting.wait()
            await self._clock.sleep(WRITE_INTERVAL_S)
            await self.flush()

    async def flush(self) -> None:
        """Write the waiting events. If the disk refuses them, they go on waiting."""
        async with self._writing:
            if not self._waiting:
                return
            batch = list(self._waiting)
            is_written = False
            self._waiting.clear()
            data = b"".join(record for _, record in batch)
            try:
                await self._offload.run(lambda: self._disk.write(data), kind="events")
                is_written = True
            except StorageError as error:
                self._failed(str(error))
            finally:
                if not is_written:
                    self._waiting.extendleft(reversed(batch))
                    self._drop_oldest()
            if not self._waiting:
                self._has_waiting = trio.Event()
            if is_written:
                self._succeeded()

    def _drop_oldest(self) -> None:
        while len(self._waiting) > WAITING_MAX:
            self._waiting.popleft()
            self.lost += 1

    def _cache(self, number: int, record: bytes) -> None:
        self._cached.append((number, record))
        self._cached_bytes += len(record)
        while self._cached_bytes > CACHED_BYTES_MAX:
            self._cached_bytes -= len(self._cached.popleft()[1])

    def _failed(self, reason: str) -> None:
        if not self._is_failing:
            self._is_failing = True
            fields = {"why": reason, "waiting": len(self._waiting)}
            self._notify(Notify("events.failed", Severity.WARNING, fields))

    def _succeeded(self) -> None:
        lost = self.lost - self._lost_reported
        if self._is_failing:
            self._is_failing = False
            self._notify(Notify("events.recovered", fields={"lost": lost}))
        if lost and not self._waiting:  # otherwise this event would displace another
            self._lost_reported = self.lost
            self.record(of_change("events.lost", count=lost))

    def _report_damage(self, name: str, reason: str) -> None:
        aside = self._files.describe(name + DAMAGED_SUFFIX)
        self._notify(Notify("events.damaged", Severity.WARNING, {"why": reason, "aside": aside}))
        self.record(of_change("events.damaged", aside=aside, why=reason))


class _Files:
    """The two files. Every method blocks and may raise StorageError. It can then be called again,
    and first undoes any half-finished change."""

    def __init__(self, files: Files) -> None:
        self._files = files
        self._name = FILE_NAMES[0]
        """The file in use."""
        self._generation = 0
        self._size = 0
        """The size of its valid part."""
        self._is_tail_valid = True
        """The file ends with that part."""
        self._damaged: dict[str, EventFile] | None = None
        """The damaged files; None before the first `read`."""

    def read(self) -> dict[str, EventFile]:
        """The content of both files."""
        contents = {name: read_event_file(self._files.read(name) or b"") for name in FILE_NAMES}
        self._name = max(contents, key=lambda name: contents[name].generation)
        self._use(contents[self._name])
        self._damaged = {name: file for name, file in contents.items() if file.damage}
        return contents

    def _use(self, file: EventFile) -> None:
        self._generation = file.generation
        self._size = file.valid_bytes
        self._is_tail_valid = file.valid_bytes == file.size_bytes

    def write(self, data: bytes) -> None:
        """Append records durably."""
        if self._damaged is None:
            self.read()
        for name in list(self._damaged or ()):
            self._set_aside(name)
        if self._name not in self._files.names():
            self._size = 0  # there is no file yet, or somebody has deleted it
        if not self._size or self._size + len(data) > FILE_BYTES_MAX:
            other = FILE_NAMES[1 - FILE_NAMES.index(self._name)] if self._size else self._name
            self._begin(other, self._generation + 1, data)
            return
        if not self._is_tail_valid:
            self._files.truncate(self._name, self._size)
        self._is_tail_valid = False  # until all of `data` is written
        handle = self._files.append(self._name)
        try:
            handle.write(data)
            handle.sync()
        finally:
            handle.close()
        self._size += len(data)
        self._is_tail_valid = True

    def _begin(self, name: str, generation: int, records: bytes) -> None:
        """Replace a file, and use it if it is the newer one."""
        data = encode_header(generation) + records
        write_atomically(self._files, name, data)
        if generation >= self._generation:
            self._name = name
            self._use(EventFile(generation, (), len(data), len(data)))

    def _set_aside(self, name: str) -> None:
        """Copy a damaged file, and keep only its valid records under the old name."""
        assert self._damaged is not None, "it was read"
        file = self._damaged[name]
        if (data := self._files.read(name)) is not None:
            write_atomically(self._files, name + DAMAGED_SUFFIX, data)
        records = b"".join(record for _, record in file.events)
        self._begin(name, max(file.generation, 1), records)
        del self._damaged[name]
