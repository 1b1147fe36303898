"""One client of the control socket.

A connection has no task of its own. The server calls `on_ready` when the client has sent something,
or can take more of its replies; requests run as tasks, or are answered by a call
(`PendingRequest`). Replies are collected, and written once in each turn (iteration) of the event
loop, or as soon as all requests have theirs.

A client that is no administrator logs in after its hello (`logins`). Its requests wait for that.
Each is then checked, and each result is filtered. `check_login` ends what it may no longer do.

A client that has too much unanswered or unread (`CLIENT_BYTES_MAX`) is not read until it has less.
Nor is one whose large write waits for its turn (`write_admission`).
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from io import FileIO
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from muster.base.notices import RateLimitedNotices
from muster.control import requests
from muster.control.logins import Credentials, Door, Login, Logins, groups_of
from muster.control.scheduler import Poller, RequestScheduler
from muster.control.write_admission import IN_FLIGHT_BYTES_MAX, ClientWrites, WriteWindow
from muster_protocol.access.rights import NO_RIGHTS
from muster_protocol.access.tokens import without_tokens
from muster_protocol.control.connection import (
    Cancel,
    ClientHello,
    Code,
    End,
    Failure,
    FromServer,
    Item,
    RawRequest,
    Received,
    Reply,
    ServerHello,
    ServerSession,
    to_bytes,
)
from muster_protocol.control.large_writes import is_large_write
from muster_protocol.control.methods import METHODS, Params, Result
from muster_protocol.control.queues import FILES
from muster_protocol.control.visibility import visible
from muster_protocol.effects import Notify
from muster_protocol.errors import LocalError, OutcomeUnknown, Refused, RemoteError, UsageError
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.base.world import Clock

INTERNAL: Final = "internal error; see the daemon's log"


@dataclass(slots=True)
class Service:
    """The parts of the server that all connections share."""

    clock: Clock
    handlers: Mapping[str, requests.Handler]
    stream_handlers: Mapping[str, requests.StreamHandler]
    turn_handlers: Mapping[str, requests.TurnHandler]
    greeting: Callable[[], ServerHello]
    notify: Callable[[Notify], None]
    notices: RateLimitedNotices
    logins: Logins | None = None
    """None: there is only the control socket, and all its users are administrators."""
    statistics: requests.ControlStatistics = field(default_factory=requests.ControlStatistics)
    poller: Poller = field(default_factory=Poller)
    scheduler: RequestScheduler = field(default_factory=RequestScheduler)
    connections: dict[Connection, None] = field(default_factory=dict)
    budget: requests.ByteBudget[Connection] = field(init=False)
    writes: WriteWindow = field(init=False)
    asks: dict[requests.TurnHandler, list[requests.PendingRequest]] = field(default_factory=dict)
    """Requests that were read in this turn. The server hands them over at its end."""
    unwritten: dict[Connection, None] = field(default_factory=dict)
    """Connections with new replies. The server writes them at the end of the turn."""
    has_unwritten: trio.Event = field(default_factory=trio.Event)

    def __post_init__(self) -> None:
        self.writes = WriteWindow(IN_FLIGHT_BYTES_MAX)
        held_mib = requests.HELD_BYTES_MAX // 1024**2
        reason = (
            f"all clients together had {held_mib} MiB of unread replies and unfinished requests, "
        )
        reason += "and this one has made no progress for longest"
        self.budget = requests.ByteBudget(
            requests.HELD_BYTES_MAX,
            lambda connection: connection.abort("control.client.closed", reason),
        )

    def log_client(self, event: str, caller: requests.Caller, reason: str) -> None:
        """Log that the daemon refused or closed a connection, but not too often."""
        fields = {"pid": caller.pid, "uid": caller.uid, "reason": reason}
        if caller.peer:
            fields["peer"] = caller.peer
        self.notices.report((event, reason), Notify(event, Severity.WARNING, fields))

    def log_refusal(self, caller: requests.Caller, failure: Failure) -> None:
        """Log that a caller lacked a right, but not too often. The text has names that the caller
        chose, so all its refusals count as one kind."""
        fields = {"by": caller.who, "pid": caller.pid, "reason": without_tokens(failure.message)}
        if caller.peer:
            fields["peer"] = caller.peer
        notice = Notify("control.request.refused", Severity.WARNING, fields)
        self.notices.report((notice.event, caller.who), notice)

    def log_bug(self, method: str, error: Exception) -> None:
        """Report an unexpected exception from a request."""
        self.notify(requests.bug_notice(method, error))


class _LongRequest(msgspec.Struct):
    """A stream or a wait. `refusal`: why it was cancelled, if the client has lost its right."""

    method: str
    params: Params
    scope: trio.CancelScope
    refusal: Refused | None = None


class Connection:
    """One client's connection. It owns its socket, which must be non-blocking, and closes it."""

    def __init__(
        self, service: Service, sock: socket.socket, caller: requests.Caller, door: Door = "control"
    ) -> None:
        self.is_open = True
        self._door = door
        self.uid = caller.uid
        self.deadline = service.clock.now() + requests.HELLO_TIMEOUT_S
        """By this time, the client must have sent its hello, or have read some of its replies. The
        server calls `time_out` if it has not."""
        self._service = service
        self._socket = sock
        self._caller = caller
        self._login: Login | None = None
        """None for an administrator of the control socket."""
        self._login_scope: trio.CancelScope | None = None
        """Set while the client logs in."""
        self._early: list[Received] = []
        """Messages that have come with the hello, and wait for the login."""
        self._session = ServerSession()
        self._writes = ClientWrites(service.writes, caller.pid, self._update_polling)
        self._requests: dict[int, trio.CancelScope | requests.PendingRequest] = {}
        self._streams_and_waits: dict[int, _LongRequest] = {}
        """Those of `_requests` that `drain` ends: backups too, which would end by themselves."""
        self._unread = bytearray()
        """Replies that the socket has not taken."""
        self._has_read = trio.lowlevel.ParkingLot()
        """Tasks that wait for the client to read."""
        self._is_draining = False
        self._is_taken_over = False
        """Another process uses the socket (`requests.Takeover`)."""
        service.connections[self] = None
        # Nobody waits any more for what the client has asked before it closed. If this daemon was
        # stopped for a while, those requests are old, and others may have made newer changes.
        service.poller.add(sock.fileno(), self.on_ready, self.close)

    # --- the socket ---------------------------------------------------------------------------

    def on_ready(self) -> None:
        """Read and write. The poller calls this when the socket has data or can take replies, or
        when the client has closed it."""
        if self._unread:
            self.write()
        if self.is_open and self._wants_more():
            self._read()

    def _read(self) -> None:
        try:
            data = self._receive()
            messages = self._session.receive(data)
        except BlockingIOError:
            return
        except OSError:
            self.close()
            return
        except RemoteError as error:
            self._refuse(error)
            return
        if not data:
            self.close()
        for message in messages:
            if self.is_open:
                self._dispatch(message)
        unfinished_bytes = self._session.unfinished_bytes
        if self.is_open and (unfinished_bytes or self._writes.unfinished_bytes):
            self._writes.received(data, unfinished_bytes)
        self._update_polling()

    def _receive(self) -> bytes:
        """Receive bytes, and the files that come with the hello. The kernel drops all others."""
        size = self._writes.receive_bytes()
        if self._session.client is not None or self._caller.files:
            return self._socket.recv(size)
        data, descriptors, _, _ = socket.recv_fds(self._socket, size, FILES)
        files = []
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
            try:
                files.append(FileIO(descriptor))
            except IsADirectoryError:
                os.close(descriptor)
        self._caller = msgspec.structs.replace(self._caller, files=tuple(files))
        return data

    def write(self) -> None:
        """Write as much of the replies as the socket accepts."""
        if not self.is_open:
            return
        if self._unread:
            try:
                sent = self._socket.send(self._unread)
            except BlockingIOError:
                sent = 0
            except OSError:
                self.close()
                return
            del self._unread[:sent]
            if not self._unread:
                self.deadline = math.inf
                self._has_read.unpark_all()
            elif sent or self.deadline == math.inf:
                self.deadline = self._service.clock.now() + requests.UNREAD_TIMEOUT_S
        self._update_polling()

    def check_writes(self) -> None:
        """Keep a large write from blocking others. The server calls this once a second."""
        self._writes.check(self._socket)

    def _wants_more(self) -> bool:
        """Whether the server should read more requests of this client."""
        is_full = max(self._session.open_bytes, len(self._unread)) >= requests.CLIENT_BYTES_MAX
        must_wait = is_full or self._writes.is_waiting
        return not (must_wait or self._is_draining or self._login_scope or self._is_taken_over)

    def _update_polling(self) -> None:
        """Update the number of bytes that the client holds, and the events to wait for. Runs after
        each read and write. It also closes a draining connection that has nothing left to do."""
        if self._is_draining and not self._requests and not self._unread:
            self.close()
        self._service.budget.record(self, self._session.unfinished_bytes + len(self._unread))
        if self.is_open:
            self._service.poller.watch(
                self._socket.fileno(), reads=self._wants_more(), writes=bool(self._unread)
            )

    # --- closing ------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the connection and cancel its requests. It may be closed already."""
        if not self.is_open:
            return
        self.is_open = False
        service = self._service
        del service.connections[self]
        service.poller.remove(self._socket.fileno())
        service.scheduler.forget(self)
        if self._is_taken_over:
            with contextlib.suppress(OSError):  # the client was faster
                self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        for file in self._caller.files:
            file.close()
        if self._login_scope is not None:
            self._login_scope.cancel()
        pending = self._requests
        self._requests = {}
        for request in pending.values():
            _cancel(request)
        self._session.clear()
        self._unread.clear()
        service.budget.record(self, 0)
        self._writes.close()

    def abort(self, event: str, reason: str) -> None:
        """Close the connection, and log the reason."""
        self._service.log_client(event, self._caller, reason)
        self.close()

    def time_out(self) -> None:
        """Close the connection, because its deadline has passed."""
        if self._session.client is None:
            self._refuse(RemoteError("protocol", "no hello came"))
        else:
            self.abort(
                "control.client.unread",
                f"the client has not read its replies for {requests.UNREAD_TIMEOUT_S:.0f} s",
            )

    def drain(self) -> None:
        """Read no more requests, end streams and waits, and close the connection when the client
        has all its replies."""
        self._is_draining = True
        for request in self._streams_and_waits.values():
            request.scope.cancel()
        self._update_polling()

    def _refuse(self, error: RemoteError) -> None:
        """Send the client the error, if the socket accepts it now, and close the connection."""
        code = Code.UNSUPPORTED if error.cause == "version" else Code.FAILED
        self._close_with(Failure(0, code, str(error)))

    def _close_with(self, failure: Failure) -> None:
        if not self._is_taken_over:
            self._unread += to_bytes(failure)
            self.write()
        self.close()

    # --- the login ----------------------------------------------------------------------------

    def _greet(self, hello: ClientHello) -> None:
        self.deadline = math.inf
        logins = self._service.logins
        credentials = Credentials(
            caller=self._caller, door=self._door, token=hello.token, peer=hello.peer
        )
        if logins is None or logins.is_admin(credentials):
            self._send(self._service.greeting())
            return
        gids = groups_of(self._socket, self._caller)
        log_in = functools.partial(logins.login, msgspec.structs.replace(credentials, gids=gids))
        self._caller = msgspec.structs.replace(self._caller, rights=NO_RIGHTS, peer=hello.peer)
        self._login_scope = trio.CancelScope()
        self._service.scheduler.add(self, functools.partial(self._log_in, log_in))

    async def _log_in(self, log_in: Callable[[], Awaitable[Login]]) -> None:
        """The task of a login."""
        assert self._login_scope is not None
        with self._login_scope:
            try:
                self._login = await log_in()
                self._caller = self._login()
            except Exception as error:  # noqa: BLE001 (a bug in one login must not end the daemon)
                self._reject(error)
        if not self.is_open:
            return
        self._login_scope = None
        self._send(self._service.greeting())
        while self._early and self.is_open:
            self._dispatch(self._early.pop(0))
        self._update_polling()

    def check_login(self) -> None:
        """Update the client's rights. End the streams and waits for which it has none any more, and
        the connection if it has none at all. The server calls this once a second."""
        if self._login is None:
            return
        before = self._caller
        try:
            self._caller = self._login()
        except Refused as error:
            self._reject(error)
            return
        for request in self._streams_and_waits.values() if self._caller != before else ():
            try:
                requests.check_right(request.method, request.params, self._caller)
            except Refused as error:
                request.refusal = error
                request.scope.cancel()
        if (before.files or self._is_taken_over) and self._caller.rights != before.rights:
            self.close()  # `queues.vouch` and the blob server have the old rights

    def _reject(self, error: Exception) -> None:
        """Refuse a client that has not logged in, or whose login has ended."""
        failure = self._failure_of(0, "login", error)
        self._service.log_client("control.login.refused", self._caller, failure.message)
        self._close_with(failure)

    # --- requests -----------------------------------------------------------------------------

    def _dispatch(self, message: Received) -> None:
        if self._login_scope is not None:
            self._early.append(message)
        elif isinstance(message, RawRequest):
            self._service.statistics.requests += 1
            try:
                self._begin(message)
            except (UsageError, Refused) as error:
                self._answered(message.id, requests.failure_of(message.id, error))
        elif isinstance(message, ClientHello):
            self._greet(message)
        else:
            assert isinstance(message, Cancel)
            self._writes.abandon(message.id)
            request = self._requests.get(message.id)
            if isinstance(request, requests.PendingRequest):
                self._answered(request.id, End(request.id))
            if request is not None:
                _cancel(request)

    def _begin(self, request: RawRequest) -> None:
        """Errors: UsageError for wrong parameters, Refused for an unknown method or a missing
        right."""
        service = self._service
        method = request.method
        params = requests.params_of(request, self._caller)
        if is_large_write(method, len(request.params)):
            self._writes.begun(request.id, len(request.params))
        if method in service.turn_handlers:
            ask = requests.PendingRequest(request.id, method, params, self._caller, self)
            self._requests[request.id] = ask
            service.asks.setdefault(service.turn_handlers[method], []).append(ask)
        elif method in service.stream_handlers:
            items = service.stream_handlers[method](params, self._caller)
            work = functools.partial(self._stream_items, request.id, items)
            scope = self._start(request.id, method, work)
            self._streams_and_waits[request.id] = _LongRequest(method, params, scope)
        elif method not in service.handlers:
            raise requests.unknown_method(method)
        else:
            handle = functools.partial(service.handlers[method], params, self._caller)
            scope = self._start(
                request.id, method, functools.partial(self._reply, request.id, handle)
            )
            if METHODS[method].kind == "wait":
                self._streams_and_waits[request.id] = _LongRequest(method, params, scope)

    def _start(
        self, request_id: int, method: str, work: Callable[[], Awaitable[FromServer]]
    ) -> trio.CancelScope:
        """Run a request as a task. The returned scope can cancel it even before the task begins."""
        scope = trio.CancelScope()
        self._requests[request_id] = scope
        self._service.scheduler.add(
            self, functools.partial(self._answer, request_id, method, work, scope)
        )
        return scope

    def awaits(self, ask: requests.PendingRequest) -> bool:
        """Whether the client has not cancelled this request, and is still there."""
        return self._requests.get(ask.id) is ask

    def answer(self, ask: requests.PendingRequest, outcome: requests.Outcome) -> None:
        if self._requests.get(ask.id) is not ask:
            self._service.writes.end_abandoned(self._writes, ask.id)
            return
        if isinstance(outcome, Result):
            self._answered(ask.id, Reply(ask.id, self._visible(outcome)))
        elif isinstance(outcome, Exception):
            self._answered(ask.id, self._failure_of(ask.id, ask.method, outcome))
        else:
            self._start(ask.id, ask.method, functools.partial(self._reply, ask.id, outcome))

    async def _answer(
        self,
        request_id: int,
        method: str,
        work: Callable[[], Awaitable[FromServer]],
        scope: trio.CancelScope,
    ) -> None:
        """The task of a request."""
        with scope:
            try:
                final = await work()
            except Exception as error:  # noqa: BLE001 (a bug in one request must not end the daemon)
                final = self._failure_of(request_id, method, error)
        if scope.cancelled_caught:
            request = self._streams_and_waits.get(request_id)
            refusal = request.refusal if request is not None else None
            final = End(request_id) if refusal is None else requests.failure_of(request_id, refusal)
        self._answered(request_id, final)

    async def _reply(self, request_id: int, handle: Callable[[], Awaitable[Result]]) -> FromServer:
        return Reply(request_id, self._visible(await handle()))

    def _visible(self, result: Result) -> Result | None:
        return result if self._login is None else visible(result, self._caller.usable)

    async def _stream_items(
        self, request_id: int, items: AsyncGenerator[Result | requests.Live | requests.Takeover]
    ) -> FromServer:
        async with aclosing(items) as stream:
            async for item in stream:
                if isinstance(item, requests.Takeover):
                    await self._hand_over(request_id, item)
                elif not isinstance(item, Result):
                    await item(functools.partial(self._push, request_id))
                elif (shown := self._visible(item)) is not None:
                    self._send(Item(request_id, shown))
                while self._unread:
                    await self._has_read.park()
        return End(request_id)

    async def _hand_over(self, request_id: int, takeover: requests.Takeover) -> None:
        if len(self._requests) > 1:
            raise UsageError("this request needs a connection of its own")
        self._send(Item(request_id, takeover.item))
        self._is_taken_over = True
        try:
            self.write()
            if self.is_open:
                await takeover.serve(self._socket, self._caller)
        finally:
            self.close()

    def _push(self, request_id: int, item: msgspec.Raw) -> bool:
        """Nothing else would go with the item, so it does not wait for the end of the turn."""
        shown: object = item
        if self._login is not None:
            kind = METHODS[self._streams_and_waits[request_id].method].result
            shown = self._visible(msgspec.msgpack.decode(item, type=kind))
        data = to_bytes(Item(request_id, shown))
        if not self._unread:
            with contextlib.suppress(OSError):  # `write` meets the same error
                data = data[self._socket.send(data) :]
        if data:
            self._unread += data
            self.write()
        return not data

    def _answered(self, request_id: int, final: FromServer) -> None:
        self._requests.pop(request_id, None)
        self._streams_and_waits.pop(request_id, None)
        self._session.answered(request_id)
        if request_id in self._writes.unanswered:
            self._writes.answered(request_id)
        if isinstance(final, Failure) and final.code is Code.PERMISSION:
            self._service.log_refusal(self._caller, final)
        try:
            self._send(final)
        except Exception as error:  # noqa: BLE001 (nor must a reply that cannot be encoded)
            self._service.log_bug("encode", error)
            self._send(Failure(request_id, Code.FAILED, INTERNAL))

    def _failure_of(self, request_id: int, method: str, error: Exception) -> Failure:
        if isinstance(error, (UsageError, Refused, OutcomeUnknown, LocalError, RemoteError)):
            failure = requests.failure_of(request_id, error)
            if failure.code is Code.NOT_QUORATE:
                self._service.statistics.not_quorate += 1
            return failure
        self._service.log_bug(method, error)
        return Failure(request_id, Code.FAILED, INTERNAL)

    def _send(self, message: FromServer) -> None:
        """Queue a message. The server writes all messages of one turn together. Write them now if
        no other reply can join them, or if they are many: a turn may answer thousands."""
        if not self.is_open:
            return
        self._unread += to_bytes(message)
        if not self._requests or len(self._unread) >= requests.CLIENT_BYTES_MAX:
            self.write()
        elif self not in self._service.unwritten:
            self._service.unwritten[self] = None
            self._service.has_unwritten.set()


def _cancel(request: trio.CancelScope | requests.PendingRequest) -> None:
    """The client waits no longer for the reply."""
    if request.cancel is not None:
        request.cancel()
