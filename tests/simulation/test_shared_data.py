"""Shared data on whole simulated nodes."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from muster.base.net.member_streams import MemberStreams
from muster.shared.component import SharedData
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.shared.entries import ElementKey
from muster_protocol.shared.exchange import ROUND_INTERVAL_S
from muster_protocol.shared.values import SET, Writer
from muster_protocol.types import NodeId
from muster_simulator.links import Link
from testkit.node_cluster import node_cluster

HOSTS = 30


def ban(writer: Writer, wall: float) -> None:
    writer.put(ElementKey(SET, "bans", "192.0.2.7"), "", wall)


async def heard(agent: SharedData) -> None:
    """Wait until this host has a change."""
    with agent.watching("bans") as watcher:
        await watcher.next()


@pytest.mark.thorough
async def test_thirty_hosts_have_a_change_at_once_and_send_little_when_idle(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent_bytes = 0

    send = MemberStreams.send

    def count(streams: MemberStreams, node: NodeId, data: bytes) -> None:
        nonlocal sent_bytes
        sent_bytes += len(data) * (streams.purpose == Purpose.SHARED)
        send(streams, node, data)

    async with node_cluster(HOSTS) as cluster:
        await cluster.start()
        await cluster.founded()
        agents = [sim.components.shared for sim in cluster.nodes]
        await trio.sleep(5.0)
        monkeypatch.setattr(MemberStreams, "send", count)
        started = trio.current_time()
        async with trio.open_nursery() as nursery:
            for agent in agents:
                nursery.start_soon(heard, agent)
            await trio.testing.wait_all_tasks_blocked()
            await agents[0].write(ban)
        took_s = trio.current_time() - started
        await trio.sleep(1.0)
        sent_bytes = 0
        await trio.sleep(ROUND_INTERVAL_S)
        idle = sent_bytes / ROUND_INTERVAL_S / HOSTS
    print(f"{took_s * 1000:.1f} ms until all have it; {idle:.1f} bytes/s of an idle host")
    assert took_s < 0.05
    assert idle < 20.0


@pytest.mark.slow
async def test_a_host_behind_a_slow_line_gets_what_it_missed(autojump_clock: object) -> None:
    """With 1 Mbit/s, 1.5 MB take 12 s."""
    async with node_cluster(2) as cluster:
        await cluster.start()
        await cluster.founded()
        one, other = cluster.nodes
        cluster.fabric.cut(one.host.ip, other.host.ip)
        await trio.sleep(20.0)
        for number in range(50):
            place = ElementKey(SET, "files", f"{number} {'x' * 30_000}")
            await one.components.shared.write(lambda w, wall, at=place: w.put(at, "", wall))
        cluster.fabric.paths.link = Link(bandwidth_bytes_s=125_000.0)
        cluster.fabric.heal_all()
        replica = other.components.shared.exchange.replica
        await cluster.until(lambda: len(replica.entries) == 50, within_s=60.0)
