"""The names of programs on simulated nodes: after a failure, in a split, and without a quorum."""

from __future__ import annotations

import dns.message
import dns.rcode
import pytest
import trio

from muster.scheduler.names.server import PACKET_BYTES_MAX, NameServer
from muster_protocol.programs.exchange import EXPIRY_TIMEOUT_S
from muster_protocol.store.versions import NEWEST
from simulation.test_programs import MOVED_S, holder_and_leader, site
from testkit.node_cluster import SimNode, registry_of

pytestmark = pytest.mark.slow


async def look_up(sim: SimNode, name: str = "web") -> str:
    """The answer to a client on this host: an address, or a code."""
    query = dns.message.make_query(f"{name}.muster.internal", "A")
    data = await NameServer(sim.running.ports).answer(query.to_wire(), PACKET_BYTES_MAX)
    reply = dns.message.from_wire(data)
    records = [str(record) for rrset in reply.answer for record in rrset]
    return " ".join(sorted(records)) or dns.rcode.to_text(reply.rcode())


async def test_clients_find_a_program_after_its_host_has_died(autojump_clock: object) -> None:
    async with site() as here:
        holder, leader = await holder_and_leader(here)
        assert await look_up(leader) == holder.host.ip
        await here.cluster.power_off(holder)
        await trio.sleep(5.0)
        assert await look_up(leader) == holder.host.ip, "perhaps only its daemon is dead"
        await here.cluster.until(here.on, MOVED_S)
        await trio.sleep(1.0)
        assert await look_up(leader) == here.on()[0].host.ip


async def test_an_election_does_not_disturb_clients(autojump_clock: object) -> None:
    """The last answer counts, then the new leader's, which has not heard of all hosts yet."""
    async with site() as here:
        holder, leader = await holder_and_leader(here)
        assert await look_up(holder) == holder.host.ip
        await here.cluster.power_off(leader)
        slowest_s = 0.0
        for _ in range(100):
            began = trio.current_time()
            assert await look_up(holder) == holder.host.ip
            slowest_s = max(slowest_s, trio.current_time() - began)
            await trio.sleep(0.1)
        assert slowest_s < 0.5
        await trio.sleep(EXPIRY_TIMEOUT_S)
        _, is_alone = await holder.components.hosting.names.read()
        assert not is_alone, "the new leader answers"


async def test_without_a_quorum_a_node_knows_only_what_goes_on_alone(
    autojump_clock: object,
) -> None:
    """A voter and a node without a replica of the store say the same."""
    async with site(5, founders=3) as here:
        cluster = here.cluster
        leader = here.cluster.leader()
        assert leader is not None
        cut = [next(sim for sim in cluster.nodes[:3] if sim is not leader), cluster.nodes[4]]
        assert [sim.components.consistency.has_seat for sim in cut] == [True, False]
        await cluster.until(lambda: registry_of(leader).version == NEWEST)
        for name, host, goes_on in (("web", 0, False), ("beacon", 0, True), ("far", None, True)):
            program = {
                "task": {"command": ("x",), "may_overlap": goes_on},
                "on": ((leader if host is None else cut[host]).name,),
            }
            await here.ask(leader, "programs.put", name=name, program=program)
            await cluster.until(lambda name=name: here.on(name))
        await trio.sleep(3.0)
        home = cut[0].host.ip
        for sim in cut:
            assert [await look_up(sim, name) for name in ("web", "beacon")] == [home, home]
        for one in cut:
            for other in cluster.nodes:
                if other not in cut:
                    cluster.fabric.cut(one.host.ip, other.host.ip)
        await trio.sleep(EXPIRY_TIMEOUT_S - 2.0)
        for sim in cut:
            assert [await look_up(sim, name) for name in ("web", "none")] == [home, "NXDOMAIN"]
        await trio.sleep(5.0)
        queried = ("web", "beacon", "far", "none")
        for sim in cut:
            answers = [await look_up(sim, name) for name in queried]
            assert answers == ["SERVFAIL", home, "NOERROR", "SERVFAIL"]
        cluster.fabric.heal_all()
        await trio.sleep(5.0)
        assert [await look_up(cut[0], name) for name in queried[2:]] == [leader.host.ip, "NXDOMAIN"]
