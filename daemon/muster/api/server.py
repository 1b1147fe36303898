"""Accept connections, make the TLS handshake, and pass each to the relay or to hypercorn.

hypercorn's own `serve` would leave no place for a second protocol, nor for limits before the
handshake. So this uses its classes for one connection and for the lifespan.
"""

from __future__ import annotations

import functools
import math
import re
import socket
import traceback
from typing import Any, Final, cast

import h11
import hypercorn.config
import hypercorn.logging
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.events import Event, RawData, Updated
from hypercorn.protocol.h11 import H11Protocol
from hypercorn.trio.lifespan import Lifespan
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from muster.api.connections import ClientConnection, ClientConnections
from muster.api.exchange import Exchange
from muster.api.logins import Logins
from muster.api.prepared import RELAY_PROTOCOL, Prepared, tls_context
from muster.api.relay import LOST, RECEIVE_BYTES, Relay, greet
from muster.base.logs import Logger, log_notify
from muster.base.net.tcp import KEEP_ALIVE_OPTIONS
from muster.base.notices import NOTIFY_PERIOD_S, RateLimitedNotices
from muster.base.world import Clock
from muster_protocol.access.tokens import without_tokens
from muster_protocol.effects import Notify
from muster_protocol.errors import LocalError, RemoteError
from muster_protocol.types import Severity

HEADER_BYTES_MAX: Final = 16 * 1024
"""A request's line and headers: twice what common proxies allow."""

DRAIN_TIMEOUT_S: Final = 2.0
"""How long a server that stops waits for open requests. Watches never end by themselves."""

DRAIN_POLL_INTERVAL_S: Final = 0.02

_TLS_HANDSHAKE: Final = b"\x16"
"""The first byte that a TLS client sends."""

_NO_DATA: Final = RawData(b"")

_USE_TLS: Final = b"This is muster-api, which speaks only TLS: use https://\n"
_PLAIN_REPLY: Final = (
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n"
    b"content-length: %d\r\n\r\n%s" % (len(_USE_TLS), _USE_TLS)
)

_ORIGIN: Final = re.compile(rb"\Ahttps?://[^/?]*/?", re.IGNORECASE)


class _RequestParser(h11.Connection):
    """Drops the header `Upgrade`, for which hypercorn would switch to HTTP/2 or WebSocket. Also
    reduces a target that is a whole URL to its path and query (RFC 9112, 3.2.2)."""

    def next_event(self) -> h11.Event | type[h11.NEED_DATA] | type[h11.PAUSED]:
        event = super().next_event()
        if not isinstance(event, h11.Request):
            return event
        headers = [(name, value) for name, value in event.headers if name != b"upgrade"]
        target = _ORIGIN.sub(b"/", event.target)
        if target == event.target and len(headers) == len(event.headers):
            return event
        return h11.Request(
            method=event.method, target=target, headers=headers, http_version=event.http_version
        )


class _HttpConnection(TCPServer):
    """Leaves the timeouts to the connection's `ClientConnection`."""

    async def protocol_send(self, event: Event) -> None:
        """Skip the idle timer, and the empty write at the end of a response: each costs a request
        several turns of the loop."""
        if not isinstance(event, Updated) and event != _NO_DATA:
            await super().protocol_send(event)

    async def _read_data(self) -> None:
        """End with the input. hypercorn would wait for its idle timer, and so hold the slot."""
        http = self.protocol.protocol
        assert isinstance(http, H11Protocol)  # the handshake offers no HTTP/2
        http.connection = _RequestParser(h11.SERVER, HEADER_BYTES_MAX)
        await super()._read_data()
        raise trio.BrokenResourceError("the connection has ended")


