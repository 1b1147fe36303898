"""When followers hear of a commit: at once if somebody waits there, otherwise a little later."""

from __future__ import annotations

import pytest
import trio

from muster.store.feed import EMPTY_PAGE_INTERVAL_S
from muster_protocol.store.history import WatchKeys
from muster_protocol.store.raft.commit_news import NOTIFY_DELAY_S
from testkit.control import ask
from testkit.node_cluster import node_cluster

AT_ONCE_S = NOTIFY_DELAY_S / 4
"""More than a round trip on the simulated network."""


async def lags_s(cluster, leader, *followers):
    """How long after the answer to a put each follower has it."""
    await trio.sleep(0.1)
    revision = (await cluster.put(leader, "k", b"")).revision
    began = trio.current_time()
    lags = {}
    while len(lags) < len(followers):
        for sim in followers:
            if sim.components.consistency.applied.revision >= revision:
                lags.setdefault(sim.name, trio.current_time() - began)
        await trio.sleep(AT_ONCE_S / 10)
    return [lags[sim.name] for sim in followers]


async def watch(sim):
    async for _ in sim.components.consistency.watch(WatchKeys("k", 0)):
        pass


@pytest.mark.slow
async def test_only_a_follower_with_a_watch_hears_of_each_commit_at_once(autojump_clock):
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        watched, other = (sim for sim in cluster.nodes if sim is not leader)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch, watched)
            for pause_s in (0.0, 0.0, 3 * EMPTY_PAGE_INTERVAL_S):
                await trio.sleep(pause_s)
                soon, late = await lags_s(cluster, leader, watched, other)
                assert soon < AT_ONCE_S < late < NOTIFY_DELAY_S + AT_ONCE_S
            nursery.cancel_scope.cancel()
        await trio.sleep(2 * EMPTY_PAGE_INTERVAL_S)
        assert min(await lags_s(cluster, leader, watched, other)) > AT_ONCE_S


@pytest.mark.slow
async def test_a_leader_that_has_started_later_than_a_watch_knows_of_it(autojump_clock):
    async with node_cluster(3) as cluster, trio.open_nursery() as nursery:
        await cluster.start()
        leader = await cluster.founded()
        watched, other = (sim for sim in cluster.nodes if sim is not leader)
        nursery.start_soon(watch, watched)
        await trio.sleep(1.0)
        await cluster.crash(other)
        await cluster.start(other)
        await trio.sleep(5.0)
        leader.components.consistency.transfer_leadership((watched.me,))
        await cluster.until(lambda: cluster.leader(*cluster.nodes) is other)
        assert (await lags_s(cluster, other, watched))[0] < AT_ONCE_S
        nursery.cancel_scope.cancel()


async def test_a_causal_read_asks_for_the_commit_that_it_lacks(autojump_clock):
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        follower = next(sim for sim in cluster.nodes if sim is not leader)
        await trio.sleep(1.0)
        revision = (await cluster.put(leader, "k", b"")).revision
        began = trio.current_time()
        assert (await ask(follower, "kv.get", key="k", seen=revision)).outcome == "local"
        assert trio.current_time() - began < AT_ONCE_S


async def test_a_release_that_does_not_know_the_frame_gets_none(autojump_clock, monkeypatch):
    """It would close the link."""
    monkeypatch.setattr("muster.node.view.MINOR_MAX", 3)
    async with node_cluster(3) as cluster, trio.open_nursery() as nursery:
        await cluster.start()
        leader = await cluster.founded()
        watched = next(sim for sim in cluster.nodes if sim is not leader)
        nursery.start_soon(watch, watched)
        assert (await lags_s(cluster, leader, watched))[0] > AT_ONCE_S
        nursery.cancel_scope.cancel()
