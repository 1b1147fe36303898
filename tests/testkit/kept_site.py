"""Whole simulated nodes with keepers, and with a program on each host."""

from __future__ import annotations

import functools
import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import trio

from muster_protocol.programs.records import PAUSE, DataRules, Pause, Program, Task, record_bytes
from muster_protocol.programs.terms import LeaseReport
from muster_simulator.deterministic import run_seeded
from muster_simulator.keepers import KeptWorkers
from testkit.control import ask
from testkit.node_cluster import NodeCluster, SimNode, node_cluster

TIMEOUTS_S = {"default": 10.0, "fast": 2.5, "90s": 90.0}
TASK = Task(command=("x",), stop_within_s=1.0)
VOLUME_TASK = Task(command=("x",), stop_within_s=1.0, data="/srv/wiki")


def seeded(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run a test on virtual time, with the same order of tasks in each run."""

    @functools.wraps(test)
    def run(**parameters: object) -> None:
        run_seeded(functools.partial(test, **parameters), seed="1")

    return run


class KeptSite:
    """The program of each host has that host's name."""

    def __init__(self, cluster: NodeCluster) -> None:
        workers = cluster.add_workers(random.Random(1), has_keepers=True)
        assert isinstance(workers, KeptWorkers)
        workers.failing = 0.0
        self.cluster = cluster
        self.nodes = cluster.nodes
        self.workers = workers

    @property
    def leader(self) -> SimNode:
        return next(sim for sim in self.cluster.up if sim.components.consistency.leads())

    @property
    def followers(self) -> list[SimNode]:
        return [sim for sim in self.nodes if sim is not self.leader]

    def on(self, name: str) -> list[SimNode]:
        """Where a program runs."""
        found = [host.node for host, each in self.workers.running() if each.copy[0] == name]
        return [sim for sim in self.nodes if sim.name in found]

    def epochs(self) -> set[int]:
        return {process.epoch for _, process in self.workers.running()}

    def lease(self, sim: SimNode) -> LeaseReport:
        renewal = sim.components.hosting.renewal
        return renewal.lease if renewal is not None else LeaseReport()

    def timeout_s(self, sim: SimNode) -> float:
        return sim.components.hosting.failover.timeout_s

    async def run(self, name: str, sim: SimNode, task: Task = TASK, **options: Any) -> None:
        """Start a program, and wait until it runs on this host."""
        prefer = () if options.keys() & {"on", "everywhere"} else (sim.name,)
        program = Program(task=task, prefer=prefer, **options)
        await ask(self.leader, "programs.put", name=name, program=program)
        await self.cluster.until(lambda: sim in self.on(name))

    async def run_with_volume(self, name: str, sim: SimNode, max_loss_s: float = 600.0) -> None:
        await self.run(name, sim, VOLUME_TASK, data=DataRules(every_s=5.0, max_loss_s=max_loss_s))
        await trio.sleep(8.0)  # another host has a replica

    async def moved_s(self, sim: SimNode, name: str = "") -> float:
        """How long it takes until the program of this host runs on another one."""
        return await self.cluster.until(lambda: self.on(name or sim.name) not in ([], [sim]), 120.0)

    async def failover_s(self, sim: SimNode) -> float:
        await self.cluster.power_off(sim)
        return await self.moved_s(sim)

    async def pause(self, for_s: float) -> None:
        """Pause failover, and wait until all workers have confirmed that."""
        pause = Pause(until=self.leader.host.clock.wall() + for_s, duration_s=for_s)
        await self.cluster.put(self.leader, PAUSE, record_bytes(pause))
        await self.cluster.until(lambda: all(self.lease(sim).pause for sim in self.nodes), 3.0)

    def cut_network(self) -> None:
        for one, other in itertools.combinations(self.nodes, 2):
            self.cluster.fabric.cut(one.host.ip, other.host.ip)

    @asynccontextmanager
    async def undisturbed(self, then_s: float) -> AsyncIterator[None]:
        """No instance that runs now ends in this context, or in so much time after it."""
        before = self.epochs()
        assert before
        yield
        await trio.sleep(then_s)
        assert before <= self.epochs()


@asynccontextmanager
async def kept_site(
    setting: str = "default", size: int = 3, *, is_blocked: bool = False, **options: Any
) -> AsyncIterator[KeptSite]:
    """A site whose leases have settled. `is_blocked`: firewalls close the ports of all keepers."""
    async with node_cluster(size, cluster__failover=setting, **options) as cluster:
        site = KeptSite(cluster)
        for sim in site.nodes:
            site.workers.keeper(sim).is_blocked = is_blocked
        await cluster.start()
        await cluster.founded()
        hosts = site.nodes[:-1] if options.get("has_witness") else site.nodes
        await trio.sleep(3.0)
        for sim in hosts:
            await site.run(sim.name, sim)
        timeout_s = TIMEOUTS_S[setting if size > 2 else "default"]
        await cluster.until(lambda: is_blocked or all(site.lease(sim).is_kept for sim in hosts))
        await cluster.until(lambda: all(site.timeout_s(sim) == timeout_s for sim in hosts))
        try:
            yield site
        finally:
            cluster.unblock_all()
