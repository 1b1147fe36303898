"""Runs Dask's scheduler or one of its workers: `serve.py scheduler` or `serve.py worker`.

The scheduler writes its address to a key. Workers follow that key, so they find a scheduler that
has failed over. Both listen on the host's address in the cluster, on a free port.
"""

import asyncio
import contextlib
import sys

from distributed import Nanny, Scheduler

import muster

KEY = "dask/scheduler"


async def scheduler(cluster, host):
    async with (
        Scheduler(host=host, port=0, dashboard_address=f"{host}:0") as server,
        cluster.lease() as lease,
    ):
        await lease.put(KEY, server.address.encode())  # the key goes when this process dies
        await server.finished()


async def worker(cluster, host):
    """Ends when its scheduler is gone. muster then starts it again."""
    address = await next_address(cluster, None)
    async with Nanny(address, host=host, dashboard_address=f"{host}:0", death_timeout=15) as nanny:
        ends = map(asyncio.create_task, [nanny.finished(), next_address(cluster, address)])
        await asyncio.wait(list(ends), return_when=asyncio.FIRST_COMPLETED)


async def next_address(cluster, known):
    while True:
        with contextlib.suppress(muster.NotQuorate, muster.TimedOut, muster.Unreachable):
            entry = await cluster.kv.get(KEY)
            if entry and entry.value.decode() != known:
                return entry.value.decode()
        await asyncio.sleep(1)


async def main(role):
    async with muster.connect() as cluster:
        me = next(member for member in await cluster.members() if member.is_me)
        await role(cluster, me.address.rpartition(":")[0])


if __name__ == "__main__":
    asyncio.run(main({"scheduler": scheduler, "worker": worker}[sys.argv[1]]))
