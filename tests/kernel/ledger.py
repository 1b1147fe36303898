"""A client outside the hosts that keeps a writer busy, and the judge of its records. Neither
shares code with muster."""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import json
import socket
import threading
import time
import zlib
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

WRITE_BYTES: Final = 3000
"""This is no multiple of a page, so each write changes a page of its predecessor."""
WRITE_INTERVAL_S: Final = 0.05

Period = tuple[float, float]
"""Two times of the wall clock."""


class Run(NamedTuple):
    """One instance of the writer. The first three fields are its `inventory` at the start."""

    host: str
    integrity: str
    writes: Sequence[Sequence[int]]
    acknowledged: dict[int, Period]
    """When each write was sent, and when its acknowledgement came."""


def body_of(number: int) -> bytes:
    return hashlib.shake_128(b"%d" % number).digest(WRITE_BYTES)


def lost(old: Run, new: Run) -> list[int]:
    """The writes that a run has found or acknowledged, and that its successor lacks."""
    expected = {*old.acknowledged, *(write[0] for write in old.writes)}
    return sorted(expected - {write[0] for write in new.writes})


def objections(old: Run, new: Run, announced: Sequence[Period] = ()) -> Iterator[str]:
    """All that is wrong with the volume that `new` has found."""
    if new.integrity != "ok":
        yield f"the database is damaged: {new.integrity}"
    for number, row, block in new.writes:
        if not row == block == zlib.crc32(body_of(number)):
            yield f"write {number} is damaged"
    newest = max((write[0] for write in new.writes), default=0)
    for number in lost(old, new):
        began, ended = old.acknowledged.get(number, (0.0, 0.0))
        if number < newest:
            yield f"write {number} is lost, although a later one is there"
        elif not any(since <= ended and began <= until for since, until in announced):
            yield f"write {number} of {ended:.3f} is lost outside the periods {list(announced)}"


class Ledger:
    """The records of one program, whose instances connect to `port`."""

    def __init__(self, address: str) -> None:
        self.runs: list[Run] = []
        self._numbers = itertools.count(1)
        self._listener = socket.create_server((address, 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        """Each instance gets a thread, because a host without power never closes its stream."""
        with contextlib.suppress(OSError):
            while True:
                stream, _ = self._listener.accept()
                threading.Thread(target=self._write, args=(stream,), daemon=True).start()

    def _write(self, stream: socket.socket) -> None:
        with contextlib.suppress(OSError, json.JSONDecodeError), stream, stream.makefile() as lines:
            run = Run(**json.loads(lines.readline()), acknowledged={})
            self.runs.append(run)
            for number in self._numbers:
                began = time.time()
                stream.sendall(f"{json.dumps([number, body_of(number).hex()])}\n".encode())
                if lines.readline() != f"{number}\n":
                    return
                run.acknowledged[number] = began, time.time()
                time.sleep(WRITE_INTERVAL_S)
