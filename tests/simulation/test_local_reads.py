"""Local reads on whole nodes: never less than the client has seen, and without the leader."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from muster_protocol.errors import Refused
from testkit.control import ask
from testkit.node_cluster import NodeCluster, SimNode, node_cluster


async def read(sim: SimNode, seen: int) -> tuple[str, bytes]:
    """The outcome and the value."""
    result = await ask(sim, "kv.get", key="k", seen=seen)
    assert result.revision >= seen
    return result.outcome, result.entry.value


async def settled(cluster: NodeCluster) -> tuple[SimNode, SimNode, SimNode]:
    """The leader and both followers, once each of them knows what is committed."""
    await cluster.start()
    leader = await cluster.founded()
    await trio.sleep(1.0)
    one, two = (sim for sim in cluster.nodes if sim is not leader)
    return leader, one, two


@pytest.mark.slow
async def test_a_follower_answers_as_soon_as_it_has_what_the_client_has_seen(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        leader, one, two = await settled(cluster)
        outcomes = list[str]()
        for number in range(20):
            value = b"%d" % number
            written: Any = await cluster.put(one, "k", value)
            for sim in (two, one, leader):
                began = trio.current_time()
                outcome, found = await read(sim, written.revision)
                assert found == value
                assert trio.current_time() - began < 0.06
                outcomes.append(outcome)
        assert outcomes == ["local"] * 60
        listed = await ask(two, "kv.list", prefix="k", seen=written.revision)
        assert (listed.outcome, [entry.value for entry in listed.entries]) == ("local", [b"19"])


@pytest.mark.slow
async def test_a_follower_that_is_cut_off_answers_only_what_it_knows(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        leader, one, two = await settled(cluster)
        old: Any = await cluster.put(leader, "k", b"old")
        assert await read(two, old.revision) == ("local", b"old")
        for other in (leader, one):
            cluster.fabric.cut(two.host.ip, other.host.ip)
        new: Any = await cluster.put(leader, "k", b"new")
        await trio.sleep(10.0)
        assert await read(two, old.revision) == ("local", b"old")
        with pytest.raises(Refused, match="not quorate"):
            await read(two, new.revision)


@pytest.mark.slow
async def test_the_leader_answers_for_a_member_without_a_replica_and_after_a_restore(
    autojump_clock: object,
) -> None:
    async with node_cluster(4, founders=3) as cluster:
        await cluster.start()
        await cluster.until(lambda: cluster.leader(*cluster.nodes[:3]))
        await trio.sleep(1.0)
        *voters, member = cluster.nodes
        written: Any = await cluster.put(member, "k", b"v")
        assert not member.components.consistency.has_seat
        assert await read(member, written.revision) == ("committed", b"v")
        result = await ask(voters[0], "kv.get", key="k", seen=10**9)
        assert (result.outcome, result.revision) == ("committed", written.revision)


@pytest.mark.slow
async def test_a_voter_that_does_not_know_what_is_committed_does_not_answer(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        leader, one, two = await settled(cluster)
        await cluster.put(leader, "k", b"v")
        await cluster.power_off()
        await cluster.start(one)
        await trio.sleep(10.0)
        assert (await ask(one, "kv.get", key="k", stale=True)).age_s is None
        with pytest.raises(Refused, match="not quorate"):
            await read(one, 0)
        await cluster.start(leader, two)
        await cluster.founded()
        await trio.sleep(1.0)
        assert await read(one, 0) == ("local", b"v")


@pytest.mark.slow
async def test_who_gets_a_lock_hears_of_all_that_was_written_under_it(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        _, one, two = await settled(cluster)
        for lease in ("1" * 32, "2" * 32):
            await ask(one, "leases.open", lease=lease)
        await ask(one, "locks.take", lease="1" * 32, name="it")
        async with trio.open_nursery() as nursery:

            async def wait() -> None:
                taken = await ask(two, "locks.take", lease="2" * 32, name="it")
                assert await read(one, taken.revision) == ("local", b"under the lock")

            nursery.start_soon(wait)
            await trio.sleep(1.0)  # its claim is older than the change
            await cluster.put(one, "k", b"under the lock")
            await ask(one, "locks.give", lease="1" * 32, name="it")
