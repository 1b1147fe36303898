"""Nodes on hosts that have no address yet, lose it, or get another one."""

from __future__ import annotations

from types import SimpleNamespace
from typing import NoReturn

import pytest
import trio

from muster.base.endpoints import AddressMissing
from muster.base.world import TrioClock
from muster.health.handlers.status import status_of
from muster.membership.member_problems import wiped_voters
from muster.node.addressing import ADDRESS_TIMEOUT_S, Addressing, StoppedEarly
from muster_protocol.base.wire.diagnosis import FINE
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.effects import Notify
from muster_protocol.types import Address
from muster_simulator.replay.replaying import Replay, ReplayOutcome
from testkit.control import ask
from testkit.flights import flights_of
from testkit.node_cluster import NodeCluster, SimNode, node_cluster

pytestmark = pytest.mark.slow

ANYWHERE = {"node__bind": "0.0.0.0", "cluster__insecure": True}
"""Settings with which a node finds out its address by itself."""


async def test_a_node_whose_host_has_no_address_yet_waits_for_it(autojump_clock: object) -> None:
    """After a power cut hosts are up before their switches are, and a start that ends uses up the
    restarts that systemd grants."""
    async with node_cluster(3) as cluster:
        *others, late = cluster.nodes
        cluster.fabric.without_address[late.host.ip] = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.start, *cluster.nodes)
            await trio.sleep(60.0)
            assert [note.event for _, note in late.notes if "address" in note.event] == [
                "address.awaited"
            ]
            cluster.fabric.without_address.clear()
        await cluster.founded()
        assert {sim.name for sim in cluster.up} == {sim.name for sim in (*others, late)}


class Hosts:
    """Of which one has no address."""

    async def listen(self, bind: Address) -> NoReturn:
        raise AddressMissing(f"cannot listen on TCP {bind}")


@pytest.mark.parametrize(("stops_after_s", "ends"), [(3.0, StoppedEarly), (1e9, AddressMissing)])
async def test_waiting_ends_with_the_daemon_or_after_five_minutes(
    stops_after_s: float, ends: type[Exception], autojump_clock: object
) -> None:
    config = SimpleNamespace(bind_address=Address("192.0.2.1", 7411))
    network = Hosts()
    began = trio.current_time()
    notices = list[Notify]()
    world = SimpleNamespace(network=network, clock=TrioClock())
    addressing = Addressing(config, world, notify=notices.append, joins=tuple, others=list)
    with pytest.raises(ends):
        await addressing.listen(lambda: trio.current_time() - began > stops_after_s)
    assert trio.current_time() - began == pytest.approx(
        min(stops_after_s, ADDRESS_TIMEOUT_S), abs=2.0
    )
    assert len(notices) == 1


async def test_an_address_that_is_gone_is_a_problem_until_it_is_back(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        moved = cluster.nodes[2]
        cluster.fabric.without_address[moved.host.ip] = None
        await trio.sleep(15.0)
        (problem,) = (await ask(moved, "status")).problems
        assert "lost its address 127.0.0.3" in problem.what
        cluster.fabric.without_address.clear()
        await trio.sleep(15.0)
        assert (await ask(moved, "status")).problems == []


def knows(sim: SimNode, other: SimNode, host: str) -> bool:
    seen = sim.member(other)
    assert seen.state is not MemberState.FAILED, "the others learn of it too late"
    return seen.state is MemberState.ALIVE and seen.address.host == host


async def test_the_others_follow_a_node_whose_address_changes(autojump_clock: object) -> None:
    async with node_cluster(3, **ANYWHERE) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        moved = next(sim for sim in cluster.nodes if sim is not leader)
        others = [sim for sim in cluster.nodes if sim is not moved]
        cluster.fabric.move(moved.host.ip, "127.0.0.77")
        await cluster.until(lambda: all(knows(sim, moved, "127.0.0.77") for sim in others))
        await cluster.until(cluster.leader)
        await cluster.put(moved, "k", b"from there")
        await healthy(cluster)
        assert (await ask(moved, "status")).address == "127.0.0.77:7411"
        seen = {row.address: row for row in (await ask(leader, "doctor")).peers}
        assert seen["127.0.0.77:7411"].back_stream == FINE
        assert [note.fields["was"] for note in moved.notices("address.changed")] == [
            f"{moved.host.ip}:7411"
        ]
        await cluster.stop(moved)
        await cluster.start(moved)
        await cluster.until(lambda: all(knows(sim, moved, "127.0.0.77") for sim in others))
        for sim in cluster.nodes:
            await cluster.stop(sim)
        steps = [step for _, files in flights_of(cluster) for step in Replay().steps(files)]
        assert not [step for step in steps if step.outcome is ReplayOutcome.DIFFERS]
        assert "AddressChanged" in {step.kind for step in steps}


async def test_a_host_that_gets_a_dead_voters_address_is_not_taken_for_it(
    autojump_clock: object,
) -> None:
    """DHCP gives the address to another member. The dead voter still has all its data."""
    async with node_cluster(3, **ANYWHERE) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(5.0)
        one, moved, dead = cluster.nodes
        await cluster.crash(dead)
        await trio.sleep(30.0)
        cluster.fabric.move(dead.host.ip, "127.0.0.77")
        cluster.fabric.move(moved.host.ip, dead.host.ip)
        await trio.sleep(60.0)
        assert knows(one, moved, dead.host.ip)
        (problem,) = (await ask(one, "status")).problems
        assert problem.what.startswith("n3 has failed")
        members = one.running.ports.members()
        assert wiped_voters({dead.me: "n3"}, members) == {}


async def healthy(cluster: NodeCluster) -> None:
    def is_it() -> bool:
        return all(status_of(sim.running.ports).verdict == "HEALTHY" for sim in cluster.nodes)

    await cluster.until(is_it, within_s=120.0)


async def test_a_node_at_a_wrong_address_says_that_others_cannot_reach_it(
    autojump_clock: object,
) -> None:
    """It reaches them, so it refutes each suspicion, and nothing else looks wrong from there."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await healthy(cluster)
        wrong = cluster.nodes[2]
        wrong.parts.address = Address("127.0.0.99", 7411)
        wrong.running.addressing.check = lambda known: known  # type: ignore[method-assign]
        await trio.sleep(20.0)
        (problem,) = (await ask(wrong, "status")).problems
        assert problem.what.startswith("other nodes cannot reach n3 at 127.0.0.99:7411")
        assert problem.next == "on n3: muster doctor"
        wrong.parts.address = Address(wrong.host.ip, 7411)
        await healthy(cluster)


async def test_a_cluster_whose_hosts_all_have_new_addresses_needs_one_command(
    autojump_clock: object,
) -> None:
    async with node_cluster(3, **ANYWHERE) as cluster:
        await cluster.start()
        await cluster.founded()
        await cluster.power_off()
        for sim in cluster.nodes:
            cluster.fabric.move(sim.host.ip, f"127.0.1.{sim.number}")
        await cluster.start()
        await trio.sleep(60.0)
        first = cluster.nodes[0]
        (problem,) = (await ask(first, "status")).problems
        assert "muster join ADDRESS" in problem.next
        await ask(first, "join", addresses=["127.0.1.2", "127.0.1.3"])
        await healthy(cluster)
