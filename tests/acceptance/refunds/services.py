"""A model with OpenAI's chat API, and a bank that honours idempotency keys. Both keep a ledger.

The model's answers differ at each request, and so do the ids of its tool calls. Both services are
slow, and answer some requests with 429: the bank does so after it has paid. Some answers of the
model break off.
"""

import contextlib
import json
import threading
import time
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from testkit.bank import Bank

STAGES = {"ask": 0, "tea": 1, "milk": 1, "answer": 2, "voucher": 3}
"""Each request of a turn needs the results of all earlier stages."""

BUSY_FRACTION = 0.08
TOKEN_S = 0.04


class Services(ThreadingHTTPServer):
    request_queue_size = 256
    daemon_threads = True

    def __init__(self, address, rng):
        super().__init__((address, 0), Handler)
        self.url = f"http://{address}:{self.server_port}"
        self.bank = Bank()
        self.requests = defaultdict(list)
        """For each order, when each request was sent, and its stage."""
        self.answers = defaultdict(list)
        """For each order, the whole text of each of the model's answers."""
        self.busy = 0
        self.rng = rng
        self.lock = threading.Lock()

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    timeout = 60  # the host of a request may lose its power

    def handle(self):
        with contextlib.suppress(OSError):
            super().handle()

    def do_POST(self):
        length = int(self.headers["Content-Length"])
        if len(data := self.rfile.read(length)) == length:
            (self.pay if self.path == "/pay" else self.complete)(json.loads(data))

    def note(self, order, what):
        """Returns the number of the request, or None if it gets 429."""
        server = self.server
        with server.lock:
            server.requests[order].append((float(self.headers["Sent-At"]), STAGES[what]))
            is_busy = server.rng.random() < BUSY_FRACTION
            server.busy += is_busy
            return None if is_busy else len(server.requests[order])

    def pay(self, body):
        with self.server.lock:
            key = self.headers["Idempotency-Key"]
            payment = self.server.bank.pay(key, (body["order"], body["item"]))
        number = self.note(body["order"], body["item"])
        time.sleep(5 * TOKEN_S)  # the money is gone, and the agent does not know it yet
        self.send_response(200 if number else 429)
        self.end_headers()
        self.wfile.write(json.dumps({"payment": payment}).encode())

    def complete(self, body):
        order = body["messages"][0]["content"]
        is_answer = body["messages"][-1]["role"] == "tool"
        number = self.note(order, "answer" if is_answer else "ask")
        self.send_response(200 if number else 429)
        self.send_header("Content-Type", "text/event-stream")
        self.end_headers()
        if not number:
            return
        tokens = ["Dear customer, ", *(f"word {at} of request {number}. " for at in range(6))]
        breaks_off = self.server.rng.random() < BUSY_FRACTION
        for token in tokens[: 3 if breaks_off else None]:
            self.delta({"role": "assistant", "content": token})
            time.sleep(TOKEN_S)  # so that faults hit answers halfway
        if breaks_off:
            self.wfile.write(b'data: {"error": {"message": "overloaded"}}\n\n')
            return
        with self.server.lock:
            self.server.answers[order].append("".join(tokens))
        for index, item in enumerate(() if is_answer else ("tea", "milk")):
            function = {"name": "refund", "arguments": json.dumps({"item": item})}
            call = {"index": index, "id": f"call_{number}_{item}", "function": function}
            self.delta({"tool_calls": [call | {"type": "function"}]})
        self.delta({}, "stop")
        self.wfile.write(b"data: [DONE]\n\n")

    def delta(self, delta, finish_reason=None):
        choice = {"index": 0, "delta": delta, "finish_reason": finish_reason}
        chunk = {"id": "mock", "object": "chat.completion.chunk", "created": 1, "model": "mock"}
        self.wfile.write(f"data: {json.dumps(chunk | {'choices': [choice]})}\n\n".encode())

    def log_message(self, *_):
        pass
