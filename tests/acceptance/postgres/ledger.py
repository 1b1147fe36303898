"""Clients outside the hosts, which write to every server all the time, and their judge."""

import asyncio
import contextlib
import time
import weakref
from typing import NamedTuple

import asyncpg

from hostkit.ledger import Ledger
from hostkit.visitor import Visitor

ENTRY = "169.254.54.32"
ENTRY_PORT = 6432
REPLY_TIMEOUT_S = 5.0
ERRORS = (OSError, asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError)

TABLE = "CREATE TABLE IF NOT EXISTS ledger (token text PRIMARY KEY)"
INSERT = "INSERT INTO ledger VALUES ($1) RETURNING pg_walfile_name(pg_current_wal_lsn())"


class Commit(NamedTuple):
    timeline: int
    sent_at: float


class Clients(contextlib.ExitStack):
    """In the ledger, the service of a request is its address, and its answer is a `Commit`."""

    def __init__(self, password, port=5432):
        super().__init__()
        self.ledger = Ledger()
        self._login = {"user": "shop", "password": password, "port": port, "ssl": "require"}

    def write_to(self, *addresses):
        """Start a visitor for each, until `close`."""
        for address in addresses:
            session = self.enter_context(contextlib.closing(_Session(host=address, **self._login)))
            self.enter_context(Visitor(session.commit, address, self.ledger, errors=ERRORS))

    def write_through_entry(self, host):
        """Start a visitor that connects from this host's network, as a program does."""
        login = self._login | {"host": ENTRY, "port": ENTRY_PORT, "ssl": False}
        session = self.enter_context(contextlib.closing(_Session(**login)))

        def commit(token):
            if not host.is_up:
                raise ConnectionError("its host is off")
            with host.network():
                return session.commit(token)

        self.enter_context(Visitor(commit, ENTRY, self.ledger, errors=ERRORS, interval_s=0.3))

    def query(self, address, statement, **login):
        """The first column of the result."""

        async def ask():
            connection = await asyncpg.connect(host=address, timeout=10, **self._login | login)
            try:
                return [row[0] for row in await connection.fetch(statement, timeout=60)]
            finally:
                connection.terminate()

        with contextlib.closing(_Loop()) as loop:
            return loop.run_until_complete(ask())

    def judge(self, primary, floating):
        """No confirmed commit is lost, and two servers have never confirmed at once."""
        commits = self.ledger.acknowledged()
        assert commits, "nothing was committed"
        lost = commits.lost(self.query(primary, "SELECT token FROM ledger"))
        assert not lost, f"{len(lost)} confirmed commits are lost, such as {lost[0]}"
        firsts = {}
        for commit in (each for each in commits if each.service not in (floating, ENTRY)):
            first = firsts.setdefault(commit.answer.timeline, commit)
            newer = (x for timeline, x in firsts.items() if timeline > commit.answer.timeline)
            is_late = any(each.ended <= commit.answer.sent_at for each in newer)
            is_alone = first.service == commit.service and not is_late
            assert is_alone, f"two servers have confirmed at once: {commit} after {firsts}"


class _Loop(asyncio.SelectorEventLoop):
    """It closes its sockets. After a refused login, asyncpg only begins the shutdown of TLS."""

    def __init__(self):
        super().__init__()
        self._opened = weakref.WeakSet()

    async def create_connection(self, *args, **options):
        transport, protocol = await super().create_connection(*args, **options)
        self._opened.add(transport)
        return transport, protocol

    def close(self):
        for transport in self._opened:
            transport.abort()
        self.run_until_complete(asyncio.sleep(0))  # the sockets close in the next turn
        super().close()


class _Session:
    """A connection that opens again after it has broken."""

    def __init__(self, **login):
        self._login = login
        self._loop = _Loop()
        self._connection = None

    def commit(self, token):
        return self._loop.run_until_complete(self._commit(token))

    async def _commit(self, token):
        """A timeout ends the connection. PostgreSQL would report a cancelled wait as a success."""
        if self._connection is None or self._connection.is_closed():
            self._connection = await asyncpg.connect(timeout=2, **self._login)
        timer = self._loop.call_later(REPLY_TIMEOUT_S, self._connection.terminate)
        try:
            if await self._connection.fetchval("SELECT pg_is_in_recovery()"):
                raise ConnectionError("it is a standby")
            sent_at = time.time()
            return Commit(int((await self._connection.fetchval(INSERT, token))[:8], 16), sent_at)
        except asyncio.CancelledError as error:
            raise TimeoutError from error
        finally:
            timer.cancel()

    def close(self):
        if self._connection is not None:
            self._connection.terminate()
        self._loop.close()
