"""Checks that a backend answers by HTTP.

A connection alone proves nothing: Podman holds each published port with a socket on which nobody
accepts, and the kernel completes handshakes for it. Any status counts, since only the program's own
health check knows which one is right.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
import trio

from muster.base.world import Clock
from muster.ingress.haproxy import source_for
from muster_protocol.control.routes import BackendRow, RouteRow

INTERVAL_S: Final = 7.5
TIMEOUT_S: Final = 6.0
"""`scheduler.downtime` counts on the sum of both."""

RETRY_INTERVAL_S: Final = 1.0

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


class BackendProbes:
    """Probes each backend once, however many routes lead to it."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._routes: Sequence[RouteRow] = ()
        self._source = ""
        self._states: dict[BackendRow, _State] = {}

    def follow(self, routes: Sequence[RouteRow], source: str = "") -> None:
        """Probe their backends from now on. `source`: the address of this host in the cluster."""
        self._routes = routes
        self._source = source
        names = {backend: row.name for row in routes for backend in row.backends}
        self._states = {backend: self._states.get(backend) or _State() for backend in names}
        for backend, name in names.items():
            self._states[backend].name = name.replace("*", "muster-ingress")

    @property
    def unanswered(self) -> set[BackendRow]:
        """The backends whose hosts have neither accepted nor refused the newest probe."""
        failures = ((backend, state.failure) for backend, state in self._states.items())
        return {each for each, x in failures if x and not (x.takes_requests or x.is_refused)}

    def unreachable(self) -> dict[str, str]:
        """The names and paths whose requests fail, each with the reason."""
        found = {}
        for row in self._routes:
            failures = [x for each in row.backends if (x := self._states[each].failure)]
            have_all_failed = len(failures) == len(row.backends)
            if reasons := [x.reason for x in failures if have_all_failed or x.takes_requests]:
                found[row.prefix] = min(reasons)
        return found

    async def run(self) -> None:
        """Start the probes that are due, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                for backend, state in self._states.items():
                    if self._clock.now() >= state.due_at:
                        state.due_at = math.inf
                        nursery.start_soon(self._probe, backend, state)
                await self._clock.sleep(RETRY_INTERVAL_S)

    async def _probe(self, backend: BackendRow, state: _State) -> None:
        state.failure = await probe(state.name, backend, self._source, self._clock)
        state.due_at = self._clock.now() + (RETRY_INTERVAL_S if state.failure else INTERVAL_S)


class _State(msgspec.Struct):
    """`name`: one of its host names. `due_at`: infinite while a probe runs."""

    name: str = ""
    failure: Failure | None = None
    due_at: float = -math.inf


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
