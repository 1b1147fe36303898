"""Agents use aiohttp, asyncpg and redis, with real servers that go away and come back."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import LocalCluster, die_with_parent, wait_for
from testkit.daemons import IN_TIME_S, muster
from testkit.file_systems import public_directory

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(
        not all(map(shutil.which, ("redis-server", "initdb"))),
        reason="needs redis-server, and PostgreSQL's initdb on the PATH",
    ),
]

WEB = 8000
REDIS = 6379
POSTGRES = 5432

SITE = """
import sys
from aiohttp import web

async def weather(request):
    return web.json_response({request.match_info["city"]: 21.5})

app = web.Application()
app.router.add_get("/{city}", weather)
web.run_app(app, host=sys.argv[1], port=8000, print=None)
"""

AGENT = """
import functools
import aiohttp, asyncpg, muster, redis.asyncio

@functools.cache
def site():
    return aiohttp.ClientSession("http://HOST:8000")

@functools.cache
def visits():
    return redis.asyncio.Redis(host="HOST")

@functools.cache
def orders():
    return asyncpg.create_pool("postgres://postgres@HOST/postgres", min_size=0)

again = muster.action(retries=100, backoff=muster.Backoff(max_s=0.5))

class Shop(muster.Agent):
    keyed = True

    @again
    async def weather(self, city: str) -> dict[str, float]:
        print("asks for", city)
        async with site().get("/" + city) as answer:
            return await answer.json()

    @again
    async def visit(self) -> int:
        return await visits().incr("visits")

    @again
    async def total(self) -> int:
        return await (await orders()).fetchval("SELECT sum(n) FROM generate_series(1, 4) n")

    @muster.action
    async def rows(self) -> list:
        return [dict(row) for row in await (await orders()).fetch("SELECT 7 AS id")]

    @muster.action
    async def all(self) -> list:
        neighbour = self.cluster.agent("travel", "neighbour")
        return [await neighbour.call(Shop.visit), await neighbour.call(Shop.total)]
"""


@contextlib.contextmanager
def serving(host: str, port: int, *command: str, user: int = 0) -> Iterator[None]:
    """Run a server until the end of the block."""

    def prepare() -> None:
        if user:
            os.setgid(user)
            os.setuid(user)
        die_with_parent()

    server = subprocess.Popen(command, preexec_fn=prepare, stdout=subprocess.DEVNULL)

    def is_up() -> bool:
        with contextlib.suppress(OSError), socket.create_connection((host, port), 1.0):
            return True
        return False

    try:
        wait_for(is_up, IN_TIME_S, f"{command[0]} does not start")
        yield
    finally:
        server.send_signal(signal.SIGINT)  # PostgreSQL does not wait for its clients then
        server.wait()


@pytest.fixture
def servers(network: str) -> Iterator[Callable[[], contextlib.AbstractContextManager[None]]]:
    """Starts all servers."""
    host = f"{network}.9"
    nobody = 65534 if os.getuid() == 0 else 0  # PostgreSQL refuses root

    @contextlib.contextmanager
    def start() -> Iterator[None]:
        only_here = ("-c", "unix_socket_directories=", "-c", f"listen_addresses={host}")
        with (
            serving(host, WEB, sys.executable, "-c", SITE, host),
            serving(host, REDIS, "redis-server", "--bind", host, "--save", ""),
            serving(host, POSTGRES, "postgres", "-D", data, *only_here, user=nobody),
        ):
            yield

    # Only root may enter the directories of pytest.
    with public_directory() as data:
        if nobody:
            os.chown(data, nobody, nobody)
        subprocess.run(
            ["initdb", "-N", "-A", "trust", "-U", "postgres", "-D", data],
            user=nobody or None, group=nobody or None, stdout=subprocess.DEVNULL, check=True,
            cwd="/",
        )  # fmt: skip
        yield start


def test_agents_use_asyncio_libraries_whose_servers_come_back(
    shared_hosts: LocalCluster,
    servers: Callable[[], contextlib.AbstractContextManager[None]],
    tmp_path: Path,
    network: str,
) -> None:
    file = tmp_path / "shop.py"
    file.write_text(AGENT.replace("HOST", f"{network}.9"))
    first = shared_hosts.nodes[0]
    muster(first, "run", "--name", "travel", str(file))
    with first.client(IN_TIME_S) as client, ThreadPoolExecutor() as threads:
        anna = client.agent("travel", "anna")
        with servers():
            assert anna.call("weather", city="rome") == {"rome": 21.5}
            assert anna.call("rows") == [{"id": 7}]
            assert anna.call("all") == [1, 10]
        calls = [
            threads.submit(anna.call, action, timeout_s=2 * IN_TIME_S, **params)
            for action, params in {"weather": {"city": "oslo"}, "visit": {}, "total": {}}.items()
        ]
        wait_for(lambda: muster(first, "logs", "travel").count("oslo") > 1, IN_TIME_S, "no try")
        assert not any(call.done() for call in calls)
        with servers():
            assert [call.result(IN_TIME_S) for call in calls] == [{"oslo": 21.5}, 1, 10]
    assert "asks for rome" in muster(first, "logs", "travel")
