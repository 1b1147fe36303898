"""The loads of the benchmark `instructions`, which runs this file under cachegrind."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import msgspec
import trio

import muster
from muster.control.requests import Audit
from muster.control.server import ControlServer
from muster.node import interpreter
from muster.node.service import greeting_of
from muster.store.handlers.keys import StoreHandlers
from muster.testing import Cluster
from muster_simulator.cluster import SimCluster
from muster_simulator.deterministic import run_seeded

ROUNDS: Final = {1: 200, 64: 20}
"""The requests of each caller, by the number of callers."""


class Count(msgspec.Struct):
    value: int = 0


class Counter(muster.Agent):
    keyed = True
    state: Count

    @muster.action
    def add(self) -> None:
        self.state.value += 1


def write_count() -> int:
    """Cachegrind writes its count when a process ends, and a child begins with its parent's.
    Returns the pid, which is the name of that file."""
    if not (pid := os.fork()):
        os._exit(0)
    os.waitpid(pid, 0)
    return pid


async def measure(name: str, request: Callable[[str], Awaitable[object]]) -> None:
    async def repeat(key: str, rounds: int) -> None:
        for _ in range(rounds):
            await request(key)

    async def load(callers: int, rounds: int) -> None:
        async with trio.open_nursery() as nursery:
            for caller in range(callers):
                nursery.start_soon(repeat, f"key{caller}", rounds)

    for callers, rounds in ROUNDS.items():
        await load(callers, rounds // 10)
        gc.collect()
        before = write_count()
        await load(callers, rounds)
        print(f"{name}, {callers} at a time", callers * rounds, before, write_count(), sep=";")


async def puts() -> None:
    path = Path(sys.argv[1]) / "muster.sock"
    async with trio.open_nursery() as nursery:
        cluster = SimCluster(nursery, 3)
        await cluster.start()
        node = (await cluster.founded()).running
        audit = Audit(clock=node.world.clock, notify=node.notify, every_change=lambda: False)
        server = ControlServer(
            path=path,
            group="",
            clock=node.world.clock,
            handlers={},
            stream_handlers={},
            turn_handlers={"kv.put": StoreHandlers(node.ports, audit).kv_put},
            greeting=lambda: greeting_of(node),
            notify=node.notify,
        )
        await nursery.start(server.run)
        async with muster.connect(str(path)) as client:
            await measure("put", lambda key: client.kv.put(key, bytes(256)))
        nursery.cancel_scope.cancel()


async def calls() -> None:
    async with Cluster(Counter) as cluster:
        await measure("call", lambda key: cluster.agent("counter", key).call("add"))


if __name__ == "__main__":
    interpreter.set_up()
    run_seeded(puts, seed="1")
    run_seeded(calls, seed="1")
