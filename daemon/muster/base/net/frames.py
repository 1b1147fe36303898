"""Whole frames on a byte stream, in the format of `base.wire.framing`, and messages that wait for
a stream, of which only the newest are worth sending."""

from __future__ import annotations

import collections
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final

import trio

from muster.base.locks import take
from muster_protocol.base.wire.framing import FrameDecoder, frame
from muster_protocol.errors import RemoteError

if TYPE_CHECKING:
    from muster.base.endpoints import ByteStream

READ_BYTES: Final = 64 * 1024
"""Bytes per read: what a socket buffer usually holds."""

LARGE_READ_BYTES: Final = 4 * READ_BYTES
"""Bytes per read within a large frame. Each read costs a turn of the event loop."""

AT_ONCE_BYTES_MAX: Final = 256 * 1024
"""The largest frame for `send_nowait`. A socket takes most of it, so the stream keeps only a small
rest."""


class FrameStream:
    """Sends and receives whole frames. Any number of tasks may send, one may receive."""

    def __init__(self, stream: ByteStream, *, bytes_max: int, hello_bytes_max: int = 0) -> None:
        """`bytes_max`: the limit of a frame's payload, in both directions. `hello_bytes_max`: a
        lower limit for the frames that are received before `raise_limit`."""
        self._stream = stream
        self._bytes_max = bytes_max
        self._decoder = FrameDecoder(bytes_max=hello_bytes_max or bytes_max)
        self._send_lock = trio.Lock()
        self.is_cut = False
        """Whether a frame was sent only in part. Then the stream can send nothing more."""
        self.has_unsent = False
        """Whether `flush` would send anything."""

    def raise_limit(self, bytes_max: int) -> None:
        """Allow larger frames, once the peer is known."""
        self._bytes_max = bytes_max
        self._decoder.raise_limit(bytes_max)

    async def send(self, payload: bytes) -> None:
        """Send one frame, and wait while the other side does not read. Senders queue in order.

        Errors: trio.BrokenResourceError, trio.ClosedResourceError. Cancellation: if the frame was
        sent only in part, the stream ends, and the next sender gets BrokenResourceError.
        """
        await self._send(frame(payload, bytes_max=self._bytes_max))

    def send_nowait(self, payload: bytes) -> bool:
        """Send one frame at once. False, and nothing is sent, if another send is in flight or the
        frame is very large. `flush` sends the part that the network did not take.

        Errors: as `send`.
        """
        data = frame(payload, bytes_max=self._bytes_max)
        is_busy = self.has_unsent or self._send_lock.locked()
        if is_busy or len(data) > AT_ONCE_BYTES_MAX:
            return False
        self._check_whole()
        try:
            self.has_unsent = not self._stream.send_nowait(data)
        except trio.BrokenResourceError:
            self.is_cut = True
            raise
        return True

    async def flush(self) -> None:
        """Send the rest that `send_nowait` kept. Errors and cancellation: as `send`."""
        await self._send(b"")

    async def _send(self, data: bytes) -> None:
        await take(self._send_lock)
        try:
            self._check_whole()
            try:
                await self._stream.send_all(data)
            except BaseException:
                self.is_cut = True
                raise
            self.has_unsent = False
        finally:
            self._send_lock.release()

    def _check_whole(self) -> None:
        if self.is_cut:
            raise trio.BrokenResourceError("an earlier frame was cut short")

    async def receive(self) -> bytes:
        """The next frame's payload, or b"" if the stream ended between two frames.

        Errors: RemoteError "oversized", "garbage", or "truncated" (ended inside a frame);
        trio.BrokenResourceError, trio.ClosedResourceError.
        """
        while (payload := self._decoder.next_frame()) is None:
            is_large = self._decoder.waiting_bytes >= READ_BYTES // 2
            data = await self._stream.receive_some(LARGE_READ_BYTES if is_large else READ_BYTES)
            if data:
                self._decoder.receive(data)
            elif self._decoder.is_between_frames:
                return b""
            else:
                raise RemoteError("truncated", "the stream ended inside a frame")
        return payload

    async def receive_all(self) -> list[bytes]:
        """The next frame, and all others that have come with it; none if the stream has ended.
        Errors: as `receive`."""
        first = await self.receive()
        if not first:
            return []
        return [first, *iter(self._decoder.next_frame, None)]

    def detach(self) -> ByteStream:
        """The stream below, for bytes without frames. Nothing may have arrived after the last frame
        that was read."""
        return self._stream

    async def aclose(self) -> None:
        await self._stream.aclose()


class MessageOutbox:
    """Sends messages in order. If too many wait, the oldest is dropped."""

    def __init__(self, send: Callable[[bytes], Awaitable[None]], *, messages_max: int) -> None:
        """`send` sends one message, and waits while the other side does not read."""
        self._send = send
        self._waiting: collections.deque[bytes] = collections.deque(maxlen=messages_max)
        self._filled = trio.Event()

    def add(self, message: bytes) -> None:
        """Send this as soon as possible. Never waits."""
        self._waiting.append(message)
        self._filled.set()

    async def run(self) -> None:
        """Send the messages that are put in, until cancelled. Errors: those of `send`."""
        while True:
            await self._filled.wait()
            self._filled = trio.Event()
            while self._waiting:
                await self._send(self._waiting.popleft())
