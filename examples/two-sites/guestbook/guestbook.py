"""A guestbook in SQLite. A POST adds its body as an entry, and a GET lists the newest entries."""

import signal
import sqlite3
import threading
from contextlib import closing
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TITLE = "Guestbook"
DATABASE = "/data/guestbook.db"
ENTRY_BYTES_MAX = 1000


def query(sql: str, *values: str) -> list[tuple[str]]:
    with closing(sqlite3.connect(DATABASE)) as database, database:
        return database.execute(sql, values).fetchall()


class Handler(BaseHTTPRequestHandler):
    timeout = 5

    def do_GET(self) -> None:
        entries = query("SELECT text FROM entries ORDER BY rowid DESC LIMIT 100")
        self.reply(HTTPStatus.OK, "\n".join([TITLE, *(f"- {text}" for (text,) in entries)]))

    def do_POST(self) -> None:
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or not 0 < int(length) <= ENTRY_BYTES_MAX:
            self.reply(HTTPStatus.BAD_REQUEST, f"an entry has 1 to {ENTRY_BYTES_MAX} bytes")
            return
        text = self.rfile.read(int(length)).decode(errors="replace")
        query("INSERT INTO entries VALUES (?)", text)
        self.reply(HTTPStatus.CREATED, "saved")

    def reply(self, status: HTTPStatus, text: str) -> None:
        body = f"{text}\n".encode()
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def main() -> None:
    query("CREATE TABLE IF NOT EXISTS entries (text TEXT)")
    with ThreadingHTTPServer(("", 8000), Handler) as server:
        # Running requests finish after SIGTERM, so that a release or a move fails none.
        server.daemon_threads = False
        signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
        server.serve_forever()


if __name__ == "__main__":
    main()
