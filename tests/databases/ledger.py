"""Clients that write all the time, and remember which writes were acknowledged.

One client runs on each host, and asks only the database there. So the writes of a host that was cut
off are known too, and two instances at work show by their answers.
"""

from __future__ import annotations

import contextlib
import itertools
import random
import shutil
import sqlite3
import tempfile
import threading
import time
from collections.abc import Collection, Sequence
from typing import Final

import msgspec

from databases.engines import DATABASES, NUMBERS, Engine
from databases.hosts import Host

RETRY_S: Final = 0.05


class Written(msgspec.Struct, frozen=True):
    """An acknowledged write, with the wall time of its request and of its answer. `connection`:
    ends with the instance of the database that has answered."""

    number: int
    host: str
    connection: int
    sent: float
    done: float


class Ledger:
    """The clients of one database, and all that was acknowledged."""

    def __init__(self, name: str, hosts: Sequence[Host], *, pages: int, per_second: float) -> None:
        """`pages`: the size of its content. `per_second`: the most writes of each client."""
        self.name = name
        self.pages = pages
        self.written: list[Written] = []
        self.lost = set[int]()
        """Acknowledged writes that a former check has missed."""
        self._hosts = {host.name: host for host in hosts}
        self._numbers = itertools.count(1)
        self._connections = itertools.count(1)
        self._period_s = 1 / per_second
        self._is_over = threading.Event()
        self._threads = [threading.Thread(target=self._write, args=[host]) for host in hosts]

    def connect(self, host: Host) -> Engine:
        """Errors: OSError if the database does not run there."""
        with host.network():
            return DATABASES[self.name].connect()

    def start(self) -> None:
        """Let all clients write."""
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        self._is_over.set()
        for thread in self._threads:
            if thread.ident is not None:
                thread.join()

    def _write(self, host: Host) -> None:
        while not self._is_over.wait(RETRY_S):
            try:
                engine = self.connect(host)
            except OSError:
                continue
            connection = next(self._connections)
            try:
                while not self._is_over.wait(self._period_s):
                    number = next(self._numbers)
                    sent = time.time()
                    engine.write(number, random.randrange(self.pages))
                    self.written.append(Written(number, host.name, connection, sent, time.time()))
            except OSError:
                pass  # this write may be there or not, and counts for neither
            finally:
                engine.close()

    def host(self) -> str:
        """Where the newest answer came from."""
        return self.written[-1].host

    def first_after(self, since: float, hosts: Collection[str]) -> float | None:
        """When one of these hosts first acknowledged a write that was sent after `since`."""
        return min((each.done for each in self._newer(since) if each.host in hosts), default=None)

    def last_before(self, until: float, hosts: Collection[str]) -> float:
        """When one of these hosts last acknowledged a write before that time."""
        return next(
            each.done
            for each in reversed(self.written)
            if each.done <= until and each.host in hosts
        )

    def _newer(self, since: float) -> list[Written]:
        """The writes sent after that time."""
        new = itertools.takewhile(lambda each: each.done > since, reversed(self.written))
        return [each for each in new if each.sent > since]

    def missing(self) -> list[Written]:
        """The acknowledged writes that the database does not have, and that no former check has
        missed. Errors: OSError."""
        before = list(self.written)
        engine = self.connect(self._hosts[self.host()])
        try:
            found = engine.numbers() | self.lost
        finally:
            engine.close()
        gone = [each for each in before if each.number not in found]
        self.lost.update(each.number for each in gone)
        return gone

    def kept(self) -> set[int]:
        """The writes in the directories that hosts have kept aside, or still have from before. Only
        SQLite can tell, because it needs no server."""
        found = set[int]()
        for host in self._hosts.values():
            files = list(host.disk.path.glob(f".{self.name}.muster/aside-*/database"))
            if host.name != self.host():
                files += host.disk.path.glob(f"{self.name}/database")
            for file in files:
                with (
                    contextlib.suppress(OSError, sqlite3.Error),  # a snapshot changes it just now
                    tempfile.TemporaryDirectory() as copy,
                ):
                    shutil.copytree(file.parent, copy, dirs_exist_ok=True)
                    with contextlib.closing(sqlite3.connect(f"{copy}/database")) as database:
                        found.update(number for (number,) in database.execute(NUMBERS))
        return found

    def damage(self) -> str:
        """Why the database is not valid; "" if it is. Errors: OSError."""
        engine = self.connect(self._hosts[self.host()])
        try:
            return engine.check(self.pages)
        finally:
            engine.close()

    def together(self, since: float) -> int:
        """How many connections to different hosts have got answers at the same time."""
        by_epoch: dict[int, list[Written]] = {}
        for written in self._newer(since):
            by_epoch.setdefault(written.connection, []).append(written)
        spans = [(each[-1].done, each[0].sent, each[0].host) for each in by_epoch.values()]
        return sum(
            one[2] < other[2] and one[0] < other[1] and other[0] < one[1]
            for one, other in itertools.combinations(spans, 2)
        )
