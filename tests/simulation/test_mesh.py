"""The streams between all members: one for each pair, few dials at a time, and backoff."""

from __future__ import annotations

import collections
import itertools

import pytest
import trio

from muster.base.net import mesh
from muster.base.net.peers import PeerStreams
from muster_protocol.base import features
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.errors import RemoteError
from testkit.control import ask
from testkit.node_cluster import node_cluster


def channels(sim):
    """The number of members to which signals, and shared data, can be sent."""
    users = sim.components.signals, sim.components.shared
    return [len(list(user._members.queued())) for user in users]


def streams(sim):
    """The peer and the purpose of each stream that carries signals or shared data."""
    hellos = [each.peer for each in sim.parts.streams._connections.values()]
    purposes = (Purpose.MESH, *mesh.CHANNELS)
    return sorted((hello.name, hello.purpose) for hello in hellos if hello.purpose in purposes)


async def connected(cluster):
    await cluster.start()
    await cluster.founded()
    others = len(cluster.nodes) - 1
    await cluster.until(lambda: all(channels(sim) == [others] * 2 for sim in cluster.nodes), 60.0)


@pytest.mark.slow
async def test_slow_handshakes_finish_and_leave_one_stream_for_each_pair(
    monkeypatch, autojump_clock
):
    """Each handshake takes 3 s, as on starved hosts."""
    dial = PeerStreams.dial
    under_way = collections.Counter()
    most = collections.Counter()

    async def slowly(node, peer, to, purpose):
        if purpose is Purpose.MESH:
            under_way[node] += 1
            most[node] = max(most[node], under_way[node])
            await trio.sleep(3.0)
            under_way[node] -= 1
        return await dial(node, peer, to, purpose)

    monkeypatch.setattr(PeerStreams, "dial", slowly)
    async with node_cluster(7) as cluster:
        await connected(cluster)
        await trio.sleep(10.0)
        assert max(most.values()) == mesh.DIALS_MAX
        for sim in cluster.nodes:
            assert streams(sim) == [
                (each.name, "mesh") for each in cluster.nodes if each is not sim
            ]


@pytest.mark.slow
async def test_failing_handshakes_back_off_and_are_a_problem(monkeypatch, autojump_clock):
    dial = PeerStreams.dial
    tried = collections.defaultdict(list)

    async def failing(node, peer, to, purpose):
        if purpose is Purpose.MESH:
            tried[node, peer].append(trio.current_time())
            raise RemoteError("timeout", "no TLS handshake within 5 s")
        return await dial(node, peer, to, purpose)

    monkeypatch.setattr(PeerStreams, "dial", failing)
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(150.0)
        for times in tried.values():
            pauses = [round(b - a) for a, b in itertools.pairwise(times)][4:]
            assert mesh.BACKOFF.max_s / 2 <= min(pauses) < max(pauses) <= mesh.BACKOFF.max_s + 2
        status = await ask(cluster.nodes[0], "status")
        assert status.word == "DEGRADED"
        assert "signals and shared data do not pass between n1 and n2" in status.problems[0].what
        monkeypatch.setattr(PeerStreams, "dial", dial)
        await trio.sleep(40.0)
        assert (await ask(cluster.nodes[0], "status")).word == "HEALTHY"


async def test_a_channel_that_closes_leaves_the_stream_and_the_other_channel(autojump_clock):
    async with node_cluster(2) as cluster:
        await connected(cluster)
        one, other = cluster.nodes
        (stream,) = one.parts.mesh._streams.values()
        for closing in ([one], [other], [one, other]):
            for sim in closing:
                sim.components.signals._members.close((other if sim is one else one).me)
            assert channels(closing[0]) == [0, 1]
            await trio.sleep(mesh.POLL_INTERVAL_S + 0.1)
            assert channels(one) == channels(other) == [1, 1]
        assert list(one.parts.mesh._streams.values()) == [stream]


async def test_an_older_release_gets_a_stream_for_each_purpose(monkeypatch, autojump_clock):
    monkeypatch.setattr(features, "MESH", features.Feature("unknown", peer_version=1_000))
    async with node_cluster(2) as cluster:
        await connected(cluster)
        assert streams(cluster.nodes[0]) == [("n2", "shared"), ("n2", "signals")]
