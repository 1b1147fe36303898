"""Keeps a forked child away from the connections and locks of its parent.

A child inherits every descriptor. If it reads one, it takes its parent's replies. If it only keeps
one open, the daemon misses the parent's end, and goes on holding what the parent had. So the child
finds each of them at its end of file instead, and reconnects as after a restart of the daemon.

A program in C may fork without Python's hooks, as uWSGI does. So the users of a connection that
stays open between requests compare process ids, too.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import weakref
from collections.abc import Callable
from io import FileIO
from typing import Generic, TypeVar

T = TypeVar("T")
File = TypeVar("File", bound=socket.socket | FileIO)


def not_inherited(file: File) -> File:
    """Cut this socket or file off in forked children. Returns it."""
    _own_files().add(file)
    return file


@functools.cache
def _own_files() -> weakref.WeakSet[socket.socket | FileIO]:
    files = weakref.WeakSet[socket.socket | FileIO]()
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=lambda: _cut([*files]))
    return files


def _cut(files: list[socket.socket | FileIO]) -> None:
    """Closing them would not do: a greenlet that waits for one could get another file's data."""
    ended, peer = socket.socketpair()
    peer.close()
    with ended:
        ended.setblocking(False)
        for file in files:
            with contextlib.suppress(OSError, ValueError):  # it is closed
                os.dup2(ended.fileno(), file.fileno(), inheritable=False)


class PerProcess(Generic[T]):
    """A value that each process makes at its first use, such as a lock. An inherited lock may be
    held by a thread that the child does not have, or be older than gevent's patches."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._values: dict[int, T] = {}

    def get(self) -> T:
        if (pid := os.getpid()) not in self._values:
            self._values.setdefault(pid, self._make())
        return self._values[pid]
