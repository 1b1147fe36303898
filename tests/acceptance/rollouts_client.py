"""The outside world of `acceptance.rollouts`: a client with a ledger, and a receiver of alerts.

They share no code with muster. The client sends at a steady rate, whether or not it gets answers,
each request on a new connection. It never retries. Every second request is a write.
"""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Final, NamedTuple

RATE: Final = 50
"""Requests a second."""

TIMEOUT_S: Final = 5.0
"""A request has failed if it waits for so long."""


class Entry(NamedTuple):
    """One request. `version`: of the service that answered. `error`: "" after status 200."""

    number: int
    address: str
    sent: float
    done: float
    version: str
    error: str

    @property
    def is_write(self) -> bool:
        return self.number % 2 == 0


class Client:
    """Sends to these addresses in turn. Its sockets are in the network of the thread that calls
    `sending` or `missing`."""

    def __init__(self, addresses: Sequence[str], port: int) -> None:
        self._addresses = addresses
        self._port = port
        self._requests: list[Future[Entry]] = []

    @contextlib.contextmanager
    def sending(self) -> Iterator[None]:
        stopped = threading.Event()
        thread = threading.Thread(target=self._send_until, args=(stopped,))
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()

    def _send_until(self, stopped: threading.Event) -> None:
        due = time.monotonic()
        with ThreadPoolExecutor(int(RATE * TIMEOUT_S) + 1) as pool:
            while not stopped.wait(due - time.monotonic()):
                self._requests.append(pool.submit(self._send, len(self._requests)))
                due = max(due + 1 / RATE, time.monotonic())

    def _send(self, number: int) -> Entry:
        address = self._addresses[number % len(self._addresses)]
        sent = time.monotonic()
        version = ""
        try:
            with self._connection(address) as connection:
                if number % 2:
                    connection.request("GET", "/")
                else:
                    connection.request("POST", "/", str(number))
                response = connection.getresponse()
                version = response.headers.get("x-version", "")
                response.read()
            error = "" if response.status == 200 else f"status {response.status}"
        except (OSError, http.client.HTTPException) as failure:
            error = str(failure)
        return Entry(number, address, sent, time.monotonic(), version, error)

    def _connection(self, address: str) -> contextlib.closing[http.client.HTTPConnection]:
        connection = http.client.HTTPConnection(address, self._port, timeout=TIMEOUT_S)
        return contextlib.closing(connection)

    @property
    def count(self) -> int:
        """The number of the next request."""
        return len(self._requests)

    def entries(self, first: int = 0) -> list[Entry]:
        """All requests from this one on that are sent by now. Waits for their ends."""
        return [request.result() for request in self._requests[first:]]

    def is_served(self) -> bool:
        """Whether all requests of the next half second succeed."""
        first = self.count
        time.sleep(0.5)
        entries = self.entries(first)
        return bool(entries) and not any(entry.error for entry in entries)

    def missing(self) -> set[int]:
        """The acknowledged writes that the service does not have. Errors: OSError."""
        written = {each.number for each in self.entries() if each.is_write and not each.error}
        with self._connection(self._addresses[0]) as connection:
            connection.request("GET", "/writes")
            return written - set(json.load(connection.getresponse()))


def outage_s(entries: Sequence[Entry]) -> float:
    """The longest time without a successful answer."""
    answers = sorted(entry.done for entry in entries if not entry.error)
    moments = [entries[0].sent, *answers, entries[-1].done]
    return max(later - earlier for earlier, later in itertools.pairwise(moments))


@contextlib.contextmanager
def webhook(address: str, port: int) -> Iterator[list[str]]:
    """Receive alerts. The list grows by the text of each problem in them."""
    texts: list[str] = []

    class Alert(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            alert = json.loads(self.rfile.read(int(self.headers["content-length"])))
            texts.extend(problem["text"] for problem in alert["alarms"])
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_arguments: object) -> None:
            pass

    with HTTPServer((address, port), Alert) as server:
        threading.Thread(target=server.serve_forever, args=(0.1,)).start()
        try:
            yield texts
        finally:
            server.shutdown()
