"""The programs of `outages`. Each records outside its host when it lives, and logs to stdout.

`wiki` also serves: `POST /wiki/TOKEN` appends a token to the ledger in its volume, and `GET /wiki/`
lists the ledger.
"""

import json
import os
import signal
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

PROGRAM = os.environ["MUSTER_PROGRAM"]
NODE = os.environ["MUSTER_NODE"]
LEDGER = Path("/data/ledger")
BEAT_INTERVAL_S = 0.5
LINE = "." * 6000
"""If nobody reads the output, its pipe is full after 6 s, and the beats end."""
STOP_S = 1.0
"""A graceful stop takes so long. That tells it from a SIGTERM that a kill follows at once."""


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        with LEDGER.open("a") as file:
            print(self.path.rpartition("/")[2], file=file, flush=True)
            os.fsync(file.fileno())
        self.reply({"node": NODE})

    def do_GET(self):
        self.reply(LEDGER.read_text().split())

    def reply(self, answer):
        body = json.dumps(answer).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def main():
    signals = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    if PROGRAM == "wiki":
        server = ThreadingHTTPServer(("", 8000), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
    with open(f"/shared/runs/{PROGRAM}.{NODE}.{time.time_ns()}", "w", buffering=1) as beats:
        print(time.time(), file=beats)
        while not signals:
            time.sleep(BEAT_INTERVAL_S)  # the resolution of the record
            print(LINE, flush=True)
            print(time.time(), file=beats)
        time.sleep(STOP_S)  # it still accepts writes, which the final snapshot must have
        print(time.time(), "graceful", file=beats)


if __name__ == "__main__":
    main()
