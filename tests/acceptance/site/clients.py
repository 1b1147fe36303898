"""The clients outside the hosts: a visitor for each service, and a watcher of each status."""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
import ssl
import time
import uuid
from typing import Any, Final

from acceptance.site.hosts import DATABASE, INGRESS, Host
from acceptance.site.records import STACKS, Records, Request, Status
from systemd.background import Background

ERRORS: Final = (OSError, ValueError, http.client.HTTPException)
CONNECT_TIMEOUT_S: Final = 1.0
REQUEST_TIMEOUT_S: Final = 8.0
"""The ingress holds a request for longer. A visitor gives up, and sends a new one."""
REQUEST_INTERVAL_S: Final = 0.5
STATUS_INTERVAL_S: Final = 1.0
STATUS_PORT: Final = 7412


def ask(
    context: ssl.SSLContext,
    service: str,
    token: str = "",
    *,
    timeout_s: float,
    address: str = INGRESS,
) -> Any:
    """Send a token through the ingress, or without one, list the tokens. Errors: `ERRORS`."""
    name = f"{service if service in STACKS else 'front'}.test"
    with contextlib.closing(http.client.HTTPConnection(name)) as connection:
        plain = socket.create_connection((address, 443), CONNECT_TIMEOUT_S)
        plain.settimeout(timeout_s)
        connection.sock = context.wrap_socket(plain, server_hostname=name)
        connection.request("POST" if token else "GET", f"/{service}/{token}")
        response = connection.getresponse()
        body = response.read()
    if response.status != http.client.OK:
        raise http.client.HTTPException(f"status {response.status}: {body[:300]!r}")
    return json.loads(body)


class Visitor(Background):
    """Sends new tokens to one service, and never repeats one."""

    def __init__(self, service: str, context: ssl.SSLContext, records: Records) -> None:
        self._service = service
        self._context = context
        self._records = records
        super().__init__()

    def _run(self) -> None:
        while not self._is_closed.wait(REQUEST_INTERVAL_S):
            token = uuid.uuid4().hex
            began = time.time()
            try:
                answer = ask(self._context, self._service, token, timeout_s=REQUEST_TIMEOUT_S)
                result = {"answer": answer}
            except ERRORS as error:
                result = {"error": repr(error)}
            request = Request(self._service, token, began, time.time(), **result)
            self._records.requests.append(request)


class Watcher(Background):
    """Records the verdict of a host's `muster status`, which its /readyz repeats."""

    def __init__(self, host: Host, records: Records) -> None:
        self._host = host
        self._records = records
        super().__init__()

    def _run(self) -> None:
        while not self._is_closed.wait(STATUS_INTERVAL_S):
            began = time.time()
            try:
                verdict = self._verdict()
            except ERRORS:
                verdict = "no answer"
            addresses = self._host.proc("net/fib_trie").split()
            has = INGRESS in addresses, DATABASE in addresses
            self._records.statuses.append(Status(self._host.name, began, verdict, *has))

    def _verdict(self) -> str:
        connection = http.client.HTTPConnection("127.0.0.1", STATUS_PORT, timeout=2)
        with contextlib.closing(connection):
            with self._host.network():
                connection.connect()
            connection.request("GET", "/readyz")
            return json.load(connection.getresponse())["verdict"]
