"""A read-only HTTP listener on loopback: `/metrics`, `/healthz`, `/readyz`, and a status page.

Each connection serves one request, read by h11. The Host header must name a loopback address, so
that a page in a browser cannot read the replies through a name that it points here (DNS rebinding).
Browsers always send this header. HTTP/1.0 does not need it, and health checks leave it out.
"""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

import h11
import trio

from muster.control.requests import CostLimitedCache, bug_notice
from muster_protocol.effects import Notify

if TYPE_CHECKING:
    from muster.base.endpoints import ByteStream, StreamListener
    from muster.base.world import Clock

REQUEST_TIMEOUT_S: Final = 10.0
REQUEST_BYTES_MAX: Final = 16 * 1024
CONNECTIONS_MAX: Final = 64
"""Enough for a scraper and some probes. Beyond it the server closes the oldest connection. A
reply takes milliseconds, so the oldest is a client that connected and sends nothing."""


@dataclass(frozen=True, slots=True)
class Page:
    """A response body. `policy`: its Content-Security-Policy, if it is for a browser."""

    status: int
    content_type: str
    body: bytes
    is_sent: bool = True
    """False for a HEAD request: the client gets only the headers."""
    policy: str = ""


def json_page(status: int, value: dict[str, Any]) -> Page:
    """A small JSON object."""
    return Page(status, "application/json", json.dumps(value).encode() + b"\n")


class HttpServer:
    """Serves a table of paths. It logs a bug in one request, and goes on. `slow_pages`: those that
    wait for other nodes, and limit by themselves how often they are made. They get the query."""

    def __init__(
        self,
        *,
        clock: Clock,
        pages: dict[str, Callable[[], Page]],
        notify: Callable[[Notify], None],
        slow_pages: Mapping[str, Callable[[str], Awaitable[Page]]] | None = None,
    ) -> None:
        self._clock = clock
        self._pages = {path: CostLimitedCache(clock, make) for path, make in pages.items()}
        self._slow_pages = slow_pages or {}
        self._notify = notify
        self._connections: dict[trio.CancelScope, None] = {}
        """The oldest first."""
        self.requests = 0
        self.dropped = 0

    async def run(self, listener: StreamListener) -> None:
        """Answer HTTP requests until cancelled or until the listener is closed."""
        async with trio.open_nursery() as nursery:
            while True:
                try:
                    stream = await listener.accept()
                except trio.ClosedResourceError:
                    return
                if len(self._connections) >= CONNECTIONS_MAX:
                    self.dropped += 1
                    oldest = next(iter(self._connections))
                    del self._connections[oldest]
                    oldest.cancel()
                scope = trio.CancelScope()
                self._connections[scope] = None
                nursery.start_soon(self._serve, stream, scope)

    async def _serve(self, stream: ByteStream, scope: trio.CancelScope) -> None:
        try:
            with scope, self._clock.move_on_after(REQUEST_TIMEOUT_S):
                await self._answer(stream)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self.dropped += 1
        except Exception as error:  # noqa: BLE001 (a bug in one request must not end the daemon)
            self._notify(bug_notice("HTTP a request", error))
        finally:
            self._connections.pop(scope, None)
            with trio.CancelScope(shield=True):
                await stream.aclose()

    async def _answer(self, stream: ByteStream) -> None:
        connection = h11.Connection(h11.SERVER, max_incomplete_event_size=REQUEST_BYTES_MAX)
        try:
            page = await self._page(connection, stream)
        except h11.RemoteProtocolError as error:
            page = json_page(error.error_status_hint, {"error": "bad request"})
        if page is None:
            return
        self.requests += 1
        headers = [
            ("content-type", page.content_type),
            ("content-length", str(len(page.body))),
            ("cache-control", "no-store"),
            ("connection", "close"),
        ]
        if page.policy:
            headers.append(("content-security-policy", page.policy))
        if connection.our_state not in (h11.IDLE, h11.SEND_RESPONSE):
            return
        response = h11.Response(status_code=page.status, headers=headers)
        body = page.body if page.is_sent else b""
        await stream.send_all(
            (connection.send(response) or b"")
            + (connection.send(h11.Data(data=body)) or b"")
            + (connection.send(h11.EndOfMessage()) or b"")
        )

    async def _page(self, connection: h11.Connection, stream: ByteStream) -> Page | None:
        while True:
            event = connection.next_event()
            if event is h11.NEED_DATA:
                connection.receive_data(await stream.receive_some(REQUEST_BYTES_MAX))
            elif isinstance(event, h11.Request):
                return replace(await self._respond(event), is_sent=event.method != b"HEAD")
            else:
                return None

    async def _respond(self, request: h11.Request) -> Page:
        host = dict(request.headers).get(b"host")
        if host is not None and not _is_loopback_host(host.decode("ascii", errors="replace")):
            return json_page(
                421, {"error": ("this address answers requests from its own host only")}
            )
        if request.method not in (b"GET", b"HEAD", b"OPTIONS"):  # HAProxy checks by OPTIONS
            return json_page(405, {"error": "read-only"})
        path, _, query = request.target.decode("ascii", errors="replace").partition("?")
        page = self._pages.get(path)
        slow_page = self._slow_pages.get(path)
        try:
            if slow_page is not None:
                return await slow_page(query)
            if page is not None:
                return page.get()
        except Exception as error:  # noqa: BLE001 (as in `_serve`)
            self._notify(bug_notice(f"HTTP {path}", error))
            return json_page(500, {"error": "internal error; see the daemon's log"})
        return json_page(404, {"error": "no such page", "pages": [*self._slow_pages, *self._pages]})


def _is_loopback_host(host: str) -> bool:
    """Whether a Host header names a loopback address or localhost."""
    name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
    if name == "localhost":
        return True
    try:
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False
