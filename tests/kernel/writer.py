"""The program on the hosts: `writer.py ADDRESS PORT` stores what the client there sends.

Each write goes into an SQLite database and into a plain file, and is acknowledged when both are
synced. At its start, the program reports what its volume holds. Each message is a line of JSON.
"""

from __future__ import annotations

import functools
import json
import os
import signal
import socket
import sqlite3
import sys
import zlib
from pathlib import Path
from typing import Final

BLOCKS_PER_FILE: Final = 32
SLOW_STOP: Final = Path("/run/slow-stop")
SLOW_STOP_S: Final = 12
"""If that file exists, the program writes for so long after SIGTERM. A lease lasts 8 s."""


def open_database(path: str) -> sqlite3.Connection:
    database = sqlite3.connect(path, isolation_level=None)
    database.executescript(
        "pragma journal_mode = wal; pragma synchronous = full;"
        "create table if not exists writes (number integer primary key, body blob)"
    )
    return database


def inventory(database: sqlite3.Connection) -> dict[str, object]:
    """`writes` has each number, with the checksums of its row and of its block."""
    read = functools.cache(lambda path: path.read_bytes() if path.exists() else b"")
    writes = []
    for number, body in database.execute("select number, body from writes"):
        file, index = divmod(number, BLOCKS_PER_FILE)
        block = read(Path(str(file)))[index * len(body) : (index + 1) * len(body)]
        writes.append((number, zlib.crc32(body), zlib.crc32(block)))
    (integrity,) = database.execute("pragma integrity_check").fetchone()
    return {"host": os.environ["MUSTER_NODE"], "integrity": integrity, "writes": writes}


def store(database: sqlite3.Connection, number: int, body: bytes) -> None:
    """The block comes first, so each row of a consistent volume has one."""
    name, index = divmod(number, BLOCKS_PER_FILE)
    file = os.open(str(name), os.O_WRONLY | os.O_CREAT, 0o644)
    os.pwrite(file, body, index * len(body))
    for descriptor in (file, os.open(".", os.O_RDONLY)):
        os.fsync(descriptor)
        os.close(descriptor)
    database.execute("insert into writes values (?, ?)", (number, body))


def stop(*_: object) -> None:
    if not SLOW_STOP.exists():
        sys.exit()
    signal.alarm(SLOW_STOP_S)


def main(address: str, port: str) -> None:
    signal.signal(signal.SIGTERM, stop)
    os.chdir(os.environ["MUSTER_DATA"])
    database = open_database("database")
    found = inventory(database)
    with socket.create_connection((address, int(port))) as client:
        client.sendall(f"{json.dumps(found)}\n".encode())
        for number, body in map(json.loads, client.makefile()):
            store(database, number, bytes.fromhex(body))
            client.sendall(b"%d\n" % number)


if __name__ == "__main__":
    main(*sys.argv[1:])
