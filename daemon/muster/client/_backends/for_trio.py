"""The `Backend` for trio. Callbacks run in system tasks, because a client has no nursery: it may be
used after its block."""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable

import trio

from muster.base.world import Clock, TrioClock
from muster.client._backends.base import Callback, Waiter


class TrioBackend:
    """`clock`: replaces that of trio."""

    def __init__(self, clock: Clock | None) -> None:
        self._clock = clock or TrioClock()

    def now(self) -> float:
        return self._clock.now()

    def waiter(self) -> Waiter:
        return _Waiter(self._clock)

    def call_soon(self, callback: Callback) -> None:
        async def call() -> None:
            callback()

        trio.lowlevel.spawn_system_task(call)

    def call_later(self, seconds: float, callback: Callback) -> None:
        async def call() -> None:
            await self._clock.sleep(seconds)
            callback()

        trio.lowlevel.spawn_system_task(call)

    def on_readable(self, sock: socket.socket, callback: Callback) -> Callback:
        return _watch(trio.lowlevel.wait_readable, sock, callback)

    def on_writable(self, sock: socket.socket, callback: Callback) -> Callback:
        return _watch(trio.lowlevel.wait_writable, sock, callback)


def _watch(
    until_ready: Callable[[socket.socket], Awaitable[None]], sock: socket.socket, callback: Callback
) -> Callback:
    scope = trio.CancelScope()

    async def watch() -> None:
        with scope:
            while not scope.cancel_called:  # else the socket may be closed
                await until_ready(sock)
                if not scope.cancel_called:
                    callback()

    trio.lowlevel.spawn_system_task(watch)
    return scope.cancel


class _Waiter:
    __slots__ = ("_clock", "_event")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._event = trio.Event()

    def wake(self) -> None:
        self._event.set()

    async def wait(self, seconds: float) -> None:
        with self._clock.move_on_after(max(seconds, 0.0)):
            await self._event.wait()
