"""Loads the `muster-api` of the benchmark's own cluster: `python -m support.api_flood NAME HOST
CA`.

It prints a line once the load runs. When its input ends, or after `SECONDS_MAX`, it prints its
attempts per second. Its clients have addresses in the loopback network of HOST.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import select
import ssl
import sys
import time
from functools import cache
from pathlib import Path
from typing import Final

from muster.base.config.schema import API_PORT
from muster_protocol.control.connection import (
    PROTOCOL_MAJOR,
    PROTOCOL_MINOR,
    ClientHello,
    ClientSession,
    Reply,
    Request,
    to_bytes,
)

SECONDS_MAX: Final = 60.0
WARM_UP_S: Final = 3.0
"""The load runs once each client has made an attempt, or after this time."""

CLIENTS: Final = 64
SLOW_CLIENTS: Final = 500
BATCH: Final = 256


@cache
def _context(ca_file: Path, protocol: str) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=ca_file)
    context.set_alpn_protocols([protocol])
    return context


class Http:
    """One connection with HTTP/1.1. A library's client would take more time than the server."""

    def __init__(self, host: str, ca_file: Path, source: str = "") -> None:
        self._host = host
        self._ca_file = ca_file
        self._source = (source, 0) if source else None
        self.reader: asyncio.StreamReader | None = None
        self.writer: asyncio.StreamWriter | None = None

    async def open(self, protocol: str = "http/1.1") -> None:
        self.reader, self.writer = await asyncio.open_connection(
            self._host, API_PORT, ssl=_context(self._ca_file, protocol), local_addr=self._source
        )

    async def request(self, method: str, path: str, token: str, body: str = "") -> int:
        """Returns the status."""
        if self.writer is None:
            await self.open()
        head = f"{method} {path} HTTP/1.1\r\nHost: {self._host}\r\nContent-Length: {len(body)}\r\n"
        login = f"Authorization: Bearer {token}\r\n" if token else ""
        self.writer.write(f"{head}{login}\r\n{body}".encode())
        response = await self.reader.readuntil(b"\r\n\r\n")
        await self.reader.readexactly(int(re.findall(rb"content-length: (\d+)", response)[0]))
        return int(response.split()[1])

    def close(self) -> None:
        if self.writer is not None:
            self.writer.transport.abort()
            self.writer = None


def _expect(status: int, *allowed: int) -> None:
    if status not in allowed:
        raise SystemExit(f"the flood got the status {status}")


async def anonymous(client: Http) -> int:
    """new TLS connections without a token"""
    _expect(await client.request("GET", "/v1/status", ""), 401)
    client.close()
    return 1


async def wrong(client: Http) -> int:
    """random tokens from 64 addresses"""
    token = f"muster_{os.urandom(24).hex()}_{'0' * 32}"
    _expect(await client.request("GET", "/v1/status", token), 401, 429)
    return 1


async def http(client: Http) -> int:
    """puts by HTTP with a valid token"""
    _expect(await client.request("PUT", "/v1/keys/flood", os.environ["MUSTER_TOKEN"], "x"), 200)
    return 1


async def relay(client: Http) -> int:
    """pipelined puts by TLS with a valid token"""
    await client.open("muster/1")
    hello = ClientHello(PROTOCOL_MAJOR, PROTOCOL_MINOR, "flood", os.environ["MUSTER_TOKEN"])
    puts = (Request(1 + n, "kv.put", {"key": "flood", "value": b"x"}) for n in range(BATCH))
    client.writer.write(b"".join(map(to_bytes, (hello, *puts))))
    session = ClientSession()
    answers = []
    while len(answers) <= BATCH:
        if not (data := await client.reader.read(65_536)):
            raise SystemExit(f"the relay has closed after {answers[-1:]}")
        answers += session.receive(data)
    client.close()
    return sum(type(each) is Reply for each in answers)


async def slow(client: Http) -> int:
    """500 clients that send a header byte by byte"""
    if client.writer is None or client.writer.is_closing():
        await client.open()
        client.writer.write(b"GET /v1/status HTTP/1.1\r\nX: ")
    client.writer.write(b"x")
    await asyncio.sleep(0.2)
    return 1


FLOODS: Final = {each.__name__: each for each in (anonymous, wrong, slow, http, relay)}


async def flood(name: str, host: str, ca_file: str) -> None:
    attempts = 0
    begun: set[int] = set()

    async def repeat(number: int) -> None:
        nonlocal attempts
        source = f"{host.rpartition('.')[0]}.{100 + number % CLIENTS}"
        with contextlib.closing(Http(host, Path(ca_file), source)) as client:
            while True:
                done = await FLOODS[name](client)
                attempts += done
                begun.add(number)

    async with asyncio.TaskGroup() as group:
        count = {"slow": SLOW_CLIENTS, "relay": 12}.get(name, CLIENTS)
        tasks = [group.create_task(repeat(number)) for number in range(count)]
        until = time.monotonic() + WARM_UP_S
        while len(begun) < count and time.monotonic() < until:  # noqa: ASYNC110 (two conditions)
            await asyncio.sleep(0.05)
        print("it runs", flush=True)
        began = time.monotonic()
        attempts = 0
        await asyncio.to_thread(select.select, [sys.stdin], [], [], SECONDS_MAX)
        print(attempts / (time.monotonic() - began))
        for task in tasks:
            task.cancel()


if __name__ == "__main__":
    if not sys.argv[2].startswith("127."):
        sys.exit("api_flood: only for a cluster on loopback")
    asyncio.run(flood(*sys.argv[1:]))
