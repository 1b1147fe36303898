"""The connections that the tasks of an asynchronous client share, in one event loop.

All requests of one iteration (turn) of the loop go out in one write. The loop calls back when
answers come.

**No request blocks another.** A connection takes only as many requests and bytes as the daemon
reads at a time. Further requests get a further connection. Large writes share none with other
requests, such as the renewal of a lease, because a busy daemon lets them wait unread.

**A caller may cancel.** The daemon then gets a `Cancel`. If nobody else waits on the connection, it
is closed instead: a daemon that was stalled then drops the request unread.

**A connection takes requests for `Target.fresh_s`.** A retry of a write carries the revision from
the hello of its first connection (`calls`). The older that is, the more often the cluster cannot
tell whether it has applied the write. Revisions from answers would not do: the replies of agents
have none, and an idle client gets no replies.

**Commands get a new connection,** because they are not idempotent, and are sent only once. A daemon
that stops reads no more from its old connections, so the outcome of a command there would be
unknown.
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
from collections.abc import Callable
from typing import Final

from muster.client import calls
from muster.client._backends.base import Backend, Callback, Waiter
from muster.client.calls import Call, Lost
from muster.client.portable import NO_SIGPIPE
from muster.client.target import Target
from muster_protocol.control.connection import (
    REQUESTS_AT_ONCE_MAX,
    Cancel,
    ClientSession,
    End,
    Failure,
    FromServer,
    Reply,
    ServerHello,
    to_bytes,
)
from muster_protocol.errors import MusterError

IN_FLIGHT_BYTES_MAX: Final = 192 * 1024
"""The unanswered requests of a connection, unless it has only one. At 256 KiB, the daemon would
stop reading, and so miss a `Cancel`."""


class Pool:
    """The connections of one client in one event loop."""

    def __init__(
        self, backend: Backend, target: Target, name: str, on_hello: Callable[[ServerHello], None]
    ) -> None:
        """`name`: the client's. `on_hello` gets the hello of each new connection."""
        self.backend = backend
        self.target = target
        self.name = name
        self.on_hello = on_hello
        self.pid = os.getpid()
        self.keeps_idle = False
        """Whether a connection stays open without requests. Then `release` must be called."""
        self.connections: list[_Connection] = []

    async def ask(self, call: Call, deadline: float) -> Reply | Failure | None:
        """Send a request once, and wait for its reply. None if the deadline has passed.

        Errors: Lost, Unreachable, Incompatible, RequestError.
        """
        while (now := self.backend.now()) < deadline:
            if (connection := self._connection_for(call, now)) is None:
                await self.backend.waiter().wait(calls.CROWDED_S)
                continue
            exchange = _Exchange(call, self.backend.waiter())
            number = connection.add(exchange)
            try:
                await exchange.waiter.wait(deadline - now)
            finally:
                if exchange.outcome is None:
                    connection.abandon(number)
            if isinstance(exchange.outcome, Exception):
                raise exchange.outcome
            return exchange.outcome
        return None

    def release(self) -> None:
        """Close the idle connections, and from now on each other one when it becomes idle."""
        self.keeps_idle = False
        for connection in self.connections[:]:
            connection.drain()

    def _connection_for(self, call: Call, now: float) -> _Connection | None:
        """None if the daemon's listen backlog is full. Errors: Unreachable."""
        if call.may_repeat:
            for connection in self.connections:
                if now < connection.fresh_until and connection.has_capacity(call):
                    return connection
        for connection in self.connections[:]:
            if now >= connection.fresh_until:
                connection.drain()
        if (sock := self.target.dial(self.name)) is None:
            return None
        return _Connection(self, sock, now + self.target.fresh_s if call.may_repeat else -math.inf)


class _Exchange:
    """One attempt of a call."""

    __slots__ = ("call", "outcome", "waiter")

    def __init__(self, call: Call, waiter: Waiter) -> None:
        self.call = call
        self.waiter = waiter
        self.outcome: Reply | Failure | Exception | None = None