class Server:
    """Serves `app` and the relay on one port."""

    def __init__(self, prepared: Prepared, app: ASGIApp, clock: Clock, logger: Logger) -> None:
        self._app = app
        self._clock = clock
        self._logger = logger
        self._path = prepared.socket
        self._tls = tls_context(prepared.pem)
        self._connections = ClientConnections(prepared.api)
        ask = functools.partial(greet, prepared.socket, clock)
        self._logins = Logins(clock, ask, prepared.api.requests_per_s_max)
        self._notices = RateLimitedNotices(clock, functools.partial(log_notify, logger))
        self._config = _hypercorn_config(self)
        self._context = WorkerContext(max_requests=None)
        self._state: dict[str, Any] = {}
        self._accepting = trio.CancelScope()

    def reload(self, prepared: Prepared) -> None:
        """Take over the certificate and the limits. Open connections stay."""
        self._tls = tls_context(prepared.pem)
        self._connections.settings = prepared.api
        self._logins.requests_per_s = prepared.api.requests_per_s_max

    def stop(self) -> None:
        """Make `run` return."""
        self._accepting.cancel()

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Errors: LocalError if the address is not available."""
        listeners = await self._listen()
        lifespan = Lifespan(ASGIWrapper(cast("Any", self._app)), self._config, self._state)
        async with trio.open_nursery() as background:
            await background.start(lifespan.handle_lifespan)
            await lifespan.wait_for_startup()
            background.start_soon(self._flush_notices)
            async with trio.open_nursery() as connections:
                task_status.started()
                with self._accepting:
                    await trio.serve_listeners(self._serve, listeners, handler_nursery=connections)
                with self._clock.move_on_after(DRAIN_TIMEOUT_S):
                    while self._logins.has_open_requests:
                        await self._clock.sleep(DRAIN_POLL_INTERVAL_S)
                self._connections.end_all()
                connections.cancel_scope.cancel()
            await lifespan.wait_for_shutdown()
            background.cancel_scope.cancel()

    def log_bug(self) -> None:
        """Log the exception that is being handled. Its text may quote a request."""
        fields = {"traceback": without_tokens(traceback.format_exc(-8))}
        self._notices.report("bug", Notify("api.internal-error", Severity.ERROR, fields))

    async def _listen(self) -> list[trio.SocketListener]:
        api = self._connections.settings
        try:
            return await trio.open_tcp_listeners(api.port, host=api.bind or None)
        except OSError as error:
            where = f"port {api.port} of {api.bind or 'all addresses'}"
            raise LocalError(f"cannot listen on {where}: {error.strerror}") from error

    async def _flush_notices(self) -> None:
        try:
            while True:
                await self._clock.sleep(NOTIFY_PERIOD_S)
                self._notices.flush()
        finally:
            self._notices.flush()

    async def _serve(self, stream: trio.SocketStream) -> None:
        try:
            host = stream.socket.getpeername()[0]
            for level, option, value in KEEP_ALIVE_OPTIONS:
                stream.setsockopt(level, option, value)
        except OSError:  # reset before we accepted it
            return
        connection = ClientConnection(host, self._clock, stream.socket.close)
        if displaced := self._connections.add(connection):
            self._refused(displaced, "crowd", "too many connections without a valid token")
        try:
            with connection.scope:
                await self._dispatch(stream, connection)
        except* LOST:
            self._logger.debug("api.client.lost", peer=host)
        except* RemoteError:
            self._refused(connection, "protocol", "its frames are not muster's protocol")
        except* Exception:  # noqa: BLE001 (a bug in one connection must not end the others)
            self.log_bug()
        finally:
            self._connections.end(connection)

    async def _dispatch(self, stream: trio.SocketStream, connection: ClientConnection) -> None:
        first = await stream.socket.recv(1, socket.MSG_PEEK)
        if not first:  # a load balancer's check
            return
        if first != _TLS_HANDSHAKE:
            self._refused(connection, "plain", "it does not speak TLS")
            await stream.send_all(_PLAIN_REPLY)
            await stream.send_eof()
            await stream.receive_some(RECEIVE_BYTES)  # unread input would cause a reset
            return
        tls = trio.SSLStream(stream, self._tls, server_side=True, https_compatible=True)
        await tls.do_handshake()
        if tls.selected_alpn_protocol() == RELAY_PROTOCOL:
            refusal = await Relay(tls, connection, self._connections, self._logins).run(self._path)
            if refusal is not None:
                self._refused(connection, f"relay {refusal.code}", refusal.message)
            return
        app = ASGIWrapper(cast("Any", functools.partial(self._request, connection)))
        await _HttpConnection(app, self._config, self._context, self._state, tls).run()

    async def _request(
        self, connection: ClientConnection, scope: Scope, receive: Receive, send: Send
    ) -> None:
        if scope["http_version"] == "2":  # the limits assume one request at a time
            await PlainTextResponse("muster-api speaks HTTP/1.1\n", 505)(scope, receive, send)
        else:
            exchange = Exchange(receive, send, self._logins, self._clock)
            try:
                await exchange.run(self._app, scope, connection, self._connections)
            finally:  # a client may hang up as soon as it has its response
                if exchange.refusal:
                    self._refused(connection, f"http {exchange.status}", exchange.refusal)

    def _refused(self, connection: ClientConnection, kind: str, reason: str) -> None:
        """Log a refusal, once a minute for each kind."""
        fields = {"peer": connection.host, "why": without_tokens(reason)}
        self._notices.report(kind, Notify("api.client.refused", Severity.WARNING, fields))


def _hypercorn_config(server: Server) -> hypercorn.config.Config:
    """hypercorn writes no log of its own, because a request's line may hold a token."""

    class Log(hypercorn.logging.Logger):
        async def exception(self, *_arguments: Any, **_fields: Any) -> None:
            server.log_bug()

    config = hypercorn.config.Config()
    config.logger_class = Log
    config.errorlog = None
    config.include_server_header = False
    config.h2_max_concurrent_streams = 1
    config.keep_alive_timeout = math.inf
    config.keep_alive_max_requests = 1_000_000
    return config
