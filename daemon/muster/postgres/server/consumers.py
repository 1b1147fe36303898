"""Keeps other clients of the WAL from delaying a shutdown, and from confirming commits.

PostgreSQL stops only once each replication client has confirmed all that it was sent. A consumer of
changes whose own target is down stays connected, and never does. Patroni keeps the leader key
meanwhile, so a switchover would leave the database without a primary for good.

While no standby streams, Patroni sets `synchronous_standby_names` to `*`, which matches every such
client. Patroni has no setting for another value, and `pg_hba.conf` cannot tell a logical subscriber
from an application. So its user is rejected until a standby is back.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable
from typing import Final

import psutil

from muster.postgres.server.patroni import postgres_processes
from muster.postgres.server.place import Place, log
from muster_protocol.programs.postgres.generations import Report
from muster_protocol.programs.postgres.listing import Listing

POLL_INTERVAL_S: Final = 1.0

GRACE_S: Final = 3.0
"""A consumer that works has the last commits by then."""


class Consumers:
    """The replication clients of one server, apart from its standbys. It has a thread of its own,
    because Patroni also stops PostgreSQL without the supervisor."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self._end_at = math.inf
        self.rejected: frozenset[str] = frozenset()
        """The users that may not log in."""

    def observe(self, report: Report, listing: Listing) -> None:
        """The superuser is never rejected, because a returning standby rewinds with it. Neither is
        anybody once an operator has allowed commits without a standby."""
        user = report.confirmed_by
        has_standby = "synchronous" in report.standbys.values()
        if report.role == "standby" or has_standby or not listing.requires_standby:
            self.rejected = frozenset()
        elif user not in ("", "postgres", *self.rejected) and user.isprintable():
            log(f"a client of {user} confirms commits, so {user} must wait for a standby")
            self.rejected |= {user}

    def run(self) -> None:
        while True:
            time.sleep(POLL_INTERVAL_S)  # PostgreSQL only writes a file when it begins to stop
            self.poll(time.monotonic())

    def poll(self, now: float) -> None:
        self._end_at = min(self._end_at, now + GRACE_S) if self._is_stopping() else math.inf
        if now >= self._end_at:
            self._end(lambda user: user != "replicator", "delays the shutdown")
        elif self.rejected:
            self._end(lambda user: user in self.rejected, "is no standby")

    def _end(self, is_unwanted: Callable[[str], bool], reason: str) -> None:
        for process in postgres_processes(self._place):
            with contextlib.suppress(psutil.Error):  # it has ended meanwhile
                # The server may take no more sessions, so only the titles tell the processes apart.
                match " ".join(process.cmdline()).split():
                    case [_, _, "walsender", user, *_] if is_unwanted(user):
                        log(f"the replication client {user} {reason}, so it is ended")
                        process.terminate()

    def _is_stopping(self) -> bool:
        try:
            return (self._place.data / "postmaster.pid").read_bytes().split()[-1:] == [b"stopping"]
        except OSError:  # it has stopped, or the checks report its disk
            return False
