"""A full state disk is a smaller obstacle than a host on which a program cannot work."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from muster_protocol.programs.records import Program, Task
from testkit.control import ask
from testkit.node_cluster import NodeCluster, SimNode, node_cluster

pytestmark = pytest.mark.slow

TASK = Task(command=("x",), stop_within_s=1.0)


class Site:
    def __init__(self, cluster: NodeCluster) -> None:
        self.cluster = cluster
        self.workers = cluster.add_workers(random.Random(1))
        self.workers.failing = 0.0

    def on(self, name: str) -> list[SimNode]:
        found = [host.node for host, each in self.workers.running() if each.copy[0] == name]
        return [sim for sim in self.cluster.nodes if sim.name in found]

    async def run(self, name: str, sim: SimNode, **options: Any) -> None:
        program = Program(task=TASK, prefer=(sim.name,), **options)
        await ask(sim, "programs.put", name=name, program=program)
        await self.cluster.until(lambda: self.on(name) == [sim])

    async def crash_until(self, name: str, sim: SimNode, is_over: Callable[[], bool]) -> int:
        """End each run of a program on this host, for up to 5 minutes. Returns how many."""
        host = self.workers.host(sim)
        crashes = 0
        with trio.move_on_after(300.0):
            while not is_over():
                for process in list(host.processes.values()):
                    if process.copy[0] == name and host.machine is not None:
                        self.workers._exit(host, host.machine, process, 1)
                        crashes += 1
                await trio.sleep(0.5)
        return crashes


@asynccontextmanager
async def site(**options: Any) -> AsyncIterator[Site]:
    async with node_cluster(3, **options) as cluster:
        found = Site(cluster)
        await cluster.start()
        await cluster.founded()
        await trio.sleep(5.0)
        yield found


async def fill_nearly(sim: SimNode) -> None:
    sim.host.disk.capacity_bytes = sim.host.disk.used_bytes() + 50 * 2**20
    await trio.sleep(15.0)


async def test_a_failing_service_tries_a_host_with_a_full_disk(autojump_clock: object) -> None:
    async with site(has_witness=True) as here:
        home, standby, witness = here.cluster.nodes
        here.workers.power_off(witness)  # only its worker
        await here.run("web", home)
        await fill_nearly(standby)
        crashes = await here.crash_until("web", home, lambda: here.on("web") == [standby])
        assert (crashes, [sim.name for sim in here.on("web")]) == (5, [standby.name])


async def test_a_failover_prefers_a_full_disk_to_a_used_port(autojump_clock: object) -> None:
    async with site() as here:
        home, taken, free = here.cluster.nodes
        await here.run("web", home, ports={"http": 8080})
        await here.run("wiki", taken, ports={"http": 8080})
        await fill_nearly(free)
        await here.cluster.power_off(home)
        crashes = await here.crash_until("web", taken, lambda: here.on("web") == [free])
        assert (crashes, [sim.name for sim in here.on("web")]) == (0, [free.name])
