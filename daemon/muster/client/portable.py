"""The system calls of a client that not every system has. The daemon needs Linux, but a client may
run on a laptop."""

from __future__ import annotations

import select
import signal
import socket
from typing import Final, Protocol

NO_SIGPIPE: Final[int] = getattr(socket, "MSG_NOSIGNAL", 0)
"""A flag of `send`. Without it, Python ignores SIGPIPE, unless the program has changed that."""

READABLE: Final[int] = getattr(select, "POLLIN", 1)
WRITABLE: Final[int] = getattr(select, "POLLOUT", 4)


class Poll(Protocol):
    """The part of `select.poll` that a client uses. The timeout is in milliseconds."""

    def register(self, sock: socket.socket, events: int, /) -> None: ...

    def poll(self, timeout_ms: float, /) -> object:
        """Wait for one of the events. The result is true if one has come."""


class _Select:
    """A `Poll` made of `select`, which fails on Linux for descriptors above 1,023."""

    def __init__(self) -> None:
        self._events: dict[socket.socket, int] = {}

    def register(self, sock: socket.socket, events: int, /) -> None:
        self._events[sock] = events

    def poll(self, timeout_ms: float, /) -> object:
        reading = [sock for sock, events in self._events.items() if events & READABLE]
        writing = [sock for sock, events in self._events.items() if events & WRITABLE]
        return any(select.select(reading, writing, [], timeout_ms / 1000))


def new_poll() -> Poll:
    """A `Poll` without sockets."""
    return select.poll() if hasattr(select, "poll") else _Select()


def block_signals() -> None:
    """Call this in a thread of the library: signals must interrupt the main thread instead."""
    if hasattr(signal, "pthread_sigmask"):
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
