"""The flight recorder: a ring on disk with the latest events and decisions of each state machine.

Two files alternate. When the current one is full, the other is emptied and used. So the record
covers between one and two times `FILE_BYTES_MAX`. Nothing is synced, because the record is
evidence, not state.

The generation in a file's header grows with every rotation. By it, a new run finds the older file.
So a daemon that restarts after a crash does not first erase what led to the crash. Each file begins
with the memory of every state machine, so it can be replayed alone.

Records are lost if the disk hangs or a record is too large. When the buffer has capacity again, the
state machine's memory replaces them. If the disk fails, the recorder reports it once and continues
in the other file, because nothing behind a torn write can be read. `flight_records` defines the
format.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from muster.base.flight.flight_records import (
    FILE_NAMES,
    Decided,
    encode_begun,
    encode_event,
    encode_header,
    encode_lost,
    file_generation,
)
from muster.base.polling import next_poll
from muster_protocol.effects import Notify
from muster_protocol.errors import StorageError
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.base.flight.inits import MachineSaver
    from muster.base.world import World

FILE_BYTES_MAX: Final = 4 * 1024 * 1024
"""About 40,000 gossip events: most of an hour of a three-node cluster. A file of this size is full;
it may exceed it by the buffer."""

BUFFER_BYTES_MAX: Final = 2 * 1024 * 1024
"""The limit of data that waits for the disk: two of the largest records. Further records are
dropped and counted, because the recorder must never delay a node."""

FLUSH_BYTES: Final = BUFFER_BYTES_MAX // 4
"""The buffer is written early at this size, since a busy store's entries are larger than gossip."""

FLUSH_INTERVAL_S: Final = 5.0

RELAPSE_S: Final = 60.0
"""A failure so soon after another belongs to the same incident. On a full disk, each file that is
begun anew frees space for a few more writes."""

UNENCODABLE: Final = (TypeError, ValueError, OverflowError, RecursionError)


class _Taped(msgspec.Struct, frozen=True):
    """A state machine whose memory can be taken."""

    machine: Any
    init: Any
    saver: MachineSaver[Any]


