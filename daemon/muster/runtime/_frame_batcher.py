"""Send many small messages as a few frames."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

import msgspec
import trio

from muster_protocol.base.wire.framing import encode

if TYPE_CHECKING:
    from muster.runtime.inline import InlineSteps

TOGETHER_BYTES_MAX: Final = 512 * 1024
"""A frame with so many bytes takes no more messages. A single one may be larger."""

WAITING_BYTES_MAX: Final = 16 * 1024 * 1024
"""Messages that may wait for one receiver. A process that has stopped reading must not fill the
memory of the daemon."""


class FrameSink(Protocol):
    """The sending half of a `FrameStream`."""

    @property
    def has_unsent(self) -> bool:
        """Whether `flush` would send anything."""

    async def send(self, payload: bytes) -> None:
        """Send one frame, and wait while the receiver does not read."""

    def send_nowait(self, payload: bytes) -> bool:
        """Send one frame at once, or return False."""

    async def flush(self) -> None:
        """Send the rest that `send_nowait` has buffered."""


class FrameBatcher:
    """Sends messages in order. All messages of one turn of the event loop share a frame, which is
    an array."""

    def __init__(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        """`send` sends one frame, and waits while the receiver does not read."""
        self._send = send
        self._waiting: list[bytes] = []
        self._waiting_bytes = 0
        self._has_messages = trio.Event()
        self._is_sending = False
        self._flushing = trio.lowlevel.ParkingLot()

    @property
    def is_full(self) -> bool:
        """Whether the limit of waiting data is reached, because the receiver does not read. Then
        the owner should begin nothing new."""
        return self._waiting_bytes >= WAITING_BYTES_MAX

    def add(self, message: Any) -> None:
        """Send this with the others of this turn. Never waits."""
        encoded = encode(message)
        self._waiting.append(encoded)
        self._waiting_bytes += len(encoded)
        self._schedule()

    def _schedule(self) -> None:
        self._has_messages.set()

    async def flush(self) -> None:
        """Wait until no message is left to send."""
        if self._waiting or self._is_sending:
            await self._flushing.park()

    async def run(self) -> None:
        """Send the messages that are added, until cancelled. Errors: those of `send`."""
        while True:
            await self._has_messages.wait()
            await trio.lowlevel.checkpoint()  # let the other tasks of this turn add theirs
            self._has_messages = trio.Event()
            waiting = self._waiting
            self._waiting = []
            self._waiting_bytes = 0
            self._is_sending = True
            await self._send_all(waiting)
            self._is_sending = False
            self._notify_flushed()

    async def _send_all(self, messages: Sequence[bytes]) -> None:
        for part in _parts(messages):
            await self._send(_frame(part))

    def _notify_flushed(self) -> None:
        if self._flushing and not (self._waiting or self._is_sending):
            self._flushing.unpark_all()


class InlineBatcher(FrameBatcher):
    """Sends the messages of an `InlineSteps` block at its end, without waking its task."""

    def __init__(self, sink: FrameSink, steps: InlineSteps) -> None:
        super().__init__(sink.send)
        self._sink = sink
        self._steps = steps
        self._task: trio.lowlevel.Task | None = None

    async def run(self) -> None:
        self._task = trio.lowlevel.current_task()
        try:
            await super().run()
        finally:
            self._task = None

    def _schedule(self) -> None:
        self._steps.wake(self._task, self._send_nowait, self._has_messages.set)

    def _send_nowait(self) -> None:
        if self._is_sending or self._waiting_bytes > TOGETHER_BYTES_MAX:
            self._has_messages.set()
            return
        # After an error, the task meets the same one, and ends the connection.
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            if self._sink.send_nowait(_frame(self._waiting)):
                self._waiting = []
                self._waiting_bytes = 0
        self._is_sending = self._sink.has_unsent
        if self._waiting or self._is_sending:
            self._has_messages.set()
        self._notify_flushed()

    async def _send_all(self, messages: Sequence[bytes]) -> None:
        for payload in map(_frame, _parts(messages)):
            if not self._sink.send_nowait(payload):  # that saves two locks and a turn of the loop
                await self._sink.send(payload)
        if self._sink.has_unsent:
            await self._sink.flush()


def _frame(messages: Sequence[bytes]) -> bytes:
    return encode([msgspec.Raw(message) for message in messages])


def _parts(messages: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    start = size = 0
    for at, message in enumerate(messages):
        if at > start and size + len(message) > TOGETHER_BYTES_MAX:
            yield messages[start:at]
            start = at
            size = 0
        size += len(message)
    if messages:
        yield messages[start:]
