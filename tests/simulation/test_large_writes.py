"""Bursts of large writes over a slow network: programs keep their leases, and Raft its leader."""

import random

import pytest
import trio

from muster.store.proposals import IN_FLIGHT_BYTES_MAX
from muster.store.replica import SnapshotPolicy
from muster_protocol.programs.records import Program, Task
from muster_protocol.store.commands import Done, Put, Renew
from muster_protocol.store.leases import LEASES
from muster_protocol.store.raft.elections import HANDOVER_TIMEOUT_S
from muster_simulator.links import Link
from testkit.control import ask
from testkit.node_cluster import node_cluster

pytestmark = pytest.mark.slow

VALUE = bytes(170_000)
BYTES_S = 4e6


async def run_everywhere(cluster):
    """Found the cluster, and run a program on each host. Returns the leader."""
    workers = cluster.add_workers(random.Random(1))
    workers.failing = 0.0
    await cluster.start()
    leader = await cluster.founded()
    program = Program(task=Task(command=("x",)), replicas=3)
    await ask(leader, "programs.put", name="web", program=program)
    await cluster.until(lambda: len(workers.running()) == 3)
    await trio.sleep(3.0)
    cluster.fabric.paths.link = Link(bandwidth_bytes_s=BYTES_S)
    return leader


async def write(cluster, sim, count):
    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(cluster.do, sim, Put(f"chat/{number}", VALUE), 60.0)


def lapses(cluster):
    return [sim.name for sim in cluster.nodes if sim.notices("programs.lease.lapsed")]


async def test_bursts_of_large_writes_end_no_lease(autojump_clock):
    async with node_cluster(3) as cluster:
        leader = await run_everywhere(cluster)
        term = leader.components.consistency.voter.core.term
        for _ in range(2):
            began = trio.current_time()
            await write(cluster, leader, 100)
            assert trio.current_time() - began < 1.2 * 100 * len(VALUE) / BYTES_S, "sent only once"
        await trio.sleep(10)
        assert lapses(cluster) == []
        assert leader.components.consistency.voter.core.term == term


async def test_the_leader_hands_over_while_large_writes_wait(autojump_clock):
    async with node_cluster(3) as cluster:
        leader = await run_everywhere(cluster)
        # The entries in flight take half of a handover's time, and all that wait twice as much.
        bytes_s = 2 * IN_FLIGHT_BYTES_MAX / HANDOVER_TIMEOUT_S
        cluster.fabric.paths.link = Link(bandwidth_bytes_s=bytes_s)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, cluster, leader, 150)
            await trio.sleep(1.0)
            leader.components.consistency.transfer_leadership()
            await cluster.until(lambda: cluster.leader() not in (None, leader), 3.0)
        await trio.sleep(10)
        assert lapses(cluster) == []


async def test_a_lock_is_renewed_while_its_host_forwards_large_writes(autojump_clock):
    async with node_cluster(3) as cluster:
        leader = await run_everywhere(cluster)
        follower = next(sim for sim in cluster.nodes if sim is not leader)
        lease = "1" * 32
        await cluster.put(follower, LEASES + lease, b"")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, cluster, follower, 100)
            for _ in range(3):
                await trio.sleep(0.5)
                assert isinstance(await cluster.do(follower, Renew(lease), 2.0), Done)


async def test_kept_entries_make_way_for_new_ones_before_a_snapshot(autojump_clock, monkeypatch):
    policy = SnapshotPolicy(every_bytes=20 * len(VALUE), keep_bytes=10 * len(VALUE))
    monkeypatch.setattr("muster.store.voter.SNAPSHOTS", policy)
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        voter = leader.components.consistency.voter
        for number in range(65):
            await cluster.put(leader, f"k{number % 3}", VALUE)
            await trio.sleep(0.5)
            assert min(number, 8) * len(VALUE) < voter.journal.log_bytes <= policy.every_bytes
        assert voter.compaction.taken == 3
