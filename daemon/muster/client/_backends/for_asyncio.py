"""The `Backend` for asyncio."""

from __future__ import annotations

import asyncio
import socket
from typing import TYPE_CHECKING

from muster.client._backends.base import Callback, Waiter

if TYPE_CHECKING:
    from muster.base.world import Clock


class AsyncioBackend:
    """`clock`: replaces that of the loop for the timeouts."""

    def __init__(self, clock: Clock | None) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = clock

    def now(self) -> float:
        return self._loop.time() if self._clock is None else self._clock.now()

    def waiter(self) -> Waiter:
        return _Waiter(self._loop, self._clock)

    def call_soon(self, callback: Callback) -> None:
        self._loop.call_soon(callback)

    def call_later(self, seconds: float, callback: Callback) -> None:
        self._loop.call_later(seconds, callback)

    def on_readable(self, sock: socket.socket, callback: Callback) -> Callback:
        def stop() -> None:
            self._loop.remove_reader(sock.fileno())

        self._loop.add_reader(sock.fileno(), callback)
        return stop

    def on_writable(self, sock: socket.socket, callback: Callback) -> Callback:
        def stop() -> None:
            self._loop.remove_writer(sock.fileno())

        self._loop.add_writer(sock.fileno(), callback)
        return stop


class _Waiter:
    __slots__ = ("_clock", "_future", "_loop")

    def __init__(self, loop: asyncio.AbstractEventLoop, clock: Clock | None) -> None:
        self._loop = loop
        self._clock = clock
        self._future: asyncio.Future[None] = loop.create_future()

    def wake(self) -> None:
        if not self._future.done():
            self._future.set_result(None)

    async def wait(self, seconds: float) -> None:
        if self._clock is not None:
            with self._clock.move_on_after(seconds):
                await self._future
            return
        timer = self._loop.call_later(seconds, self.wake)
        try:
            await self._future
        finally:
            timer.cancel()
