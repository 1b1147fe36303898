"""Keeps other clients of the WAL from delaying a shutdown.

PostgreSQL stops only once each replication client has confirmed all that it was sent. A consumer of
changes whose own target is down stays connected, and never does. Patroni keeps the leader key
meanwhile, so a switchover would leave the database without a primary for good.
"""

from __future__ import annotations

import contextlib
import math
import time
from typing import Final

import psutil

from muster.postgres.server.patroni import postgres_processes
from muster.postgres.server.place import Place, log

POLL_INTERVAL_S: Final = 1.0

GRACE_S: Final = 3.0
"""A consumer that works has the last commits by then."""


class Consumers:
    """The replication clients of one server, apart from its standbys. It has a thread of its own,
    because Patroni also stops PostgreSQL without the supervisor."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self._end_at = math.inf

    def run(self) -> None:
        while True:
            time.sleep(POLL_INTERVAL_S)  # PostgreSQL only writes a file when it begins to stop
            self.poll(time.monotonic())

    def poll(self, now: float) -> None:
        self._end_at = min(self._end_at, now + GRACE_S) if self._is_stopping() else math.inf
        if now < self._end_at:
            return
        for process in postgres_processes(self._place):
            with contextlib.suppress(psutil.Error):  # it has ended meanwhile
                # The server takes no more sessions, so only the titles tell the processes apart.
                match " ".join(process.cmdline()).split():
                    case [_, _, "walsender", user, *_] if user != "replicator":
                        log(f"the replication client {user} delays the shutdown, so it is ended")
                        process.terminate()

    def _is_stopping(self) -> bool:
        try:
            return (self._place.data / "postmaster.pid").read_bytes().split()[-1:] == [b"stopping"]
        except OSError:  # it has stopped, or the checks report its disk
            return False
