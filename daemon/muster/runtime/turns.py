"""Send many small messages as a few frames."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, Final

import msgspec
import trio

from muster_protocol.ground.wire.framing import encode

TOGETHER_BYTES_MAX: Final = 512 * 1024
"""A frame with so many bytes takes no more messages. A single one may be larger."""

WAITING_BYTES_MAX: Final = 16 * 1024 * 1024
"""Messages that may wait for one receiver. A process that has stopped reading must not fill the
memory of the daemon."""


class TurnSender:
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
            waiting, self._waiting, self._waiting_bytes = self._waiting, [], 0
            self._is_sending = True
            for part in _parts(waiting):
                await self._send(encode([msgspec.Raw(message) for message in part]))
            self._is_sending = False
            if self._flushing and not self._waiting:
                self._flushing.unpark_all()


def _parts(messages: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    start = size = 0
    for at, message in enumerate(messages):
        if at > start and size + len(message) > TOGETHER_BYTES_MAX:
            yield messages[start:at]
            start, size = at, 0
        size += len(message)
    yield messages[start:]
