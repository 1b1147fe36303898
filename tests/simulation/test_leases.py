"""Watches and clients' leases in a simulated cluster."""

from __future__ import annotations

import pytest
import trio

from muster_protocol.errors import Refused
from muster_protocol.store import leases
from muster_protocol.store.commands import (
    Condition,
    Delete,
    Done,
    EndLease,
    List,
    NotFound,
    Put,
    Renew,
)
from muster_protocol.store.history import WatchKeys
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S, LEASE_S, LockQueues
from testkit.control import ask
from testkit.node_cluster import NodeCluster, SimNode, node_cluster

ONE = "1" * 32
OTHER = "2" * 32


async def upgraded(cluster: NodeCluster) -> SimNode:
    """Found a cluster that uses its newest version. Returns the leader."""
    await cluster.start()
    leader = await cluster.founded()
    await cluster.until(lambda: leader.running.cluster_version() >= 2)
    return leader


async def claimed(cluster: NodeCluster, node: SimNode, lease: str) -> int:
    """The token of a lease for the lock "it"; 0 while it waits."""
    listed = await cluster.do(node, List(leases.claim_key("it", "")))
    assert isinstance(listed, Done)
    return LockQueues(listed.entries).token(leases.claim_key("it", lease))


@pytest.mark.slow
async def test_a_lock_stays_with_its_holder_also_after_an_election(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        leader = await upgraded(cluster)
        here = next(node for node in cluster.nodes if node is not leader)
        await trio.sleep(EXPIRY_TIMEOUT_S)  # a new lease is not as old as the leader
        for lease in (ONE, OTHER):
            await cluster.put(here, leases.LEASES + lease, b"")
            await cluster.do(here, leases.claim("it", lease, leases.LockClaim(node="n1")))
        await trio.sleep(1)
        renewed_at = trio.current_time()
        for second in range(20):
            if second == 5:
                await cluster.crash(leader)
            renewed_at = trio.current_time()
            for lease in (ONE, OTHER):
                assert isinstance(await cluster.do(here, Renew(lease)), Done)
            await trio.sleep(1)
        token = await claimed(cluster, here, ONE)
        assert token
        while await claimed(cluster, here, ONE):  # its client is silent now
            await cluster.do(here, Renew(OTHER))
            await trio.sleep(0.25)
        assert LEASE_S < trio.current_time() - renewed_at <= EXPIRY_TIMEOUT_S + 1
        assert await claimed(cluster, here, OTHER) > token
        assert isinstance(await cluster.do(here, Renew(ONE)), NotFound)


async def test_only_a_leader_says_that_a_lease_has_ended(autojump_clock: object) -> None:
    """The holder would give up what it has. So who has just been deposed sends it elsewhere."""
    async with node_cluster(3) as cluster:
        leader = await upgraded(cluster)
        await cluster.put(leader, leases.LEASES + ONE, b"")
        other = next(node for node in cluster.nodes if node is not leader)
        with pytest.raises(Refused, match="lost the leadership"):
            other.components.consistency.voter.leasing.renew(Renew(ONE))


@pytest.mark.slow
async def test_changes_are_seen_at_once_on_every_node(autojump_clock: object) -> None:
    """The fourth node has no replica of the store."""
    heard: dict[str, list[tuple[int, str]]] = {}

    async def watch(node: SimNode) -> None:
        async for page in node.components.consistency.watch(WatchKeys("a/", 0)):
            changes = [(change.revision, change.key) for change in page.changes]
            heard.setdefault(node.name, []).extend(changes)

    async with node_cluster(4, founders=3) as cluster:
        await cluster.start(*cluster.nodes[:3])
        await cluster.until(lambda: cluster.leader(*cluster.nodes[:3]))
        fourth = cluster.nodes[3]
        await cluster.start(fourth)
        await cluster.until(lambda: fourth.running.verdict().may_act)
        async with trio.open_nursery() as nursery:
            for node in cluster.nodes:
                nursery.start_soon(watch, node)
            for operation in (Put("a/1", b"1"), Put("b", b""), Delete("a/1"), Put("a/2", b"2")):
                await cluster.do(fourth, operation)
            await trio.sleep(0.05)  # less than the time between two heartbeats
            nursery.cancel_scope.cancel()
    assert len(heard) == 4
    assert all(each == [(1, "a/1"), (3, "a/1"), (4, "a/2")] for each in heard.values())


async def test_a_key_that_is_attached_goes_with_its_lease(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await upgraded(cluster)
        here, there, _ = cluster.nodes
        with pytest.raises(Refused, match="this lease has ended"):
            await ask(here, "leases.put", lease=ONE, key="a", value=b"1")
        await cluster.put(here, leases.LEASES + ONE, b"")
        await ask(here, "leases.put", lease=ONE, key="a", value=b"1")
        await ask(here, "leases.put", lease=ONE, key="b", value=b"1")
        await ask(there, "kv.put", key="b", value=b"by somebody else")
        await cluster.do(there, EndLease(ONE))
        rows = (await ask(here, "kv.list")).entries
        assert [(row.key, row.value) for row in rows] == [("b", b"by somebody else")]


@pytest.mark.slow
async def test_a_transaction_says_which_changes_it_has_made(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await upgraded(cluster)
        here, there, _ = cluster.nodes
        move = {
            "conditions": (Condition("a", "value", "=", b"full"),),
            "then": (Put("b", b"full"), Delete("a")),
            "otherwise": (Put("a", b"full"),),
        }
        first = await ask(here, "kv.transact", **move)
        assert not first.succeeded
        second = await ask(there, "kv.transact", **move)
        assert second.succeeded
        assert second.revision == first.revision + 1
        rows = (await ask(here, "kv.list")).entries
        assert [(row.key, row.revision) for row in rows] == [("b", second.revision)]
        again = {"session": second.session, "request": second.request, "since": first.revision}
        repeated = await ask(here, "kv.transact", **move, **again)
        assert repeated.repeated
        assert repeated.succeeded


@pytest.mark.slow
async def test_a_lock_goes_to_those_who_wait_in_the_order_of_asking(autojump_clock: object) -> None:
    tokens: list[int] = []

    async def take(node: SimNode, lease: str) -> None:
        tokens.append((await ask(node, "locks.take", lease=lease, name="it", who=lease[0])).token)

    async with node_cluster(3) as cluster:
        await upgraded(cluster)
        nodes = (*cluster.nodes, cluster.nodes[0])
        clients = [(32 * name, node) for name, node in zip("9876", nodes, strict=True)]
        async with trio.open_nursery() as nursery:
            for lease, node in clients:
                await ask(node, "leases.open", lease=lease)
            for lease, node in clients[:3]:
                nursery.start_soon(take, node, lease)
                await trio.sleep(0.5)
            last, here = clients[3]
            with pytest.raises(Refused, match="others have the lock it"):
                await ask(here, "locks.take", lease=last, name="it", within_s=1)
            (lock,) = (await ask(here, "locks.list")).locks
            assert [claim.who for claim in lock.claims] == ["9", "8", "7"]
            assert [claim.token for claim in lock.claims] == [*tokens, 0, 0]
            await ask(clients[0][1], "leases.end", lease=clients[0][0])
            await trio.sleep(0.5)
            assert len(tokens) == 2
            await ask(clients[1][1], "locks.give", lease=clients[1][0], name="it")
        assert tokens == sorted(tokens)
        with pytest.raises(Refused, match="this lease has ended"):
            await ask(here, "locks.take", lease=clients[0][0], name="it")
