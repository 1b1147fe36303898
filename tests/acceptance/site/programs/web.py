"""The application of three stacks. `POST /SERVICE/TOKEN` does one piece of work, and
`GET /SERVICE/` lists the tokens that the service has kept.

`shop` keeps them in its own PostgreSQL, and `wiki` in a file. `front` passes them on to the agents,
the queue and the pool. The release `sick` serves, but fails its health check.
"""

import functools
import hashlib
import json
import os
import signal
import threading
import time
import uuid
from concurrent.futures import BrokenExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

PROGRAM = os.environ["MUSTER_PROGRAM"]
RELEASE = os.environ["RELEASE"]
BEAT_INTERVAL_S = 0.2
POOL_TIMEOUT_S = 60.0
LARGE_BYTES = 1_000_000
"""The size of the pool's arguments, which therefore travel as blobs."""


class Shop:
    """It starts without its database, as most web applications do."""

    url = "postgresql://postgres@db"

    def sql(self, query, *values):
        import psycopg2

        connection = psycopg2.connect(self.url, connect_timeout=5)
        try:
            with connection, connection.cursor() as cursor:
                cursor.execute("create table if not exists tokens (token text)")
                cursor.execute(query, values)
                return cursor.fetchall() if cursor.description else []
        finally:
            connection.close()

    def post_shop(self, token):
        self.sql("insert into tokens values (%s)", token)
        return {"secret": Path("/run/secrets/password").read_text()}

    def get_shop(self):
        return [token for (token,) in self.sql("select token from tokens")]


class Wiki:
    pages = Path("/data/pages")

    def post_wiki(self, token):
        with self.pages.open("a") as file:
            file.write(f"\n{token}\n")  # a full disk may have left half a line
            file.flush()
            os.fsync(file.fileno())
        return {}

    def get_wiki(self):
        return self.pages.read_text().split()


class Front:
    keys = "0123456789abcdef"

    def __init__(self):
        import muster

        self.cluster = muster.Client()

    def post_front(self, _token):
        return {}

    def post_cart(self, token):
        old = self.cluster.agent("cart", token[:4]).call("digest")
        return self.cluster.agent("cart", token[-1]).call("add", token=token) | {"old": old}

    def get_cart(self):
        return [each for key in self.keys for each in self.cluster.agent("cart", key).call("read")]

    def post_mails(self, token):
        self.cluster.queue("mails").put(token)
        return {"program": "mails", "release": "1"}

    def post_model(self, token):
        return self.cluster.agent("model").call("predict", token=token)

    @functools.cached_property
    def executor(self):
        return self.cluster.executor("pool")

    def post_pool(self, token):
        def work(data):
            digest = hashlib.sha256(data).hexdigest()
            return {"program": os.environ["MUSTER_PROGRAM"], "release": "1", "digest": digest}

        try:
            future = self.executor.submit(work, token.encode().ljust(LARGE_BYTES))
        except BrokenExecutor:
            del self.executor
            raise
        return future.result(POOL_TIMEOUT_S)


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        _, service, token = self.path.split("/")
        origin = {"program": PROGRAM, "release": RELEASE, "node": os.environ["MUSTER_NODE"]}
        self.reply(lambda: origin | getattr(self.server.app, f"post_{service}")(token))

    def do_GET(self):
        if self.path == "/health":
            self.send(500 if RELEASE == "sick" else 200, RELEASE)
        else:
            self.reply(getattr(self.server.app, f"get_{self.path.split('/')[1]}"))

    def reply(self, work):
        try:
            answer = work()
        except Exception as error:  # noqa: BLE001 (the client records it)
            self.send(500, repr(error))
        else:
            self.send(200, answer)

    def send(self, status, answer):
        body = json.dumps(answer).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def beat():
    """Record, outside the host, when this process lives."""
    path = f"/ledger/runs/{PROGRAM}.{os.environ['MUSTER_NODE']}.{uuid.uuid4().hex}"
    with open(path, "a", buffering=1) as file:
        while True:
            print(time.time(), file=file)
            time.sleep(BEAT_INTERVAL_S)  # the resolution of the record


if __name__ == "__main__":
    threading.Thread(target=beat, daemon=True).start()
    with ThreadingHTTPServer(("", 8000), Handler) as server:
        server.daemon_threads = False  # it finishes its requests, as production servers do
        server.app = {"shop": Shop, "wiki": Wiki, "front": Front}[PROGRAM]()
        signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
        server.serve_forever()
