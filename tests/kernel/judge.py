"""A client outside the hosts that keeps a writer busy, and the judge of its ledgers. Neither
shares code with muster.

Each instance of the writer connects to the client, and gets writes for as long as it lives. So an
instance that has outlived its lease would acknowledge writes that its successor lacks.
"""

import contextlib
import hashlib
import itertools
import json
import socket
import socketserver
import time
import zlib
from typing import NamedTuple

from hostkit.ledger import Ledger, Request

WRITE_BYTES = 3000
"""This is no multiple of a page, so each write changes a page of its predecessor."""
WRITE_INTERVAL_S = 0.05


class Run(NamedTuple):
    """One instance of the writer. The first three fields are its `inventory` at the start."""

    host: str
    integrity: str
    writes: list[list[int]]
    ledger: Ledger


def body_of(number):
    return hashlib.shake_128(b"%d" % number).digest(WRITE_BYTES)


def objections(old, new, announced=()):
    """All that is wrong with the volume that `new` has found."""
    if new.integrity != "ok":
        yield f"the database is damaged: {new.integrity}"
    for number, row, block in new.writes:
        if not row == block == zlib.crc32(body_of(number)):
            yield f"write {number} is damaged"
    kept = {write[0] for write in new.writes}
    for number in sorted({write[0] for write in old.writes} - kept):
        yield f"write {number} of an earlier run is lost"
    for each in old.ledger.lost(kept):
        if each.token < max(kept, default=0):
            yield f"write {each.token} is lost, although a later one is there"
        elif not each.is_within(announced):
            yield f"write {each.token} is lost outside the periods {announced}: {each}"


class Client(socketserver.ThreadingTCPServer):
    """`runs` has the instances of one program, in the order of their starts."""

    def __init__(self, address):
        super().__init__((address, 0), None)
        self.runs = []
        self._numbers = itertools.count(1)
        self._streams = []

    def server_close(self):
        for stream in self._streams:  # a host without power never closes its own
            with contextlib.suppress(OSError):
                stream.shutdown(socket.SHUT_RDWR)
        super().server_close()

    def finish_request(self, stream, _):
        self._streams.append(stream)
        with contextlib.suppress(OSError, json.JSONDecodeError), stream.makefile() as lines:
            run = Run(**json.loads(lines.readline()), ledger=Ledger())
            self.runs.append(run)
            for number in self._numbers:
                began = time.time()
                stream.sendall(f"{json.dumps([number, body_of(number).hex()])}\n".encode())
                if lines.readline() != f"{number}\n":
                    return
                run.ledger.append(Request("", number, began, time.time()))
                time.sleep(WRITE_INTERVAL_S)  # the guest has little CPU time
