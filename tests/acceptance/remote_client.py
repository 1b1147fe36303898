"""The clients of the acceptance test `remote`. Each prints what it sees, as lines of JSON."""

from __future__ import annotations

import asyncio
import json
import sys
import time

import muster

CALLERS = 10
"""One is a thread with the blocking client, and the others are tasks."""

CALL_TIMEOUT_S = 60.0


def record(client: muster.Client | muster.AsyncClient, **fields: object) -> None:
    row = {"at": time.monotonic(), "server": client.server.name, **fields}
    sys.stdout.write(json.dumps(row) + "\n")
    sys.stdout.flush()


async def call(calls: str) -> None:
    """The agent counts the calls of each caller. So a caller's nth call has to return n."""
    numbers = range(1, int(calls) // CALLERS + 1)

    def blocking() -> None:
        with muster.Client() as client:
            agent = client.agent("shop-ledger", timeout_s=CALL_TIMEOUT_S)
            for number in numbers:
                record(client, number=number, counted=agent.call("count", caller="thread"))

    async def task(cluster: muster.AsyncClient, caller: str) -> None:
        agent = cluster.agent("shop-ledger", timeout_s=CALL_TIMEOUT_S)
        for number in numbers:
            record(cluster, number=number, counted=await agent.call("count", caller=caller))

    async with muster.connect() as cluster:
        tasks = [task(cluster, f"task {each}") for each in range(1, CALLERS)]
        await asyncio.gather(asyncio.to_thread(blocking), *tasks)


async def hold() -> None:
    """Hold the lock until the input ends."""
    async with muster.connect() as cluster, cluster.lock("shop-lock") as lock:
        record(cluster, token=lock.token)
        try:
            await asyncio.to_thread(sys.stdin.read)
        finally:
            record(cluster, token=lock.token)


if __name__ == "__main__":
    asyncio.run({"call": call, "hold": hold}[sys.argv[1]](*sys.argv[2:]))
