"""Whole nodes check each other for `muster doctor`."""

from __future__ import annotations

import errno
from typing import Any

import pytest
import trio

from muster.health.doctor.peer_check import CHECK_TIMEOUT_S
from muster_protocol.base.wire.diagnosis import (
    CONCURRENT_REPLIES_MAX,
    UNTRIED,
    DiagnosisQuestion,
    decode_reply,
    encode_diagnosis,
)
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.control.methods import DiagnosisResult, PeerSeen
from muster_protocol.errors import LocalError
from muster_protocol.types import Address
from muster_simulator.links import Link
from testkit.control import ask
from testkit.node_cluster import NodeCluster, SimNode, node_cluster


async def diagnosis(sim: SimNode, *peers: str) -> dict[str, PeerSeen]:
    """What a node sees of the others, by name, or by address where there is none."""
    result: DiagnosisResult = await ask(sim, "doctor", peers=list(peers))
    return {seen.name or seen.address: seen for seen in result.peers}


def streams_of(sim: SimNode) -> Any:
    assert sim.running.parts is not None
    return sim.running.parts.streams


async def founded(cluster: NodeCluster) -> None:
    await cluster.start()
    await cluster.founded()
    await trio.sleep(5.0)


@pytest.mark.slow
async def test_healthy_members_reach_each_other_both_ways(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await founded(cluster)
        for sim in cluster.nodes:
            others = await diagnosis(sim)
            assert set(others) == {other.name for other in cluster.nodes} - {sim.name}
            for seen in others.values():
                assert (seen.stream, seen.told, seen.state) == ("fine", "fine", "alive")
                assert (seen.packets, seen.back_stream, seen.back_packets) == ("fine",) * 3
                assert seen.skew_ms is not None
                assert abs(seen.skew_ms) <= seen.uncertainty_ms
                assert seen.settings == sim.running.shared_settings()
                assert (seen.twin, seen.namesake, seen.why) == ("", "", "")


@pytest.mark.slow
async def test_who_has_no_socket_to_probe_back_from_goes_on_and_says_so(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It had ended, by a question of another node's operator."""
    async with node_cluster(3) as cluster:
        await founded(cluster)
        one, two, _ = cluster.nodes

        async def open_packets(_: Address) -> None:
            raise OSError(errno.EMFILE, "Too many open files")

        with monkeypatch.context() as patch:
            patch.setattr(two.running.world.network, "open_packets", open_packets)
            seen = (await diagnosis(one))[two.name]
            assert (seen.told, seen.back_stream, seen.back_packets) == ("fine", UNTRIED, UNTRIED)
            with pytest.raises(LocalError, match="cannot open a socket to send packets"):
                await diagnosis(two)
        assert (await diagnosis(one))[two.name].back_stream == "fine"


@pytest.mark.slow
async def test_a_diagnosis_leaves_no_trace_in_the_membership(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await founded(cluster)
        await trio.sleep(40.0)  # the cluster's version is raised, which members are told
        before = [sorted(member.id for member in sim.running.members()) for sim in cluster.nodes]
        incarnations = [[m.incarnation for m in sim.running.members()] for sim in cluster.nodes]
        for _ in range(3):
            await diagnosis(cluster.nodes[0], f"{cluster.nodes[1].host.ip}:9")
        await trio.sleep(10.0)
        after = [sorted(member.id for member in sim.running.members()) for sim in cluster.nodes]
        assert after == before
        assert incarnations == [
            [m.incarnation for m in sim.running.members()] for sim in cluster.nodes
        ]
        assert all(not streams_of(sim).statistics().refused for sim in cluster.nodes)


@pytest.mark.slow
async def test_a_dead_member_and_an_address_without_a_node_are_refused(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await founded(cluster)
        one, two, gone = cluster.nodes
        await cluster.crash(gone)
        await trio.sleep(10.0)
        nobody = f"{two.host.ip}:9"
        seen = await diagnosis(one, nobody)
        assert (seen[gone.name].stream, seen[gone.name].state) == ("connection-refused", "failed")
        assert seen[gone.name].packets == "none"
        assert (seen[nobody].stream, seen[nobody].origin) == ("connection-refused", "asked")
        assert seen[two.name].stream == "fine"


@pytest.mark.slow
async def test_a_host_that_is_cut_off_is_seen_as_unresponsive_within_the_time(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await founded(cluster)
        one, two, three = cluster.nodes
        cluster.fabric.cut(one.host.ip, two.host.ip)
        began = trio.current_time()
        seen = await diagnosis(one)
        assert trio.current_time() - began <= CHECK_TIMEOUT_S
        assert (seen[two.name].stream, seen[two.name].packets) == ("timeout", "none")
        assert seen[three.name].told == "fine"


@pytest.mark.slow
@pytest.mark.parametrize(("narrow", "there", "back"), [(0, "small", "fine"), (1, "fine", "small")])
async def test_a_narrow_path_is_distinguished_from_the_return_path(
    narrow: int, there: str, back: str, autojump_clock: object
) -> None:
    async with node_cluster(3) as cluster:
        await founded(cluster)
        one, two, _ = cluster.nodes
        ways = [(one.host.ip, two.host.ip), (two.host.ip, one.host.ip)]
        cluster.fabric.paths.links[ways[narrow]] = Link(mtu_bytes=1_200)
        seen = (await diagnosis(one))[two.name]
        assert (seen.stream, seen.told) == ("fine", "fine")
        assert (seen.packets, seen.back_packets) == (there, back)


@pytest.mark.slow
async def test_clocks_that_differ_are_measured(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await founded(cluster)
        one, two, three = cluster.nodes
        two.host.clock.step_wall(3600.0)
        seen = await diagnosis(one)
        assert seen[two.name].skew_ms == pytest.approx(3_600_000, abs=50)
        assert seen[three.name].skew_ms == pytest.approx(0, abs=50)
        assert (await diagnosis(two))[one.name].skew_ms == pytest.approx(-3_600_000, abs=50)


async def test_a_node_of_another_name_answers_and_is_no_member(autojump_clock: object) -> None:
    """An address that was asked for, of a node that belongs to another cluster."""
    async with node_cluster(2, founders=1, cluster__join=[]) as cluster:
        one, other = cluster.nodes
        await cluster.start(one)
        await cluster.until(lambda: cluster.leader(one))
        await cluster.start(other)
        seen = await diagnosis(other, f"{one.host.ip}:{one.parts.address.port}")
        (found,) = seen.values()
        assert (found.stream, found.told, found.packets) == ("fine", "fine", "fine")
        assert (found.back_stream, found.back_packets) == ("fine", "fine")
        await trio.sleep(5.0)
        assert len(one.running.members()) == len(other.running.members()) == 1


@pytest.mark.slow
async def test_no_more_than_so_many_are_answered_at_a_time(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await founded(cluster)
        one, two, _ = cluster.nodes
        held = [
            await streams_of(one).dial(two.me, address_of(two), Purpose.DIAGNOSE)
            for _ in range(CONCURRENT_REPLIES_MAX)
        ]
        seen = await diagnosis(one)
        assert (seen[two.name].stream, seen[two.name].told) == ("fine", "busy")
        for connection in held:
            await connection.aclose()
        await trio.sleep(1.0)
        assert (await diagnosis(one))[two.name].told == "fine"


@pytest.mark.slow
async def test_nobody_is_made_to_knock_at_a_third_door(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await founded(cluster)
        one, two, _ = cluster.nodes
        dialled = streams_of(two).statistics().dialled
        connection = await streams_of(one).dial(two.me, address_of(two), Purpose.DIAGNOSE)
        outsider = Address("127.0.0.77", 22)
        await connection.send(encode_diagnosis(DiagnosisQuestion(0, "", 0, {}, back=outsider)))
        answer = decode_reply(await connection.receive())
        await connection.aclose()
        assert (answer.back_stream, answer.back_packets) == ("", "")  # type: ignore[union-attr]
        assert streams_of(two).statistics().dialled == dialled


def address_of(sim: SimNode) -> Address:
    assert sim.running.parts is not None
    return sim.running.parts.address