class FlightRecorder:
    """Drivers call `record`, tapes call `begin` and `record`. Start `run` in a nursery to write."""

    def __init__(self, world: World, notify: Callable[[Notify], None], *, build: str = "") -> None:
        self._clock = world.clock
        self._files = world.files
        self._offload = world.offload
        self._notify = notify
        self._build = build
        self._buffer = bytearray()
        self._buffered_records = 0
        self._is_failing = False
        self._failed_at = -math.inf
        self._logged_at = -math.inf
        self._is_relapse = False
        self._has_begun_anew = False
        """The current file was begun after a failure."""
        self._filled = trio.Event()
        self._writing = trio.Lock()
        self._machines: dict[str, _Taped] = {}
        self._gaps: dict[str, str] = {}
        """The state machines whose last records were lost, each with the reason."""
        self._generation = 0
        """That of the current file; 0 if the next write must choose the file."""
        self._file_index = 0
        """The current file's index in `FILE_NAMES`."""
        self._written_bytes = 0
        """Bytes in the current file."""
        self.records_dropped = 0

    @property
    def buffered_bytes(self) -> int:
        """The size of the data that waits for the disk."""
        return len(self._buffer)

    def begin(
        self, name: str, machine: Any, init: Any, saver: MachineSaver[Any], now: float
    ) -> None:
        """Record that a state machine begins. It replaces an earlier one of that name."""
        self._machines[name] = _Taped(machine, init, saver)
        self._gaps.pop(name, None)
        try:
            self._append(name, encode_begun(name, now, init, None))
        except UNENCODABLE as error:
            self._open_gap(name, f"its beginning: {error}", now)

    def record(self, machine: str, event: Any, now: float, decided: Decided = None) -> None:
        """Store one event. Never blocks and never raises: an event that cannot be stored is
        counted."""
        if machine in self._gaps:
            # The event has no place behind a gap. The state machine has handled it already, so the
            # memory that ends the gap includes it.
            self.records_dropped += 1
            self._close_gap(machine, now)
            return
        try:
            self._append(machine, encode_event(machine, event, now, decided))
        except UNENCODABLE as error:
            self._open_gap(machine, f"{type(event).__name__}: {error}", now)

    def _append(self, name: str, data: bytes) -> None:
        if len(self._buffer) + len(data) > BUFFER_BYTES_MAX:
            self.records_dropped += 1
            self._gaps.setdefault(name, "the disk was too slow")
            return
        self._buffer += data
        self._buffered_records += 1
        if len(self._buffer) >= FLUSH_BYTES:
            self._filled.set()

    def _open_gap(self, name: str, reason: str, now: float) -> None:
        """Begin a gap, because a record cannot be encoded or is too large."""
        self.records_dropped += 1
        self._gaps.setdefault(name, reason)
        self._close_gap(name, now)

    def _close_gap(self, name: str, now: float) -> None:
        """End a gap: record its reason, and the memory from which a replay can resume. If the
        buffer is half full, the gap stays for now, because memories are large."""
        if len(self._buffer) > BUFFER_BYTES_MAX // 2:
            return
        data = encode_lost(name, now, self._gaps[name]) + self._memory_of(name, now)
        del self._gaps[name]
        self._append(name, data)

    def _memory_of(self, name: str, now: float) -> bytes:
        """The encoded memory of a state machine. Empty for a component that has none; a gap if it
        is too large."""
        taped = self._machines.get(name)
        if taped is None:
            return b""
        try:
            init, memory = taped.saver.remember(taped.machine, taped.init, now)
            return encode_begun(name, now, init, memory)
        except UNENCODABLE as error:
            return encode_lost(name, now, f"its memory: {error}")

    async def run(self) -> None:
        """Write the records to the disk until cancelled."""
        while True:
            with self._clock.move_on_at(next_poll(self._clock.now(), FLUSH_INTERVAL_S)):
                await self._filled.wait()
            await self.flush()

    async def flush(self) -> None:
        """Write the buffer. Never raises: a failing disk costs records, but the node can still
        serve."""
        async with self._writing:  # the node's stop also calls this, beside `run`
            await self._flush()

    async def _flush(self) -> None:
        self._filled = trio.Event()
        if not self._buffer:
            return
        data = bytes(self._buffer)
        self._buffer = bytearray()
        records = self._buffered_records
        self._buffered_records = 0
        memories = b""
        is_full = self._written_bytes + len(data) > FILE_BYTES_MAX
        if is_full:  # the next file begins with the memory of all machines
            now = self._clock.now()
            memories = b"".join(self._memory_of(name, now) for name in self._machines)
        try:
            await self._offload.run(lambda: self._write(data, memories, is_full), kind="recorder")
        except StorageError as error:
            self._failed(str(error), records)
        else:
            self._succeeded()

    def _failed(self, reason: str, records: int) -> None:
        self.records_dropped += records
        self._generation = 0  # the next write reads the headers and takes the older, other file
        self._written_bytes = 0  # the other file is begun anew
        for name in self._machines:
            self._gaps.setdefault(name, reason)
        now = self._clock.now()
        self._is_relapse = now - self._failed_at < RELAPSE_S
        self._failed_at = now
        if not self._is_failing and now - self._logged_at >= RELAPSE_S:
            self._is_failing = True
            self._logged_at = now
            fields = {"why": reason, "records_dropped": self.records_dropped}
            self._notify(Notify("recorder.failed", Severity.WARNING, fields))

    def _succeeded(self) -> None:
        if self._is_failing:
            self._is_failing = False
            self._notify(
                Notify("recorder.recovered", fields={"records_dropped": self.records_dropped})
            )

    def _write(self, data: bytes, memories: bytes, is_full: bool) -> None:
        """Append to the current file, and begin the other one if it is full. Blocks."""
        if self._generation == 0:  # the first write of this run, or the last one failed
            generations = [file_generation(self._files.read(name)) for name in FILE_NAMES]
            # After a relapse, the older file has the records from before the incident.
            older = generations.index(min(generations))
            file_index = self._file_index if self._has_begun_anew and self._is_relapse else older
            self._has_begun_anew = self._failed_at > -math.inf
            self._begin_file(file_index, max(generations) + 1, data)
        else:
            self._append_to_file(data)
        if is_full:
            self._has_begun_anew = False
            self._begin_file(1 - self._file_index, self._generation + 1, memories)

    def _begin_file(self, file_index: int, generation: int, data: bytes) -> None:
        self._file_index = file_index
        self._generation = generation
        self._written_bytes = 0
        self._files.remove(FILE_NAMES[file_index])
        self._append_to_file(encode_header(generation, self._build) + data)

    def _append_to_file(self, data: bytes) -> None:
        handle = self._files.append(FILE_NAMES[self._file_index])
        try:
            handle.write(data)
        finally:
            handle.close()
        self._written_bytes += len(data)
