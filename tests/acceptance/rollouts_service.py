"""The web service that the acceptance test `rollouts` deploys. It shares no code with muster.

Each version opens its port at once, and answers with status 500 until it is ready. So a client
notices a version that it should not have reached. On SIGTERM it finishes the requests that it has.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sqlite3
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final

PORT: Final = 8000
WARM_UP_S: Final = 1.0
"""After this time, a version is ready or exits. A fault hits the trial meanwhile."""

KINDS: Final = ("good", "crashes", "unhealthy", "migrates")
EXIT_CODES: Final = {"crashes": 3, "migrates": 4}
MET_MIGRATED_DATA: Final = "met migrated data"

TABLES: Final = """
    PRAGMA journal_mode = WAL;
    CREATE TABLE IF NOT EXISTS writes (number INTEGER PRIMARY KEY);
    CREATE TABLE IF NOT EXISTS starts (version TEXT);
"""
BREAKING: Final = "BEGIN; ALTER TABLE writes RENAME TO orders; PRAGMA user_version = 1; COMMIT;"


class Service(ThreadingHTTPServer):
    daemon_threads = False  # so that `server_close` waits for the requests
    request_queue_size = 512

    def __init__(self, version: str, journal: Path, database: Path) -> None:
        super().__init__(("", PORT), Request)
        self.version = version
        self.is_ready = False
        self._journal = journal
        self._lock = threading.Lock()
        self.database = sqlite3.connect(
            database, timeout=30, isolation_level=None, check_same_thread=False
        )

    def record(self, event: str) -> None:
        """Append to the journal, which is on no host's disk."""
        entry = {"event": event, "version": self.version, "host": os.environ["MUSTER_NODE"]}
        with self._journal.open("a") as file:
            file.write(f"{json.dumps(entry)}\n")

    def query(self, statement: str, *values: object) -> list[object]:
        """The first column of the result."""
        with self._lock:
            return [row[0] for row in self.database.execute(statement, values)]


class Request(BaseHTTPRequestHandler):
    server: Service

    def do_GET(self) -> None:
        if self.path == "/writes":
            self._answer("SELECT number FROM writes")
        else:
            self._answer("SELECT max(number) FROM writes")

    def do_POST(self) -> None:
        number = int(self.rfile.read(int(self.headers["content-length"])))
        self._answer("INSERT OR IGNORE INTO writes (number) VALUES (?)", number)

    def _answer(self, statement: str, *values: object) -> None:
        is_ready = self.server.is_ready
        rows = self.server.query(statement, *values) if is_ready else []
        body = json.dumps({"version": self.server.version, "rows": rows}).encode()
        self.send_response(200 if is_ready else 500)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_arguments: object) -> None:
        pass


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("version")
    parser.add_argument("journal", type=Path)
    parser.add_argument("--outside", type=Path, help="the database, if there is no volume")
    args = parser.parse_args()
    stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    database = args.outside or Path(os.environ["MUSTER_DATA"], "database")
    service = Service(args.version, args.journal, database)
    if service.query("PRAGMA user_version") != [0]:
        service.record(MET_MIGRATED_DATA)
        sys.exit(f"{args.version} has {MET_MIGRATED_DATA}")
    service.database.executescript(TABLES)
    service.query("INSERT INTO starts VALUES (?)", args.version)
    if args.kind == "migrates":
        additive = f"ALTER TABLE writes ADD COLUMN note_{time.time_ns()} TEXT"
        service.database.executescript(additive if args.outside else BREAKING)
    threading.Thread(target=service.serve_forever, args=(0.05,)).start()
    service.record("started")
    code = 0
    if not stopped.wait(WARM_UP_S) and args.kind in EXIT_CODES:
        print(f"{args.version} cannot go on", flush=True)
        code = EXIT_CODES[args.kind]
    else:
        service.is_ready = args.kind == "good"
        stopped.wait()
    service.shutdown()
    service.server_close()
    return code


if __name__ == "__main__":
    sys.exit(main())
