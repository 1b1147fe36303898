"""Three databases as programs of the cluster, and a client for each.

Each has the table `ledger` with the numbers that clients wrote, and the table `pages` with some
content, of which each write changes a part.
"""

from __future__ import annotations

import json
import random
import socket
import struct
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

REPLY_TIMEOUT_S: Final = 20.0
"""A frozen or busy database answers later. One that was killed closes the connection."""

PAGE_BYTES: Final = 4096


NUMBERS: Final = "SELECT number FROM ledger"


class Engine(Protocol):
    """A connection to a database on this host. All methods raise OSError if it does not work."""

    def fill(self, pages: int) -> None:
        """Create the tables, with so many pages of content."""

    def write(self, number: int, page: int) -> None:
        """Write a number into the ledger, and change a page, in one transaction. When this returns,
        both are on the disk."""

    def numbers(self) -> set[int]:
        """The ledger."""

    def check(self, pages: int) -> str:
        """Why the database is not valid; "" if it is."""

    def close(self) -> None: ...


class Broken(OSError):
    """The database has refused a request."""


class Stream:
    """A connection, and what has arrived of its next answers."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), REPLY_TIMEOUT_S)
        self._file = self.socket.makefile("rb")

    def line(self) -> bytes:
        if not (line := self._file.readline()).endswith(b"\n"):
            raise Broken("the connection was closed")
        return line[:-1]

    def take(self, count: int) -> bytes:
        if len(taken := self._file.read(count)) != count:
            raise Broken("the connection was closed")
        return taken

    def close(self) -> None:
        self._file.close()
        self.socket.close()


def _content(page: int) -> str:
    return f"{random.getrandbits(PAGE_BYTES * 4):0{PAGE_BYTES}x}{page}"


class _Sql(Stream):
    """What both SQL databases have in common."""

    def ask(self, transaction: str) -> list[list[Any]]:
        raise NotImplementedError

    def fill(self, pages: int) -> None:
        self.ask("CREATE TABLE IF NOT EXISTS ledger (number INTEGER PRIMARY KEY)")
        self.ask("CREATE TABLE IF NOT EXISTS pages (page INTEGER PRIMARY KEY, content TEXT)")
        for first in range(0, pages, 100):
            rows = ",".join(f"({page},'{_content(page)}')" for page in range(first, first + 100))
            self.ask(f"INSERT INTO pages VALUES {rows}")

    def write(self, number: int, page: int) -> None:
        change = f"UPDATE pages SET content='{_content(page)}' WHERE page={page}"
        self.ask(f"INSERT INTO ledger VALUES ({number});{change}")

    def numbers(self) -> set[int]:
        return {int(number) for (number,) in self.ask(NUMBERS)}

    def count(self, pages: int) -> str:
        ((found,),) = self.ask("SELECT count(*) FROM pages")
        return "" if int(found) == pages else f"{found} of {pages} pages"


class Sqlite(_Sql):
    def __init__(self) -> None:
        super().__init__(7000)

    def ask(self, transaction: str) -> list[list[Any]]:
        self.socket.sendall(transaction.encode() + b"\n")
        answer = json.loads(self.line())
        if isinstance(answer, str):
            raise Broken(answer)
        return list(answer)

    def check(self, pages: int) -> str:
        reply = self.ask("PRAGMA integrity_check")
        return self.count(pages) if reply == [["ok"]] else str(reply)


class Postgres(_Sql):
    """Speaks the protocol of PostgreSQL, version 3, as far as simple queries need it."""

    def __init__(self) -> None:
        super().__init__(5432)
        hello = struct.pack("!I", 3 << 16) + b"user\0postgres\0database\0postgres\0\0"
        try:
            self.socket.sendall(struct.pack("!I", len(hello) + 4) + hello)
            self._answer()
        except OSError:
            self.close()
            raise

    def ask(self, transaction: str) -> list[list[Any]]:
        text = transaction.encode() + b"\0"
        self.socket.sendall(b"Q" + struct.pack("!I", len(text) + 4) + text)
        return self._answer()

    def _answer(self) -> list[list[Any]]:
        """All rows until the database is ready for the next query."""
        rows = []
        error = ""
        while True:
            kind, size = struct.unpack("!cI", self.take(5))
            body = self.take(size - 4)
            if kind == b"D":
                rows.append(_cells(body))
            elif kind == b"E":
                error = body.replace(b"\0", b" ").decode(errors="replace")
                if not error.startswith("SERROR"):  # after a FATAL one, the connection ends
                    raise Broken(error)
            elif kind == b"Z":
                if error:
                    raise Broken(error)
                return rows

    def check(self, pages: int) -> str:
        """Each table and index by amcheck. That reads all pages, so it checks their checksums."""
        try:
            self.ask("CREATE EXTENSION IF NOT EXISTS amcheck")
            self.ask("SELECT bt_index_check(indexrelid, true) FROM pg_index"
                     " JOIN pg_class ON pg_class.oid = indexrelid AND relam = 403")  # fmt: skip
            damaged = self.ask(
                "SELECT relname, damage.* FROM pg_class, verify_heapam(pg_class.oid) AS damage"
                " WHERE relkind = 'r' AND relpersistence = 'p'"
            )
        except Broken as error:
            return str(error)
        return str(damaged) if damaged else self.count(pages)


def _cells(body: bytes) -> list[str]:
    cells = []
    at = 2
    while at < len(body):
        (size,) = struct.unpack_from("!i", body, at)
        at += 4 + max(0, size)
        cells.append(body[at - max(0, size) : at].decode())
    return cells


class Redis(Stream):
    def __init__(self) -> None:
        super().__init__(6379)

    def ask(self, *commands: tuple[object, ...]) -> list[Any]:
        """Send commands together, and return their answers."""
        for argv in commands:
            texts = [str(word).encode() for word in argv]
            sent = b"".join(b"$%d\r\n%s\r\n" % (len(text), text) for text in texts)
            self.socket.sendall(b"*%d\r\n%s" % (len(texts), sent))
        return [self._answer() for _ in commands]

    def _answer(self) -> Any:
        line = self.line().rstrip(b"\r")
        kind = line[:1]
        text = line[1:]
        if kind == b"-":
            raise Broken(text.decode())
        if kind == b"*":
            return [self._answer() for _ in range(int(text))]
        if kind == b"$":
            return self.take(int(text) + 2)[:-2]
        return text

    def fill(self, pages: int) -> None:
        for first in range(0, pages, 100):
            some = range(first, first + 100)
            self.ask(*[("SET", f"page:{page}", _content(page)) for page in some])

    def write(self, number: int, page: int) -> None:
        self.ask(
            ("MULTI",),
            ("RPUSH", "ledger", number),
            ("SET", f"page:{page}", _content(page)),
            ("EXEC",),
        )

    def numbers(self) -> set[int]:
        return set(map(int, self.ask(("LRANGE", "ledger", 0, -1))[0]))

    def check(self, pages: int) -> str:
        found = int(self.ask(("DBSIZE",))[0]) - 1  # without the ledger
        return "" if found == pages else f"{found} of {pages} pages"


class Database(NamedTuple):
    """`script`: starts it in the directory MUSTER_DATA. `user`: owns its files."""

    connect: Callable[[], Engine]
    script: str
    user: str


_POSTGRES: Final = """
    cd "$MUSTER_DATA"
    [ -d main ] || { rm -rf new; initdb -k -A trust -D new >/dev/null; mv new main; }
    trap 'kill -INT $!' TERM
    postgres -D main -c max_wal_size=128MB -c unix_socket_directories= &
    wait $!
    wait $!
"""
"""SIGTERM alone would wait until all clients leave."""

DATABASES: Final[Mapping[str, Database]] = {
    "sqlite": Database(
        Sqlite,
        f"exec {sys.executable} -IS {Path(__file__).with_name('sqlite_server.py')}"
        ' "$MUSTER_DATA/database"',
        "root",
    ),
    "postgres": Database(Postgres, _POSTGRES, "postgres"),
    "redis": Database(
        Redis,
        'exec redis-server --dir "$MUSTER_DATA" --appendonly yes --appendfsync always --save ""',
        "redis",
    ),
}
