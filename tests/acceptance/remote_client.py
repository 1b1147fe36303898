"""The clients of the acceptance test `remote`. Each prints a ledger, with one JSON list a line."""

from __future__ import annotations

import asyncio
import json
import sys
import time

import muster

CALLERS = 10
"""One is a thread with the blocking client, and the others are tasks."""

CALL_TIMEOUT_S = 60.0


def record(*fields: object) -> None:
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


async def call(prefix: str, calls: str) -> None:
    """The agent counts the calls of each caller. So a caller's nth call has to return n."""
    numbers = range(1, int(calls) // CALLERS + 1)

    def blocking() -> None:
        with muster.Client() as client:
            agent = client.agent("shop-ledger", timeout_s=CALL_TIMEOUT_S)
            for number in numbers:
                counted = agent.call("count", caller=prefix)
                record(number, counted, time.monotonic(), client.server.name)

    async def task(cluster: muster.AsyncClient, caller: str) -> None:
        agent = cluster.agent("shop-ledger", timeout_s=CALL_TIMEOUT_S)
        for number in numbers:
            counted = await agent.call("count", caller=caller)
            record(number, counted, time.monotonic(), cluster.server.name)

    async with muster.connect() as cluster:
        tasks = [task(cluster, f"{prefix}{each}") for each in range(1, CALLERS)]
        await asyncio.gather(asyncio.to_thread(blocking), *tasks)


async def hold() -> None:
    """Hold the lock until the input ends."""
    async with muster.connect() as cluster, cluster.lock("shop-lock") as lock:
        record("begins", time.monotonic(), lock.token, cluster.server.name)
        try:
            await asyncio.to_thread(sys.stdin.read)
        finally:
            record("ends", time.monotonic(), lock.token, cluster.server.name)


if __name__ == "__main__":
    asyncio.run({"call": call, "hold": hold}[sys.argv[1]](*sys.argv[2:]))
