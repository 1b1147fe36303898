"""A firewall on the leader's host drops incoming TCP, while the leader's own connections work."""

from __future__ import annotations

import pytest
import trio

from muster_simulator.deterministic import run_seeded
from simulation.test_fencing import fenced
from simulation.test_programs import holder_and_leader, site
from testkit.control import ask
from testkit.node_cluster import node_cluster

pytestmark = pytest.mark.slow


def lowest_id(cluster):
    """The node that dials all its Raft links itself. A firewall on its host breaks none."""
    return min(cluster.nodes, key=lambda sim: sim.me)


async def make_leader(cluster, sim):
    await trio.sleep(15.0)  # the cluster version rises
    others = tuple(each.me for each in cluster.nodes if each is not sim)
    if cluster.leader() is not sim:
        cluster.leader().components.consistency.transfer_leadership(others)
    await cluster.until(lambda: cluster.leader() is sim)


async def test_the_leader_hands_over_before_a_program_loses_its_lease(autojump_clock):
    async with site() as here:
        cluster = here.cluster
        await make_leader(cluster, lowest_id(cluster))
        holder, leader = await holder_and_leader(here)
        before = here.workers.running()
        cluster.fabric.firewall(leader.host.ip)
        await trio.sleep(60.0)
        assert cluster.leader() not in (None, leader)
        assert here.workers.running() == before
        assert len(leader.notices("raft.unreachable.hands.over")) == 1
        await cluster.put(holder, "k", b"v")

        status = await ask(holder, "status")
        others = ", ".join(sim.name for sim in cluster.nodes if sim is not leader)
        expected = f"TCP connections between {leader.name} and {others} fail, but UDP works"
        assert (status.word, [each.what for each in status.problems]) == ("DEGRADED", [expected])
        cluster.fabric.heal_all()
        await trio.sleep(30.0)
        assert (await ask(holder, "status")).word == "HEALTHY"


@pytest.mark.parametrize("seed", ["2", "3", "8"])
def test_that_handover_leaves_time_for_a_renewal_in_any_order_of_tasks(seed):
    async def seconds_until_handover():
        async with site() as here:
            await make_leader(here.cluster, lowest_id(here.cluster))
            _, leader = await holder_and_leader(here)
            here.cluster.fabric.firewall(leader.host.ip)
            return await here.cluster.until(lambda: here.cluster.leader() not in (None, leader))

    assert run_seeded(seconds_until_handover, seed=seed) < 5.4


@pytest.mark.parametrize("size", [3, 5])
async def test_one_client_is_enough_to_replace_the_leader(size, autojump_clock):
    """No host has a worker, and the firewall lets established connections pass."""
    async with node_cluster(size) as cluster:
        await cluster.start()
        await cluster.founded()
        leader = lowest_id(cluster)
        await make_leader(cluster, leader)
        cluster.fabric.firewall(leader.host.ip, keeps_open=True)
        client = max(cluster.nodes, key=lambda sim: sim.me)
        cluster.fabric.reset_streams(client.host.ip, leader.host.ip)
        await cluster.put(client, "k", b"v")
        assert cluster.leader() not in (None, leader)


async def test_a_leader_that_cannot_hand_over_fences_nobody(monkeypatch, autojump_clock):
    async with fenced(monkeypatch) as (here, switch, holder):
        cluster = here.cluster
        leader = here.cluster.leader()
        monkeypatch.setattr(
            leader.components.consistency.voter, "transfer_leadership", lambda _: None
        )
        for sim in cluster.nodes:  # the leader keeps its Raft links, and loses all other streams
            for lane in list(sim.parts.streams._connections.values()):
                if lane.peer.node_id == leader.me and lane.peer.purpose != "raft":
                    await lane.aclose()
        cluster.fabric.firewall(leader.host.ip, keeps_open=True)
        await cluster.until(lambda: holder not in here.on())
        await trio.sleep(60.0)
        assert cluster.leader() is leader
        assert switch.used == []


async def test_the_leadership_stays_if_no_host_accepts_connections(autojump_clock):
    async with site() as here:
        await holder_and_leader(here)
        for sim in here.cluster.nodes:
            here.cluster.fabric.firewall(sim.host.ip, keeps_open=True)
            for lane in list(sim.parts.streams._connections.values()):
                if lane.peer.purpose != "raft":
                    await lane.aclose()
        await trio.sleep(120.0)
        handovers = [sim.notices("raft.unreachable.hands.over") for sim in here.cluster.nodes]
        assert sum(map(len, handovers)) <= 1


async def test_a_leader_that_one_voter_cannot_reach_stays(autojump_clock):
    async with site() as here:
        holder, leader = await holder_and_leader(here)
        here.cluster.fabric.cut(holder.host.ip, leader.host.ip)
        await trio.sleep(60.0)
        assert here.cluster.leader() is leader
        assert not leader.notices("raft.unreachable.hands.over")
