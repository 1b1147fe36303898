"""Clients outside the hosts, which write to every server all the time, and their judge."""

from __future__ import annotations

import asyncio
import itertools
import threading
import time
import uuid
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import asyncpg

from systemd.journey import expect

WRITE_INTERVAL_S: Final = 0.1
RECONNECT_INTERVAL_S: Final = 0.3
REPLY_TIMEOUT_S: Final = 5.0
ERRORS: Final = (OSError, asyncpg.PostgresError, asyncpg.InterfaceError)

TABLE: Final = "CREATE TABLE IF NOT EXISTS ledger (token text PRIMARY KEY)"
INSERT: Final = "INSERT INTO ledger VALUES ($1) RETURNING pg_walfile_name(pg_current_wal_lsn())"


class Commit(NamedTuple):
    token: str
    address: str
    timeline: int
    began: float
    ended: float


class Ledger:
    """One writer for each address. Each write is recorded only after its confirmation."""

    def __init__(self, addresses: Sequence[str], password: str, port: int = 5432) -> None:
        self.commits: list[Commit] = []
        self._login = {"user": "shop", "password": password, "port": port, "ssl": "require"}
        self._is_closed = False
        self._writers: list[threading.Thread] = []
        for address in addresses:
            self.add(address)

    def add(self, address: str) -> None:
        writer = threading.Thread(target=lambda: asyncio.run(self._write(address)), daemon=True)
        self._writers.append(writer)
        writer.start()

    def close(self) -> None:
        self._is_closed = True
        for writer in self._writers:
            writer.join()

    async def _write(self, address: str) -> None:
        while not self._is_closed:
            try:
                connection = await asyncpg.connect(host=address, timeout=2, **self._login)
                try:
                    while not self._is_closed:
                        await self._commit(connection, address)
                        await asyncio.sleep(WRITE_INTERVAL_S)
                finally:
                    connection.terminate()
            except (*ERRORS, asyncpg.InternalClientError):
                await asyncio.sleep(RECONNECT_INTERVAL_S)

    async def _commit(self, connection: Any, address: str) -> None:
        """A timeout ends the connection. PostgreSQL would report a cancelled wait as a success."""
        timer = asyncio.get_running_loop().call_later(REPLY_TIMEOUT_S, connection.terminate)
        try:
            if not await connection.fetchval("SELECT pg_is_in_recovery()"):
                token = uuid.uuid4().hex
                began = time.monotonic()
                timeline = int((await connection.fetchval(INSERT, token))[:8], 16)
                self.commits.append(Commit(token, address, timeline, began, time.monotonic()))
        except asyncio.CancelledError as error:
            raise TimeoutError from error
        finally:
            timer.cancel()

    def query(self, address: str, statement: str, **login: object) -> list[Any]:
        """The first column of the result. Errors: `ERRORS`."""

        async def ask() -> list[Any]:
            connection = await asyncpg.connect(host=address, timeout=10, **self._login | login)
            try:
                return [row[0] for row in await connection.fetch(statement, timeout=60)]
            finally:
                connection.terminate()

        return asyncio.run(ask())

    def since(self, moment: float, address: str = "") -> list[Commit]:
        return [x for x in self.commits if x.began > moment and address in ("", x.address)]

    def gap_s(self, moment: float, address: str = "") -> float:
        """The longest time without a commit since this moment."""
        ends = sorted([moment, *(x.ended for x in self.since(moment, address)), time.monotonic()])
        return max(later - earlier for earlier, later in itertools.pairwise(ends))

    def judge(self, primary: str, floating: str) -> int:
        """Returns the number of commits. Errors: Failed."""
        commits = list(self.commits)
        stored = set(self.query(primary, "SELECT token FROM ledger"))
        lost = [each for each in commits if each.token not in stored]
        expect(not lost, f"{len(lost)} confirmed commits are lost, such as {lost[:1]}")
        expect(bool(commits), "nothing was committed")
        firsts: dict[int, Commit] = {}
        for commit in (each for each in commits if each.address != floating):
            first = firsts.setdefault(commit.timeline, commit)
            newer = (x for x in firsts.values() if x.timeline > commit.timeline)
            is_alone = first.address == commit.address and all(
                x.ended > commit.began for x in newer
            )
            expect(is_alone, f"two servers have confirmed at once: {commit} after {firsts}")
        return len(commits)
