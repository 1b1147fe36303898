"""Relays bytes between two sockets, in one thread: a TLS socket must not be used by two."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable
from typing import Final

from muster.client.calls import RECEIVE_BYTES
from muster.client.portable import READABLE, WRITABLE, new_poll

CHECK_INTERVAL_MS: Final = 1_000.0
"""How often a tunnel that is stuck checks whether it is still wanted."""


class _Direction:
    """The bytes from one socket to another. It reads only when it has passed on all before."""

    def __init__(self, source: socket.socket, sink: socket.socket, pending: bytes = b"") -> None:
        self._source = source
        self._sink = sink
        self._pending = memoryview(pending)

    def advance(self) -> tuple[socket.socket, int] | None:
        """Move some bytes. Returns the socket and the event to wait for, if that is necessary.
        Errors: EOFError when the source has ended; OSError if the sink has."""
        try:
            if not self._pending:
                self._pending = memoryview(self._receive())
            self._pending = self._pending[self._sink.send(self._pending) :]
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
            is_writing = isinstance(error, ssl.SSLWantWriteError)
            if isinstance(error, BlockingIOError):
                is_writing = bool(self._pending)
            return (
                self._sink if self._pending else self._source,
                WRITABLE if is_writing else READABLE,
            )
        return None

    def _receive(self) -> bytes:
        if not (data := self._source.recv(RECEIVE_BYTES)):
            raise EOFError
        return data


def relay(
    client: socket.socket, daemon: socket.socket, greeting: bytes, is_wanted: Callable[[], bool]
) -> None:
    """Relay until one side ends. `greeting`: the first bytes for the client."""
    client.setblocking(False)
    daemon.setblocking(False)
    requests = _Direction(client, daemon)
    directions = [_Direction(daemon, client, greeting), requests]
    while is_wanted():
        awaited: dict[socket.socket, int] = {}
        has_moved = False
        for direction in directions[:]:
            try:
                wait = direction.advance()
            except (EOFError, OSError) as error:
                if isinstance(error, EOFError) or direction is not requests:
                    return
                directions.remove(requests)  # the daemon may have sent its reason for closing
                continue
            if wait is None:
                has_moved = True
            else:
                awaited[wait[0]] = awaited.get(wait[0], 0) | wait[1]
        if not has_moved:
            poll = new_poll()
            for sock, events in awaited.items():
                poll.register(sock, events)
            poll.poll(CHECK_INTERVAL_MS)
