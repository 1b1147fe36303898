"""The output of a job, byte for byte, for the command that waits for its end.

A log keeps lines, and drops the oldest. `muster run --once -- pg_dump shop > shop.sql` needs every
byte. So the worker also keeps what a job has written until that command has it. The command asks
for what follows the bytes that it has. If a daemon between them restarts, it asks again, and
nothing is lost.

As with a pipe, a job waits while its reader is slower. It must not wait for a reader that is gone,
or that never came, because the worker does not know whether a user waits. So each request is also
a heartbeat. Without one, the oldest bytes are dropped, and a later reader sees that they are
missing.

One command gets the output. A second one, such as another `muster start`, would take bytes away
from it. That one has fewer bytes than the first, and gets nothing while the first reads.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import trio

from muster.base.world import Clock
from muster_protocol.worker.messages import Output

BUFFER_BYTES_MAX: Final = 768 * 1024
"""One reply has all that is buffered, and must fit a frame of the control socket (1 MiB), also with
the last output."""

ERROR_BYTES: Final = 20
"""Where a piece of standard error begins and ends."""

LAST_BYTES_MAX: Final = 128 * 1024
"""A pipe may still hold output when the job has ended. The kernel gives it 64 KiB."""

FIRST_READ_TIMEOUT_S: Final = 5.0
"""A reader comes within this time after the start. It asks every 0.3 s who runs the job."""

READER_TIMEOUT_S: Final = 20.0
"""A reader that sends no request for so long is gone. A daemon restarts within five seconds."""

TAKEOVER_AFTER_S: Final = 8.0
"""Another reader may follow one that sends no request for so long. One that lives asks every 5 s at
least (`job_streams.STAY_S`)."""

RETENTION_S: Final = 60.0
"""After this time, nobody asks for the last output any more."""

LONG_POLL_TIMEOUT_S: Final = 0.3
"""How long a reader waits for new output."""

BATCH_DELAY_S: Final = 0.02
"""How long a reply waits for more, as each costs a connection between two hosts."""


class JobOutput:
    """The newest output of one job."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._data = bytearray()
        self._at = 0
        """How many bytes came before `_data`."""
        self._reader_at = 0
        """How many bytes the reader has."""
        self._last_request_at = 0.0
        """When it last asked."""
        self._has_last = False
        """Whether it was given the end."""
        self._errors: deque[tuple[int, int]] = deque()
        """Where standard error begins and ends in the output."""
        self._bytes_max = BUFFER_BYTES_MAX
        self._has_ended = False
        self._read_until = clock.now() + FIRST_READ_TIMEOUT_S
        self._changed = trio.Event()

    @property
    def is_expired(self) -> bool:
        """Whether nobody needs it any more."""
        return self._has_ended and self._clock.now() > self._read_until + RETENTION_S

    async def write(self, data: bytes | bytearray, *, is_error: bool = False) -> None:
        """Add output. Waits while the reader has much to read."""
        begin = self._at + len(self._data)
        self._data += data
        if is_error and self._errors and self._errors[-1][1] == begin:
            begin, _ = self._errors.pop()
        if is_error:
            self._errors.append((begin, self._at + len(self._data)))
        self._wake()
        while self._size > self._bytes_max and self._clock.now() < self._read_until:
            with self._clock.move_on_at(self._read_until):
                await self._changed.wait()
        self._drop(self._size - self._bytes_max)

    def drain(self) -> None:
        """The job has ended: take the rest of its output without waiting for the reader."""
        self._bytes_max = BUFFER_BYTES_MAX + LAST_BYTES_MAX
        self._wake()

    def end(self) -> None:
        """No more output comes."""
        self._has_ended = True
        self._wake()

    async def read(self, at: int) -> Output:
        """The output after the first `at` bytes, which the reader has. Waits a moment for it."""
        now = self._clock.now()
        if at < self._reader_at and now < self._last_request_at + TAKEOVER_AFTER_S:
            return await self._read_nothing(at)
        self._reader_at = at
        self._last_request_at = now
        self._read_until = now + READER_TIMEOUT_S
        self._drop(min(at - self._at, len(self._data)))
        self._wake()
        with self._clock.move_on_after(LONG_POLL_TIMEOUT_S):
            while not self._data and not self._has_ended:
                await self._changed.wait()
        with self._clock.move_on_after(BATCH_DELAY_S):
            while len(self._data) < BUFFER_BYTES_MAX and not self._has_ended:
                await self._changed.wait()
        self._has_last = self._has_ended
        return Output(bytes(self._data), self._at, self._has_ended, tuple(self._errors))

    async def _read_nothing(self, at: int) -> Output:
        """The reply for a second reader. Once the first has the end, all is missing here."""
        if self._has_last:
            return Output(b"", self._at + len(self._data), is_last=True)
        await self._clock.sleep(LONG_POLL_TIMEOUT_S)
        return Output(b"", at, is_last=False)

    @property
    def _size(self) -> int:
        """How many bytes a reply takes."""
        return len(self._data) + ERROR_BYTES * len(self._errors)

    def _drop(self, count: int) -> None:
        if count > 0:
            del self._data[:count]
            self._at += count
            while self._errors and self._errors[0][1] <= self._at:
                self._errors.popleft()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()
