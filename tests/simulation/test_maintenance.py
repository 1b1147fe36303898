"""Maintenance of whole nodes: which of them may be stopped, and how an upgrade proceeds."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from muster.node.commands.keys import why_early
from muster.store import replica
from muster.store.replica import with_log
from muster_protocol.control.store import BackupParams
from muster_protocol.errors import Refused
from muster_protocol.store.raft.survivors import STOP_TIMEOUT_S
from muster_protocol.store.registry import Registry
from muster_protocol.store.versions import NEWEST
from testkit.control import ME, ask, store_requests_of
from testkit.node_cluster import NodeCluster, SimNode, node_cluster, registry_of

pytestmark = pytest.mark.slow

STALE = BackupParams(stale=True)


def leader_of(cluster: NodeCluster) -> SimNode:
    (leader,) = (sim for sim in cluster.up if sim.components.consistency.leads())
    return leader


async def will_stop(sim: SimNode) -> tuple[bool, str]:
    result = await ask(sim, "safe-to-stop", will_stop=True)
    return result.safe, result.reason


async def safe(sim: SimNode) -> tuple[bool, str]:
    result = await ask(sim, "safe-to-stop")
    return result.safe, result.reason


async def test_each_of_three_may_be_stopped_and_no_second_one(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        for sim in cluster.nodes:
            assert (await safe(sim))[0], sim.name
        leader = leader_of(cluster)
        gone, stays = (sim for sim in cluster.nodes if sim is not leader)
        await cluster.crash(gone)
        await trio.sleep(3.0)
        for sim in (leader, stays):
            is_safe, reason = await safe(sim)
            assert not is_safe
            assert f"{gone.name} does not answer" in reason


async def test_a_minority_says_that_it_has_no_quorum(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        left, *others = cluster.nodes
        for sim in others:
            await cluster.crash(sim)
        await trio.sleep(10.0)
        is_safe, reason = await safe(left)
        assert not is_safe
        assert "not quorate" in reason


async def test_a_node_that_waits_for_its_founding_may_be_stopped(autojump_clock: object) -> None:
    async with node_cluster(1, founders=3) as cluster:
        await cluster.start()
        await trio.sleep(1.0)
        assert await safe(cluster.nodes[0]) == (True, "it does not belong to a cluster yet")


async def test_a_cluster_of_one_release_raises_its_version_by_itself(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await cluster.until(
            lambda: all(registry_of(sim).version == NEWEST for sim in cluster.nodes), 30.0
        )
        await trio.sleep(2.0)
        for sim in cluster.nodes:
            reply = await ask(sim, "upgrade")
            assert (reply.version, reply.hindrances) == (NEWEST, [])
            assert all(row.oldest == NEWEST for row in reply.members)


async def test_the_version_survives_restarts_and_reaches_who_joins(
    autojump_clock: object,
) -> None:
    async with node_cluster(4, founders=3) as cluster:
        *founders, late = cluster.nodes
        await cluster.start(*founders)
        await cluster.until(lambda: cluster.leader(*founders))
        await cluster.until(lambda: registry_of(founders[0]).version == NEWEST, 30.0)
        await cluster.start(late)
        await cluster.until(lambda: late.running.cluster_version() == NEWEST, 30.0)
        for sim in founders:
            await cluster.crash(sim)
        await cluster.start(*founders)
        await cluster.until(lambda: late.running.verdict().may_act, 30.0)
        await cluster.put(late, "a/1", b"1")
        assert (await ask(late, "kv.delete-prefix", prefix="a/")).keys == 1


async def test_a_version_that_is_held_back_is_raised_by_command(autojump_clock: object) -> None:
    async with node_cluster(3, cluster__auto_upgrade=False) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(60.0)
        n1, n2, n3 = cluster.nodes
        assert registry_of(n1).version == 0
        await cluster.put(n1, "a/1", b"1")
        with pytest.raises(
            Refused, match="cluster version 1, but the cluster uses 0: run `muster upgrade"
        ):
            await ask(n2, "kv.delete-prefix", prefix="a/")
        done = await ask(n3, "upgrade.finish")
        assert f"uses version {NEWEST}" in done.message
        await cluster.until(lambda: n2.running.cluster_version() == NEWEST, 10.0)
        assert (await ask(n2, "kv.delete-prefix", prefix="a/")).keys == 1
        texts = [event.words for event in n2.running.event_store.events()]
        assert [text for text in texts if "a/" in text] == [], "a user's keys are no events"


async def test_a_voter_that_nobody_has_seen_counts_in_an_exchange_of_secrets(
    autojump_clock: object,
) -> None:
    """It comes back with the ring that it had: a step without it would cut it off."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(2.0)
        assert (await ask(cluster.nodes[0], "keys")).alike
        *back, gone = cluster.nodes
        missing = gone.me
        await cluster.power_off()
        await cluster.start(*back)
        await cluster.until(lambda: cluster.leader(*back))
        reply = await ask(back[0], "keys")
        assert not reply.alike
        (row,) = (row for row in reply.members if row.node == missing)
        assert (row.state, row.ids) == ("unseen", None)
        held = tuple(reply.members[0].ids)
        assert "(unseen) does not accept" in why_early("use", held[0], held, reply)


