"""A blocking connection to a blob server, as both of its ends use it (`blobs.messages`)."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeVar

import msgspec

from muster.client import errors
from muster.client._decoding import analysed
from muster.client.portable import NO_SIGPIPE, READABLE, new_poll
from muster_protocol.base.wire.framing import PREFIX_BYTES, encode
from muster_protocol.blobs.layout import Buffer
from muster_protocol.blobs.messages import Failed, FailureCode, Message, Progress
from muster_protocol.limits import CONTROL_FRAME_BYTES_MAX

SILENCE_TIMEOUT_S: Final = 30.0
"""A transfer fails if it stands still for so long. Its total time has no limit."""

PIECE_BYTES: Final = 256 * 1024
"""Bytes move in pieces that fit the processor's cache."""

M = TypeVar("M", bound=Message)


class BlobMissing(errors.Failed):
    """The blob is gone, or its host cannot be reached."""


class BlobsUnavailable(errors.Unsupported):
    """The daemon or the cluster has an earlier release, or the blob server cannot start."""


class NoSpace(errors.Failed):
    """A host has no space for the blob. The message has both sizes."""


class ChannelBroken(BlobMissing):
    """The connection has ended, or cannot be used any more."""


_ERRORS: Final[dict[FailureCode, type[errors.RequestError]]] = {
    "missing": BlobMissing,
    "no-space": NoSpace,
    "permission": errors.Forbidden,
    "failed": errors.Failed,
}


def failure_of(error: Exception) -> Failed:
    """The message that reports this error to the other end."""
    codes = (code for code, kind in _ERRORS.items() if isinstance(error, kind))
    return Failed(next(codes, "failed"), str(error))


def error_of(failed: Failed) -> errors.RequestError:
    """The inverse of `failure_of`."""
    return _ERRORS[failed.code](failed.reason)


def broken(reason: object) -> ChannelBroken:
    """The error for a connection that has failed."""
    return ChannelBroken(f"the transfer broke off: {reason}")


class Channel:
    """It owns the socket. Errors of all methods: ChannelBroken. So an OSError is one of a file."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        sock.settimeout(SILENCE_TIMEOUT_S)

    def close(self) -> None:
        """End the connection, although the daemon or a forked child may share the socket."""
        with contextlib.suppress(OSError):  # the other end was faster
            self.socket.shutdown(socket.SHUT_RDWR)
        self.socket.close()

    @property
    def has_ended(self) -> bool:
        """Between two requests a server sends nothing, so any data means its end."""
        return self.socket.fileno() < 0 or self.is_readable(0.0)

    def is_readable(self, timeout_s: float) -> bool:
        """Wait for data, or for the end of the connection."""
        poll = new_poll()
        poll.register(self.socket, READABLE)
        return bool(poll.poll(1000 * timeout_s))

    def send(self, message: msgspec.Struct, descriptor: int | None = None) -> None:
        """The other end gets a descriptor with `receive_descriptor`, after the message."""
        self.send_frame(encode(message))
        if descriptor is not None:
            try:
                socket.send_fds(self.socket, [b"\0"], [descriptor])
            except OSError as error:
                raise broken(error) from error

    def receive(self, kind: Any) -> Any:
        """The next message, of this class or union."""
        try:
            return msgspec.msgpack.decode(self.receive_frame(), type=analysed(kind))
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
            raise broken(f"undecodable message: {error}") from error

    def expect(self, kind: type[M], on_progress: Callable[[int], object] | None = None) -> M:
        """The reply to a request. Errors: also the one that the other end reports."""
        while True:
            reply: M | Progress | Failed = self.receive(kind | Progress | Failed)
            if isinstance(reply, Failed):
                raise error_of(reply)
            if not isinstance(reply, Progress):
                return reply
            if on_progress is not None:
                on_progress(reply.done)

    def receive_descriptor(self) -> int:
        """The caller closes it."""
        try:
            _, descriptors, _, _ = socket.recv_fds(self.socket, 1, 1)
        except OSError as error:
            raise broken(error) from error
        if not descriptors:
            raise broken("no file has arrived: this process may have too many open files")
        os.set_inheritable(descriptors[0], False)
        return descriptors[0]

    def send_bytes(self, data: Buffer) -> None:
        """Send content whose size the other end knows."""
        self._write(data)

    def receive_bytes(self, size: int) -> Iterator[Buffer]:
        """So many bytes of content, in pieces. Each is valid only until the next one."""
        buffer = memoryview(bytearray(min(size, PIECE_BYTES)))
        for left in range(size, 0, -PIECE_BYTES):
            self.read_into(buffer[:left])
            yield buffer[:left]

    def receive_into(self, content: memoryview) -> None:
        """Fill this with content. Its size is that of all the rest, or of whole pieces."""
        self.read_into(content)

    def send_file(self, descriptor: int, size: int) -> None:
        """Send a file from its beginning. Threads may share the descriptor."""
        buffer = memoryview(bytearray(PIECE_BYTES))
        offset = 0
        while offset < size:
            try:
                count = os.preadv(descriptor, [buffer[: size - offset]], offset)
            except OSError as error:  # the other end would take a `Failed` for content
                raise broken(error) from error
            if not count:
                raise broken("the file ends early")
            self.send_bytes(buffer[:count])
            offset += count

    def send_frame(self, payload: Buffer) -> None:
        self._write(len(payload).to_bytes(PREFIX_BYTES) + payload)

    def receive_frame(self) -> Buffer:
        payload = bytearray(self._read_length(CONTROL_FRAME_BYTES_MAX))
        self.read_into(memoryview(payload))
        return payload

    def read_into(self, buffer: memoryview) -> None:
        """Fill the buffer from the socket."""
        while buffer:
            try:
                count = self.socket.recv_into(buffer)
            except OSError as error:
                raise broken(error) from error
            if not count:
                raise broken("the connection was closed")
            buffer = buffer[count:]

    def _read_length(self, bytes_max: int) -> int:
        prefix = bytearray(PREFIX_BYTES)
        self.read_into(memoryview(prefix))
        if (size := int.from_bytes(prefix)) > bytes_max:
            raise broken(f"a message has {size} bytes")
        return size

    def _write(self, data: Buffer, flags: int = 0) -> None:
        """`sendall` would apply the timeout to all bytes together."""
        left = memoryview(data)
        try:
            while left:
                left = left[self.socket.send(left, flags | NO_SIGPIPE) :]
        except OSError as error:
            raise broken(error) from error
