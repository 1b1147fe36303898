"""A client outside the hosts, which keeps a service busy and writes down each request."""

from __future__ import annotations

import functools
import http.client
import json
import socket
import ssl
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NamedTuple

from hostkit.ledger import Ledger, Request

ERRORS: Final = (OSError, http.client.HTTPException, json.JSONDecodeError)
CONNECT_TIMEOUT_S: Final = 2.0


class Visitor:
    """Calls `send` with a new token each time, until it is closed. It never repeats a request.

    `send` returns the answer, or raises one of `errors`. Any other exception is a bug, which
    `close` raises again. `tokens`: by default, 32 random hexadecimal digits.
    """

    def __init__(
        self,
        send: Callable[[Any], Any],
        service: str = "",
        ledger: Ledger | None = None,
        *,
        interval_s: float = 0.1,
        threads: int = 1,
        tokens: Iterator[Any] | None = None,
        errors: tuple[type[BaseException], ...] = ERRORS,
    ) -> None:
        self.service = service
        self.ledger = Ledger() if ledger is None else ledger
        self._send = send
        self._interval_s = interval_s
        self._tokens = tokens or iter(lambda: uuid.uuid4().hex, None)
        self._errors = errors
        self._is_closed = threading.Event()
        self._pool = ThreadPoolExecutor(threads)
        self._loops = [self._pool.submit(self._loop) for _ in range(threads)]

    def _loop(self) -> None:
        while not self._is_closed.is_set():
            token, began = next(self._tokens), time.time()
            try:
                result = {"answer": self._send(token)}
            except self._errors as error:
                result = {"error": repr(error)}
            self.ledger.append(Request(self.service, token, began, time.time(), **result))
            self._is_closed.wait(self._interval_s)

    def close(self) -> None:
        """Wait for the requests that are under way."""
        self._is_closed.set()
        self._pool.shutdown()
        for loop in self._loops:
            loop.result()

    def __enter__(self) -> Ledger:
        return self.ledger

    def __exit__(self, *_: object) -> None:
        self.close()


class Response(NamedTuple):
    text: str
    headers: http.client.HTTPMessage
    certificate: str
    """Its serial number; "" without TLS."""

    def json(self) -> Any:
        return json.loads(self.text)


@functools.cache
def _trusting(authority: str) -> ssl.SSLContext:
    """A new context costs more CPU time than a request. Python resumes no sessions by itself."""
    return ssl.create_default_context(cadata=authority)


class Website:
    """A site as Python's own HTTP client sees it. `name`: its host name, which resolves to
    `address`. `authority`: the one certificate to trust, as PEM; without it, there is no TLS. With
    `keeps_alive`, only one thread may use it."""

    def __init__(
        self,
        address: str,
        port: int = 0,
        *,
        name: str = "",
        authority: str = "",
        timeout_s: float = 8.0,
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
        keeps_alive: bool = False,
    ) -> None:
        self._address = address, port or (443 if authority else 80)
        self._name = name or address
        self._tls = _trusting(authority) if authority else None
        self._timeout_s = timeout_s
        self._connect_timeout_s = min(connect_timeout_s, timeout_s)
        self._keeps_alive = keeps_alive
        self._open: socket.socket | None = None

    def get(self, path: str) -> Response:
        return self.request("GET", path)

    def post(self, path: str, body: bytes | None = None, **headers: str) -> Response:
        return self.request("POST", path, body, **headers)

    def request(
        self, method: str, path: str, body: bytes | None = None, **headers: str
    ) -> Response:
        """Errors: `ERRORS`, also for each status but 200 and 201."""
        connection = http.client.HTTPConnection(self._name)
        connection.sock, self._open = self._open or self._connect(), None
        try:
            serial = connection.sock.getpeercert()["serialNumber"] if self._tls else ""
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
            if response.status not in (http.client.OK, http.client.CREATED):
                raise http.client.HTTPException(f"status {response.status}: {text[:300]}")
            if self._keeps_alive:
                self._open, connection.sock = connection.sock, None
            return Response(text, response.headers, serial)
        finally:
            connection.close()

    def _connect(self) -> socket.socket:
        plain = socket.create_connection(self._address, self._connect_timeout_s)
        plain.settimeout(self._timeout_s)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # a dead host resets nothing
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_NODELAY):
            plain.setsockopt(socket.IPPROTO_TCP, option, 1)
        return self._tls.wrap_socket(plain, server_hostname=self._name) if self._tls else plain

    def close(self) -> None:
        if self._open is not None:
            self._open.close()
