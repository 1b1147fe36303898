"""A payment service with a ledger, which fails in all ways that such services have.

A client posts a key and an amount. The service charges this amount once for this key, and returns
the money when the amount is 0. It refuses a charge that comes after that.

It refuses all amounts that end with 0. If they end with 5, it charges and then always answers with
an error. Of all other requests, some are answered with an error, late, or not at all, although they
may have been done.
"""

import contextlib
import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

LATE_S = 3.0
"""Longer than the client waits."""

FAULTS = {"": 0.7, "error before": 0.1, "error after": 0.05, "no answer": 0.1, "late": 0.05}
"""The fraction of the requests that end so."""


class PaymentService(ThreadingHTTPServer):
    """It serves within a `with` block."""

    def __init__(self, address, random):
        super().__init__((address, 0), _Handler)
        self.url = f"http://{address}:{self.server_port}"
        self.random = random
        self.charged = {}
        """The amount of each key."""
        self.refunded = set()
        self._lock = threading.Lock()

    def __enter__(self):
        threading.Thread(target=self.serve_forever).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def pay(self, key, amount):
        """Charge, or refund. Returns why that is refused; "" if not."""
        with self._lock:
            if not amount:
                self.refunded.add(key)
            elif key in self.refunded:
                return "this payment was taken back"
            elif amount % 10 == 0:
                return "the card is refused"
            else:
                self.charged.setdefault(key, amount)
            return ""


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        (fault,) = self.server.random.choices(list(FAULTS), list(FAULTS.values()))
        if asked["amount"] % 10 == 5:
            fault = "error after"
        if fault == "error before":
            self._answer(503, "try again")
            return
        if fault == "late":
            time.sleep(LATE_S)  # a real service is slow, too
        refusal = self.server.pay(asked["key"], asked["amount"])
        if fault == "error after":
            self._answer(500, "internal error")
        elif fault != "no answer":
            self._answer(402 if refusal else 200, refusal)

    def _answer(self, status, text):
        with contextlib.suppress(ConnectionError):  # the client has gone, perhaps with its host
            self.send_response(status)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

    def log_message(self, *_):
        """Print nothing."""
