"""Admit the large writes of all clients by their bytes. The others wait in their sockets.

The first bytes of a frame show its size and its method. If it is a large write and the window is
full, the daemon reads no more of that connection until it is its turn. So a waiting write takes
next to no memory here, and its time for the quorum has not begun. All other requests pass.

An async client of 0.5 or earlier sends the renewals of its lease on the same connections as its
large writes, and would lose its locks while they wait. So the daemon peeks into the waiting sockets
once a second. If one has a renewal, the writes before it skip the queue. Such a client has at most
192 KiB of them on a connection, and renews every two seconds.
"""

from __future__ import annotations

import array
import fcntl
import socket
import termios
from collections.abc import Callable
from typing import Final

from muster.base.byte_window import ByteWindow
from muster.control.requests import CLIENT_BYTES_MAX
from muster_protocol.control.large_writes import (
    HEAD_BYTES,
    LARGE_BYTES,
    begins_large_write,
    frame_bytes,
    has_renewal,
)

IN_FLIGHT_BYTES_MAX: Final = 2 * 1024 * 1024
"""The large writes of one host's clients: as much as the leader sends to a follower at a time."""

RECEIVE_BYTES: Final = 64 * 1024


class WriteWindow(ByteWindow["ClientWrites"]):
    """The large writes of all connections.

    A write stays in the store's queues when its client gives up, so it goes on counting. Otherwise
    each timeout would admit another write, however slow the store is. A cancelled task never learns
    its outcome, so the second `check` frees the capacity at the latest."""

    def __init__(self, bytes_max: int) -> None:
        super().__init__(bytes_max)
        self._abandoned: dict[tuple[ClientWrites, int], int] = {}
        """The sizes of such writes, by connection and id."""
        self._overdue: tuple[tuple[ClientWrites, int], ...] = ()

    def release(self, size: int) -> None:
        """Free capacity, and resume the connections that get it."""
        self.in_flight_bytes -= size
        for client in self.admit():
            client.resume()

    def abandon(self, client: ClientWrites, request_id: int, size: int) -> None:
        """Go on counting a write for which its client no longer waits."""
        key = client, request_id  # a client may use an id again
        self._abandoned[key] = self._abandoned.get(key, 0) + size

    def end_abandoned(self, client: ClientWrites, request_id: int) -> None:
        """Free the capacity of an abandoned request, if it has any."""
        self.release(self._abandoned.pop((client, request_id), 0))

    def check(self) -> None:
        """Free the writes that were abandoned before the last check. Call this once a second."""
        for client, request_id in self._overdue:
            self.end_abandoned(client, request_id)
        self._overdue = tuple(self._abandoned)


class ClientWrites:
    """The large writes of one connection."""

    def __init__(self, window: WriteWindow, pid: int, on_admitted: Callable[[], None]) -> None:
        self._window = window
        self._pid = pid
        self._on_admitted = on_admitted
        self.is_waiting = False
        """The connection must not be read."""
        self.unanswered: dict[int, int] = {}
        """The size of each large write, by its id."""
        self.unfinished_bytes = 0
        self._head = b""
        """The beginning of the unfinished frame."""
        self._reserved_bytes = 0
        """The size of that frame, if it waits for the window or counts in it."""
        self._is_late = False
        self._skips_queue = False
        self._peeked_bytes = 0
        """How much of the socket's data is known to have no renewal, while a write waits."""

    def receive_bytes(self) -> int:
        """How much to read next. While the window is full, no read may hold a whole large write."""
        if not self._window.is_full or self._skips_queue:
            return RECEIVE_BYTES
        if len(self._head) < HEAD_BYTES:
            return LARGE_BYTES - HEAD_BYTES
        return min(RECEIVE_BYTES, frame_bytes(self._head) - self.unfinished_bytes)

    def received(self, data: bytes, unfinished_bytes: int) -> None:
        """Call this when the whole requests of `data` have begun. `unfinished_bytes`: how much of
        the next frame has come."""
        self.unfinished_bytes = unfinished_bytes
        if unfinished_bytes <= len(data):  # the frame before it has ended
            self._end_reservation()
            start = len(data) - unfinished_bytes
            self._head = data[start : start + HEAD_BYTES]
        elif len(self._head) < HEAD_BYTES:
            self._head += data[: HEAD_BYTES - len(self._head)]
        else:
            return
        if (
            len(self._head) == HEAD_BYTES
            and begins_large_write(self._head)
            and not self._skips_queue
        ):
            self._reserved_bytes = frame_bytes(self._head)
            self._peeked_bytes = self._reserved_bytes - unfinished_bytes
            self.is_waiting = not self._window.enter(self._pid, self, self._reserved_bytes)

    def begun(self, request_id: int, size: int) -> None:
        """Count a whole large write until it is `answered`."""
        self.unanswered[request_id] = size
        self._window.in_flight_bytes += size

    def answered(self, request_id: int) -> None:
        """Free the capacity of a write in `unanswered`."""
        self._window.release(self.unanswered.pop(request_id))

    def abandon(self, request_id: int) -> None:
        """The client waits no longer for this request, which may be a large write."""
        if request_id in self.unanswered:
            self._window.abandon(self, request_id, self.unanswered.pop(request_id))

    def check(self, sock: socket.socket) -> None:
        """Call this once a second. A client that is slow or stopped in the middle of a write must
        not block the others. It may go on sending, but no longer counts until it is done. If a
        renewal waits in `sock`, the connection's writes skip the queue until the next check."""
        if self._is_late:
            self._end_reservation()
        self._is_late = self._reserved_bytes > 0 and not self.is_waiting
        self._skips_queue = self.is_waiting and self._blocks_renewal(sock)
        if self._skips_queue:
            self._window.withdraw(self._pid, self)
            self._reserved_bytes = 0
            self.resume()

    def _blocks_renewal(self, sock: socket.socket) -> bool:
        unread = array.array("i", [0])
        try:
            fcntl.ioctl(sock, termios.FIONREAD, unread)
            if unread[0] <= self._peeked_bytes:
                return False
            self._peeked_bytes = unread[0]
            return has_renewal(sock.recv(min(unread[0], CLIENT_BYTES_MAX), socket.MSG_PEEK))
        except OSError:  # the client has gone, so the poller closes the connection
            return False

    def close(self) -> None:
        """Abandon all writes, because the connection has ended."""
        if self.is_waiting:
            self._window.withdraw(self._pid, self)
        else:
            self._end_reservation()
        for request_id in tuple(self.unanswered):
            self.abandon(request_id)

    def resume(self) -> None:
        """Go on reading the write that has waited."""
        self.is_waiting = False
        self._on_admitted()

    def _end_reservation(self) -> None:
        size, self._reserved_bytes = self._reserved_bytes, 0
        self._is_late = False
        self._window.release(size)
