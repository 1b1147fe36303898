"""A site that adds each posted token to its volume and to its database. It runs on the servers."""

import contextlib
import http.server
import os
import signal
import sys
import threading
import time
from pathlib import Path

import psycopg2


def query(statement, *values):
    url = Path(os.environ["MUSTER_SECRETS"], "database-url").read_text().strip()
    with contextlib.closing(psycopg2.connect(url)) as connection, connection:
        connection.cursor().execute(statement, values)


class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        token = self.path[1:]
        with Path(os.environ["MUSTER_DATA"], "tokens").open("a") as file:
            file.write(f"{token}\n")
        query("INSERT INTO tokens VALUES (%s)", token)
        self.reply(token)

    def do_GET(self):
        if self.path == "/tokens":
            self.reply(Path(os.environ["MUSTER_DATA"], "tokens").read_text())
        else:
            time.sleep(float(self.path[1:] or 0))  # a slow request
            self.reply(os.environ["MUSTER_NODE"])

    def reply(self, text):
        self.send_response(200)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())


class Server(http.server.ThreadingHTTPServer):
    daemon_threads = False  # it finishes its requests


with Server(("", int(sys.argv[1])), Handler) as server:
    signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
    server.serve_forever()
