"""Checks that a backend answers by HTTP.

A connection alone proves nothing: Podman holds each published port with a socket on which nobody
accepts, and the kernel completes handshakes for it. Any status counts, since only the program's own
health check knows which one is right.
"""

from __future__ import annotations

import contextlib
import os
from typing import Final, NamedTuple

import trio

from muster.base.world import Clock
from muster.ingress.haproxy import source_for
from muster_protocol.control.routes import BackendRow

INTERVAL_S: Final = 7.5
TIMEOUT_S: Final = 6.0
"""`scheduler.downtime` counts on the sum of both."""

METHODS: Final = ("OPTIONS", "HEAD")
"""Most applications answer the first without rendering a page. Some servers close the connection
on a method that they do not expect."""

REQUEST: Final = (
    "{method} / HTTP/1.1\r\nHost: {name}\r\nUser-Agent: muster-ingress\r\n"
    "X-Forwarded-Proto: https\r\nConnection: close\r\n\r\n"
)
RESPONSE: Final = b"HTTP/1."

DRAIN_TIMEOUT_S: Final = 0.2
"""The rest of a response is read for so long, because many servers log a reset as an error."""


class Failure(NamedTuple):
    """`takes_requests`: it accepts connections, so HAProxy does not turn to another backend.
    `is_refused`: its host has answered that the port is closed."""

    reason: str
    takes_requests: bool
    is_refused: bool = False


async def probe(name: str, backend: BackendRow, source: str, clock: Clock) -> Failure | None:
    """None if the backend of the route `name` answers. `source`: this host's address."""
    where = f"port {backend.port} of {backend.node}"
    family = trio.socket.AF_INET6 if ":" in backend.host else trio.socket.AF_INET
    failure = Failure(f"the ingress cannot connect to {where}: no answer", takes_requests=False)
    with clock.move_on_after(TIMEOUT_S):
        for method in METHODS:
            try:
                with trio.socket.socket(family) as connection:
                    if bound := source_for(backend, source):
                        await connection.bind((bound, 0))
                    await connection.connect((backend.host, backend.port))
                    reason = f"{where} accepts connections, but gives no HTTP response"
                    failure = Failure(reason, takes_requests=True)
                    request = REQUEST.format(method=method, name=name).encode()
                    if await _answers(trio.SocketStream(connection), request, clock):
                        return None
            except OSError as error:
                cause = os.strerror(error.errno or 0).lower()
                reason = f"the ingress cannot connect to {where}: {cause}"
                is_refused = isinstance(error, ConnectionRefusedError)
                return Failure(reason, takes_requests=False, is_refused=is_refused)
    return failure


async def _answers(stream: trio.abc.Stream, request: bytes, clock: Clock) -> bool:
    head = b""
    with contextlib.suppress(trio.BrokenResourceError):  # what has arrived until then counts
        await stream.send_all(request)
        while len(head) < len(RESPONSE) and (chunk := await stream.receive_some()):
            head += chunk
        with clock.move_on_after(DRAIN_TIMEOUT_S):
            async for _ in stream:
                pass
    return head.startswith(RESPONSE)
