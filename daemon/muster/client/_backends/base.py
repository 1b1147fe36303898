"""The interface of an event loop."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Protocol

Callback = Callable[[], None]
"""The event loop calls it outside of any task of the program, so it must not raise."""


class Waiter(Protocol):
    """Lets one task wait, once."""

    def wake(self) -> None:
        """End the wait, or let it return at once. It may be over already."""

    async def wait(self, seconds: float) -> None:
        """Return after `wake`, or after this time."""


class Backend(Protocol):
    """One running event loop. Only its own thread may use it."""

    def now(self) -> float:
        """The time in seconds, by the client's clock."""

    def waiter(self) -> Waiter:
        """A new waiter."""

    def call_soon(self, callback: Callback) -> None:
        """Call back after the tasks that can run in this turn."""

    def call_later(self, seconds: float, callback: Callback) -> None:
        """Call back after this time."""

    def on_readable(self, sock: socket.socket, callback: Callback) -> Callback:
        """Call back whenever the socket has data or has ended. Returns a function that stops this,
        which must be called before the socket is closed."""

    def on_writable(self, sock: socket.socket, callback: Callback) -> Callback:
        """Call back whenever the socket takes data. Returns a function that stops this."""