async def test_of_all_that_ask_at_once_one_may_stop(autojump_clock: object) -> None:
    """As when all hosts are restarted in parallel, each when it may be."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        reply = [await will_stop(sim) for sim in cluster.nodes]
        assert all("the leader has just changed" in reason for _, reason in reply)
        await trio.sleep(10.0)
        reply = [await will_stop(sim) for sim in cluster.nodes]
        first, second, _ = cluster.nodes
        assert [may for may, _ in reply] == [True, False, False]
        assert f"{first.name} is about to stop" in reply[1][1]
        assert (await safe(first))[0], "who only asks changes nothing, and may be told yes"
        await cluster.crash(first)
        await cluster.start(first)
        await cluster.until(lambda: cluster.leader(*cluster.nodes), 60.0)
        await trio.sleep(10.0)
        assert (await will_stop(second))[0], "the first one was away, and is back"


async def test_a_later_leader_knows_who_is_about_to_stop(autojump_clock: object) -> None:
    """Of five, two may be away: the one who led, and who was told yes and takes its time."""
    async with node_cluster(5) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(10.0)
        leader = leader_of(cluster)
        late, third, *_ = (sim for sim in cluster.nodes if sim is not leader)
        assert (await will_stop(late))[0]
        assert (await will_stop(leader))[0]
        await cluster.crash(leader)
        await trio.sleep(12.0)
        reply = await will_stop(third)
        assert not reply[0]
        assert f"{late.name} is about to stop" in reply[1]
        await trio.sleep(STOP_TIMEOUT_S)
        assert (await will_stop(third))[0], "it has not stopped, after all"


async def test_who_has_no_vote_may_stop_whoever_leads_since_when(autojump_clock: object) -> None:
    async with node_cluster(4, founders=3) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(10.0)
        await ask(cluster.nodes[0], "raft.transfer")
        await trio.sleep(1.0)
        assert await will_stop(cluster.nodes[3]) == (True, "it is not a voter")


async def test_what_a_minority_has_is_reported_to_be_as_old_as_it_is(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        left, *others = cluster.nodes
        await cluster.put(left, "k", b"1")
        await trio.sleep(1.0)  # a follower learns with the next heartbeat what is committed
        for sim in others:
            await cluster.crash(sim)
        await trio.sleep(60.0)
        stale = await ask(left, "kv.get", key="k", stale=True)
        assert stale.entry.value == b"1"
        assert stale.age_s == pytest.approx(60.0, abs=3.0)


async def test_who_starts_alone_gives_all_that_its_log_holds(autojump_clock: object) -> None:
    """What of it is committed, nobody says; but it may be all that is left."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        alone = cluster.nodes[0]
        for number in range(5):
            await cluster.put(alone, f"k{number}", b"v")
        await trio.sleep(1.0)
        for sim in cluster.nodes:
            await cluster.crash(sim)
        await cluster.start(alone)
        await trio.sleep(5.0)
        assert registry_of(alone).revision == 0, "no snapshot, and no quorum"
        assert not (await ask(alone, "status")).keys_known, "it has some, and cannot say how many"
        listed = await ask(alone, "kv.list", stale=True)
        assert [row.key for row in listed.entries] == [f"k{number}" for number in range(5)]
        assert listed.age_s is None
        assert (await ask(alone, "kv.get", key="k4", stale=True)).entry.value == b"v"
        items = [item async for item in store_requests_of(alone).store_backup(STALE, ME)]
        held = Registry.restore([item.slice for item in items[1:-1]])
        header = items[0].header
        assert header is not None
        assert (header.revision, held.revision, len(held)) == (5, 5, 5)
        assert registry_of(alone).revision == 0, "the replica is where it was"

        await cluster.start(*cluster.nodes[1:])
        await cluster.until(lambda: cluster.leader(*cluster.nodes), 60.0)
        await trio.sleep(3.0)
        assert registry_of(alone).revision == 5
        listed = await ask(alone, "kv.list", stale=True)
        assert (len(listed.entries), listed.age_s is None) == (5, False)


async def test_many_who_read_at_once_where_nobody_leads_share_one_snapshot(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A snapshot takes as much memory as the store."""
    made = []

    def counted(*args: Any) -> Registry:
        made.append(args)
        return with_log(*args)

    monkeypatch.setattr(replica, "with_log", counted)
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        alone = cluster.nodes[0]
        await cluster.put(alone, "k", b"v")
        await trio.sleep(1.0)
        await cluster.power_off()
        await cluster.start(alone)
        await trio.sleep(5.0)
        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(alone.components.consistency.local_state)
        assert len(made) == 1


@pytest.mark.parametrize("who", [0, 1])
async def test_who_starts_alone_counts_the_voters_that_its_log_knows(
    autojump_clock: object, who: int
) -> None:
    """What was committed last it does not know; a snapshot may be of a time with fewer voters. One
    that came later said "0 of 1 voters in reach, 1 needed"."""
    async with node_cluster(3, founders=1) as cluster:
        await cluster.start()
        first = cluster.nodes[0]
        await cluster.until(lambda: first.running.verdict().voters == 3, 60.0)
        await trio.sleep(3.0)
        for sim in cluster.nodes:
            await cluster.crash(sim)
        alone = cluster.nodes[who]
        await cluster.start(alone)
        await trio.sleep(10.0)
        verdict = alone.running.verdict()
        assert (verdict.may_act, verdict.reachable, verdict.voters) == (False, 1, 3)
