"""Clients that write to a database all the time, and the judge of what it has kept.

One client runs on each host, and asks only the database there. So the writes of a host that was cut
off are known too, and two instances at work show by their answers.
"""

import collections
import contextlib
import itertools
import random
import time
from typing import NamedTuple

from hostkit.host import Host
from hostkit.ledger import Ledger, Period, overlapping
from hostkit.visitor import Visitor
from hostkit.waiting import until

RETRY_INTERVAL_S = 0.05


class Connection(NamedTuple):
    """The answer to a write. A connection ends with the instance of the database."""

    host: Host
    opened: float


class Writers:
    """`connect` returns an `Engine`, and `pages` is the size of the database's content."""

    def __init__(self, name, connect, hosts, *, pages):
        self.name = name
        self.ledger = Ledger()
        self._connect = connect
        self._hosts = hosts
        self._pages = pages
        self._open = {}
        self._lost = set()
        """The writes that an earlier verdict has missed."""

    def _engine(self, host):
        with host.network():
            return self._connect()

    def fill(self):
        """Wait until the database runs, and give it its content. Returns its host."""

        def filled():
            for host in self._hosts:
                with contextlib.suppress(OSError), contextlib.closing(self._engine(host)) as engine:
                    engine.fill(self._pages)
                    return host
            return None

        return until(filled, f"{self.name} does not run")

    @contextlib.contextmanager
    def writing(self, per_second):
        options = {"interval_s": 1 / per_second, "tokens": itertools.count(1)}
        with contextlib.ExitStack() as stack:
            for host in self._hosts:
                stack.callback(self._disconnect, host)
                write = lambda number, host=host: self._write(host, number)  # noqa: E731
                stack.enter_context(Visitor(write, self.name, self.ledger, **options))
            yield

    def _write(self, host, number):
        try:
            if host not in self._open:
                self._open[host] = self._engine(host), Connection(host, time.time())
            engine, connection = self._open[host]
            engine.write(number, random.randrange(self._pages))
        except OSError:
            self._disconnect(host)
            time.sleep(RETRY_INTERVAL_S)  # most hosts have no database at the moment
            raise
        return connection

    def _disconnect(self, host):
        if host in self._open:
            self._open.pop(host)[0].close()

    @property
    def host(self):
        """Where the newest answer came from."""
        return next(each.answer.host for each in reversed(self.ledger) if not each.error)

    def await_answer(self, hosts, since):
        """The first write after that time that one of these hosts has acknowledged."""

        def answered():
            recent = itertools.takewhile(lambda each: each.ended > since, reversed(self.ledger))
            return [x for x in Ledger(recent).since(since).acknowledged() if x.answer.host in hosts]

        return until(answered, f"{self.name} does not serve on {hosts}")[-1]

    def judge(self, since, announced=()):
        """Fail if the database is damaged, has run twice since then, or has lost a write outside
        the announced times. Returns the writes that it has lost since the last verdict."""
        written = self.ledger.acknowledged()
        with contextlib.closing(self._engine(self.host)) as engine:
            kept = engine.numbers() | self._lost
            damage = engine.check(self._pages)
        assert not damage, f"{self.name} is damaged: {damage}"

        by_connection = collections.defaultdict(list)
        for write in written.since(since):
            by_connection[write.answer].append(write)
        runs = [Period(self.name, x[0].ended, x[-1].began) for x in by_connection.values()]
        assert not (twice := list(overlapping(runs))), f"two instances have answered: {twice}"

        unannounced = written.lost(kept, [Period(self.name, *times) for times in announced])
        assert not unannounced, f"lost: {unannounced[:3]}; announced: {announced}"
        lost = written.lost(kept)
        self._lost.update(write.token for write in lost)
        return lost
