"""The outside clients of `stacks`, and the verdict on their records. No code is muster's."""

from __future__ import annotations

import collections
import hashlib
import http.client
import json
import socket
import ssl
import time
import uuid
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from systemd.background import Background

CALLS: Final = {"front": "stock"}
REQUEST_TIMEOUT_S: Final = 130.0
"""Longer than the ingress holds a request."""
PAUSE_S: Final = 0.1


class Request(NamedTuple):
    """`path` is unique. Each has an `answer` or an `error`."""

    site: str
    method: str
    path: str
    began: float
    ended: float
    answer: Mapping[str, Any] = {}
    serial: str = ""
    error: str = ""


class Excuse(NamedTuple):
    """Requests to these sites may fail if they were under way at some moment of this period."""

    sites: Collection[str]
    began: float
    ended: float

    def covers(self, request: Request) -> bool:
        overlaps = request.began <= self.ended and request.ended >= self.began
        return overlaps and request.site in self.sites


def body_of(path: str) -> bytes:
    return path.encode() * 600


def ledger_line(path: str) -> str:
    return f"{path} {hashlib.sha256(body_of(path)).hexdigest()}"


class Visitor(Background):
    """Sends GETs and POSTs to one site, and never retries."""

    def __init__(
        self, site: str, address: str, context: ssl.SSLContext, *, keeps_alive: bool
    ) -> None:
        self.site = site
        self.requests: list[Request] = []
        self._address = address
        self._context = context
        self._keeps_alive = keeps_alive
        self._connection = http.client.HTTPConnection(f"{site}.test")
        super().__init__()

    def _run(self) -> None:
        while not self._is_closed.wait(PAUSE_S):
            method = "POST" if len(self.requests) % 3 else "GET"
            path = f"/{self.site}/{uuid.uuid4().hex}"
            began = time.monotonic()
            try:
                result = self._ask(method, path)
            except (OSError, ValueError, http.client.HTTPException) as error:
                result = {"error": repr(error)}
            if "error" in result or not self._keeps_alive:
                self._connection.close()
            self.requests.append(
                Request(self.site, method, path, began, time.monotonic(), **result)
            )
        self._connection.close()

    def _ask(self, method: str, path: str) -> dict[str, Any]:
        connection = self._connection
        connection.sock = connection.sock or self._connect()
        serial = connection.sock.getpeercert()["serialNumber"]
        connection.request(method, path, body_of(path) if method == "POST" else None)
        response = connection.getresponse()
        body = response.read()
        if response.status != 200:
            return {"error": f"status {response.status}: {body[:80]!r}"}
        return {"answer": json.loads(body), "serial": serial}

    def _connect(self) -> ssl.SSLSocket:
        plain = socket.create_connection((self._address, 443), 5)
        plain.settimeout(REQUEST_TIMEOUT_S)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # a dead host resets nothing
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_NODELAY):
            plain.setsockopt(socket.IPPROTO_TCP, option, 1)
        return self._context.wrap_socket(plain, server_hostname=self._connection.host)


def violations(
    requests: Sequence[Request], ledgers: Mapping[str, Sequence[str]], excuses: Sequence[Excuse]
) -> Iterator[str]:
    """All broken promises. `ledgers`: the lines that each site has written."""
    for site, lines in ledgers.items():
        for path, count in collections.Counter(line.split()[0] for line in lines).items():
            if count > 1:
                yield f"POST {path} arrived {count} times"
            if not path.startswith(f"/{site}/"):
                yield f"POST {path} arrived at {site}"
    arrived = {line for lines in ledgers.values() for line in lines}
    serials: dict[str, str] = {}
    for each in requests:
        what = f"{each.method} {each.path}"
        if each.error:
            if not any(excuse.covers(each) for excuse in excuses):
                yield f"{what} failed from {each.began:.2f} to {each.ended:.2f}: {each.error}"
            continue
        called = each.answer.get("called", {})
        if (each.answer["site"], called.get("site")) != (each.site, CALLS.get(each.site)):
            yield f"{what} got another site's answer: {each.answer}"
        if "sick" in (each.answer["release"], called.get("release")):
            yield f"{what} reached a version that was rolled back"
        if each.method == "POST" and ledger_line(each.path) not in arrived:
            yield f"{what} was answered, but its body has not arrived intact"
        if serials.setdefault(each.site, each.serial) != each.serial:
            yield f"{what} got another certificate"