class _Connection:
    """One connection. It takes requests at once, and sends them after the daemon's hello."""

    def __init__(self, pool: Pool, sock: socket.socket, fresh_until: float) -> None:
        self.fresh_until = fresh_until
        """It takes new requests before this time."""
        self._pool = pool
        self._socket = sock
        self._session = ClientSession()
        self._server: ServerHello | None = None
        self._number = 0
        self._awaited: dict[int, _Exchange] = {}
        self._unsent: dict[int, _Exchange] = {}
        """Those of `_awaited` that the next write takes."""
        self._sizes: dict[int, int] = {}
        """The size of each unanswered request. A cancelled one counts until its `End`."""
        self._in_flight_bytes = 0
        self._has_large_writes = False
        self._output = bytearray(pool.target.hello(pool.name))
        self._is_write_due = False
        self._is_closed = False
        self._stop_writing: Callback | None = None
        self._stop_reading = pool.backend.on_readable(sock, self._read)
        pool.connections.append(self)
        self._send()

    def __del__(self) -> None:
        self._socket.close()  # its event loop may have ended inside the client's block

    def has_capacity(self, call: Call) -> bool:
        """Whether this request would neither block the others here, nor be blocked by them."""
        if not self._sizes:
            return True
        if len(self._sizes) >= REQUESTS_AT_ONCE_MAX or call.is_large != self._has_large_writes:
            return False
        return self._in_flight_bytes + call.size <= IN_FLIGHT_BYTES_MAX

    def add(self, exchange: _Exchange) -> int:
        """Send a request in this turn. Returns its number."""
        self._number += 1
        number = self._number
        self._awaited[number] = self._unsent[number] = exchange
        self._sizes[number] = exchange.call.size
        self._in_flight_bytes += exchange.call.size
        self._has_large_writes = exchange.call.is_large
        if len(self._awaited) == 1:
            self._write()  # a single caller does not pay for a turn of the loop
        else:
            self._write_soon()
        return number

    def abandon(self, number: int) -> None:
        """The caller of this request waits no longer."""
        del self._awaited[number]
        if not self._awaited:
            self._close()
        elif self._unsent.pop(number, None) is not None:
            self._in_flight_bytes -= self._sizes.pop(number)
        else:
            self._output += to_bytes(Cancel(number))
            self._write_soon()

    def drain(self) -> None:
        """Take no more requests, and close after the last answer."""
        self.fresh_until = -math.inf
        if not self._awaited:
            self._close()

    # --- writing ------------------------------------------------------------------------------

    def _write_soon(self) -> None:
        if not self._is_write_due:
            self._is_write_due = True
            self._pool.backend.call_soon(self._write)

    def _write(self) -> None:
        self._is_write_due = False
        if (server := self._server) is None or self._is_closed:
            return
        batch = self._unsent
        self._unsent = {}
        for number, exchange in batch.items():
            call = exchange.call
            self._output += call.sending(number, revision=server.revision, minor=server.minor)
        if not self._send():
            for number, exchange in batch.items():
                exchange.call.not_sent()
                self._finish(number, Lost())
            self.drain()

    def _send(self) -> bool:
        """Send as much as the socket takes. False if the daemon has closed it. Its last answers may
        still be there to read."""
        is_open = True
        try:
            del self._output[: self._socket.send(self._output, NO_SIGPIPE)]
        except BlockingIOError:
            pass
        except OSError:
            is_open = False
            self._output.clear()
        if self._output and self._stop_writing is None:
            self._stop_writing = self._pool.backend.on_writable(self._socket, self._write)
        elif not self._output and self._stop_writing is not None:
            self._stop_writing()
            self._stop_writing = None
        return is_open

    # --- reading ------------------------------------------------------------------------------

    def _read(self) -> None:
        try:
            data = self._socket.recv(calls.RECEIVE_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self._fail(Lost() if self._server else self._pool.target.turned_away())
            return
        try:
            for message in calls.messages(self._session, data):
                self._on_message(message)
        except (MusterError, Lost) as error:
            self._fail(error)
        if not self._awaited and (self.fresh_until == -math.inf or not self._pool.keeps_idle):
            self._close()

    def _on_message(self, message: FromServer) -> None:
        """Errors: Lost; Incompatible or RequestError if the daemon refuses the client."""
        if self._server is None:
            self._server = self._pool.target.greeted(message)
            self._pool.on_hello(self._server)
            self._write()
        elif isinstance(message, Failure) and message.id == 0:
            raise Lost  # the daemon closes the connection, for no fault of one request
        elif isinstance(message, Reply | Failure):
            self._finish(message.id, message)
        elif isinstance(message, End):
            if message.id in self._awaited:  # a daemon that stops has ended a wait
                self.fresh_until = -math.inf
            self._finish(message.id, Lost())

    def _finish(self, number: int, outcome: Reply | Failure | Exception) -> None:
        self._in_flight_bytes -= self._sizes.pop(number, 0)
        if (exchange := self._awaited.pop(number, None)) is not None:
            exchange.outcome = outcome
            exchange.waiter.wake()

    def _fail(self, error: Exception) -> None:
        for number in [*self._awaited]:
            self._finish(number, error)
        self._close()

    def _close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._pool.connections.remove(self)
        # A forked child shares the socket and the loop's epoll set with its parent.
        if os.getpid() == self._pool.pid:
            self._stop_reading()
            if self._stop_writing is not None:
                self._stop_writing()
            with contextlib.suppress(OSError):  # the daemon has closed it first
                self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
