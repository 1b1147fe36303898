"""The streams of the asynchronous client. Each has a connection of its own.

All progress is kept in the objects, and none in a coroutine. So a task may be cancelled at any
`await`, as by `asyncio.wait_for(anext(items), ...)`, and the next call goes on from there.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

import anyio

from muster.client import calls
from muster.client.calls import Lost
from muster.client.errors import Unreachable, error_of
from muster.client.portable import NO_SIGPIPE
from muster.client.target import Target
from muster_protocol.control.connection import (
    ClientSession,
    End,
    Failure,
    FromServer,
    Item,
    ServerHello,
)
from muster_protocol.control.methods import Result
from muster_protocol.errors import MusterError


class Clock(Protocol):
    """The part of a clock that a client needs."""

    def now(self) -> float: ...

    def sleep(self, seconds: float, /) -> Awaitable[None]: ...

    def move_on_after(self, seconds: float, /) -> Any: ...


class Connection:
    """A connection to the daemon. `close` never waits, so it can also run when a program drops an
    iterator."""

    def __init__(
        self,
        target: Target,
        name: str,
        clock: Clock,
        timeout_s: float,
        on_hello: Callable[[ServerHello], None],
    ) -> None:
        """`name`: the client's. `timeout_s`: for the exchange of hellos."""
        self._socket: socket.socket | None = None
        self._target = target
        self._name = name
        self._clock = clock
        self._timeout_s = timeout_s
        self._on_hello = on_hello
        self._pid = 0
        self._server: ServerHello | None = None
        self._session = ClientSession()
        self._unsent = bytearray(target.hello(name))
        self._received: list[FromServer] = []

    async def greet(self) -> ServerHello:
        """Connect and exchange hellos, unless that is done. Errors: Unreachable, Incompatible,
        RequestError, TimedOut."""
        if self._server is not None:
            return self._server
        with self._clock.move_on_after(self._timeout_s):
            while self._socket is None:
                self._socket, self._pid = self._target.dial(self._name), os.getpid()
                if self._socket is None:
                    await self._clock.sleep(calls.CROWDED_S)
            try:
                self._server = self._target.greeted(await self.receive())
            except Lost:
                raise self._target.turned_away() from None
            self._on_hello(self._server)
            return self._server
        raise calls.no_answer(self._timeout_s)

    def add(self, request: bytes) -> None:
        """The next `flush` or `receive` sends it."""
        self._unsent += request

    async def flush(self) -> None:
        assert self._socket is not None
        while self._unsent:
            try:
                del self._unsent[: self._socket.send(self._unsent, NO_SIGPIPE)]
            except BlockingIOError:
                await anyio.wait_writable(self._socket)
            except OSError:  # the daemon may have sent its reason before it closed: it is read next
                self._unsent.clear()

    async def receive(self) -> FromServer:
        """Errors: Lost."""
        assert self._socket is not None
        if self._pid != os.getpid():
            raise Lost
        await self.flush()
        while not self._received:
            await anyio.wait_readable(self._socket)
            try:
                data = self._socket.recv(calls.RECEIVE_BYTES)
            except BlockingIOError:
                continue
            except OSError:
                raise Lost from None
            if not data:
                raise Lost
            self._received.extend(calls.messages(self._session, data))
        return self._received.pop(0)

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()

    __del__ = close


class Items:
    """The items of one request. After an error, each further call raises it again."""

    def __init__(
        self,
        connection: Connection,
        path: str,
        kind: type[Result],
        request: bytes,
        is_endless: bool,
    ) -> None:
        self._connection = connection
        self._path = path
        self._kind = kind
        self._request = request
        self._is_endless = is_endless
        self._is_closed = False
        self._error: MusterError | None = None
        if is_endless:
            # It only reads, so it need not wait for the daemon's hello. Then it begins with the
            # first call, even if that is cancelled at once.
            self._add_request()

    def __aiter__(self) -> Items:
        return self

    async def begin(self) -> None:
        """Send the request, unless that is done. Errors: as `Connection.greet`."""
        await self._connection.greet()
        self._add_request()
        await self._connection.flush()

    def _add_request(self) -> None:
        self._connection.add(self._request)
        self._request = b""

    def close(self) -> None:
        self._is_closed = True
        self._connection.close()

    async def __anext__(self) -> Any:
        if self._error is not None:
            raise self._error.with_traceback(None)
        if self._is_closed:
            raise StopAsyncIteration
        try:
            await self.begin()
            return await self._next()
        except MusterError as error:
            self._error = error
            self.close()
            raise

    async def _next(self) -> Any:
        try:
            while not isinstance(message := await self._connection.receive(), End):
                if isinstance(message, Failure):
                    raise error_of(message)
                if isinstance(message, Item):
                    return calls.typed(message.value, self._kind)
        except Lost:
            raise Unreachable(f"the daemon at {self._path} closed the connection") from None
        self.close()
        if self._is_endless:
            raise calls.stopped(self._path)
        raise StopAsyncIteration
