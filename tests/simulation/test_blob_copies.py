"""Durable blobs on whole simulated nodes: the status, maintenance, and a seeded run."""

from __future__ import annotations

import random

import pytest
import trio

from muster.blobs.durable.upkeep import start_durable_blobs
from muster_protocol.errors import Refused
from muster_simulator.blobs.clients import DIGESTS, Clients, pinned
from muster_simulator.blobs.disks import Disks
from muster_simulator.blobs.run import BlobsRun
from testkit.control import ask
from testkit.node_cluster import node_cluster

pytestmark = pytest.mark.slow


def test_references_stay_readable_under_faults():
    assert BlobsRun(1).run() > 5


def test_a_restored_cluster_without_programs_resumes_and_collects_its_blobs():
    """This seed restores a backup that has only unfinished uploads."""
    assert BlobsRun(544150).run() > 0


async def test_the_last_copy_is_reported_and_protected_until_it_is_repaired(autojump_clock):
    def start_blobs(sim):
        ports = sim.running.ports
        ports.blob_surveys = start_durable_blobs(ports, disks.of[sim], sim.process)

    async def problems():
        await trio.sleep(25.0)
        return " ".join(problem.what for problem in (await ask(voter, "status")).problems)

    async with node_cluster(4, founders=3) as cluster:
        await cluster.start()
        voter = await cluster.founded()
        *voters, spare = cluster.nodes
        disks = Disks(cluster.nodes, random.Random(1), lambda _: None)
        for sim in cluster.nodes:
            start_blobs(sim)
        async with pinned(voter, "web") as lease:
            clients = Clients(cluster, disks, disks.rng, 0)
            file = await clients.upload(spare, "web", DIGESTS[0], lease)
            assert (await ask(spare, "safe-to-stop")).safe

            for sim in voters:
                disks.of[sim].files.clear()
                disks.of[sim].is_full = True
            assert "has 1 of 2 copies: n1 has 0 bytes left" in await problems()
            assert not (await ask(spare, "safe-to-stop")).safe
            with pytest.raises(Refused, match="artifacts of web: first muster drain n4"):
                await ask(spare, "leave")

            await cluster.stop(spare)
            assert "has 0 of 2 copies: it was last seen on n4" in await problems()
            with pytest.raises(Refused, match="artifacts of web: start n4 again"):
                await ask(voter, "forget", node="n4")
            await ask(voter, "forget", node="n4", force=True)

            disks.of[voter].is_full = False
            await cluster.start(spare)
            start_blobs(spare)
            await cluster.until(lambda: len(disks.sound(file)) == 2)
            assert "copies" not in await problems()
