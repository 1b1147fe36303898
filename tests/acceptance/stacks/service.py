"""The application of each stack. It finishes its requests on SIGTERM.

Before it answers a POST, it appends a line to a ledger that outlives its host. With $CALLS, each
answer includes that of another stack. The release `sick` serves, but fails its health check.
"""

from __future__ import annotations

import hashlib
import http.client
import json
import os
import signal
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

PORT = 8000
WORK_S = 0.1
"""Requests take so long, so that each event meets some."""
CALL_TIMEOUT_S = 90.0


def call(address: str) -> object:
    """No ingress holds this request while the other stack moves, so it is retried."""
    deadline = time.monotonic() + CALL_TIMEOUT_S
    while True:
        connection = http.client.HTTPConnection(address, PORT, timeout=2)
        try:
            connection.request("GET", "/")
            return json.load(connection.getresponse())
        except (OSError, http.client.HTTPException):
            if time.monotonic() > deadline:
                raise
            time.sleep(WORK_S)
        finally:
            connection.close()


class Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        digest = hashlib.sha256(self.rfile.read(int(self.headers["Content-Length"]))).hexdigest()
        with open(f"/shared/ledger/{os.environ['SITE']}", "a") as ledger:
            ledger.write(f"{self.path} {digest}\n")
        self.do_GET()

    def do_GET(self) -> None:
        env = os.environ
        answer = {"site": env["SITE"], "release": env["RELEASE"], "host": env["MUSTER_NODE"]}
        is_check = self.path == "/health"
        if not is_check:
            time.sleep(WORK_S)
            answer |= {"called": call(env["CALLS"])} if env["CALLS"] else {}
        body = json.dumps(answer).encode()
        self.send_response(500 if is_check and env["RELEASE"] == "sick" else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, *_: object) -> None:
        """The ledgers have the requests."""


class Server(ThreadingHTTPServer):
    daemon_threads = False
    request_queue_size = 128


if __name__ == "__main__":
    with Server(("", PORT), Handler) as server:
        signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
        server.serve_forever()
