"""Whole nodes measure the network between them, and report who does not reach whom."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from muster.base.net.questions import REPLY_TIMEOUT_S, UNKNOWN
from muster.membership.topology import READ_INTERVAL_S
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.control.topology import TopologyResult
from muster_simulator.links import Link
from testkit.control import ask
from testkit.node_cluster import SimNode, node_cluster

FAR = Link(delay_s=0.02, jitter_s=0.0)


async def matrix(sim: SimNode) -> dict[tuple[str, str], float | None]:
    """The round trips in milliseconds, by the names of both members."""
    result: TopologyResult = await ask(sim, "topology")
    return {
        (row.name, link.name): link.round_trip_ms for row in result.members for link in row.links
    }


def subjects_of(sim: SimNode, kind: str) -> list[Any]:
    return [event.subject for event in sim.running.event_store.events() if event.kind == kind]


@pytest.mark.slow
async def test_every_member_knows_how_far_the_others_are(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        one, two, three = cluster.nodes
        for near in (one, two):
            cluster.fabric.paths.links[near.host.ip, three.host.ip] = FAR
            cluster.fabric.paths.links[three.host.ip, near.host.ip] = FAR
        await cluster.start()
        await cluster.founded()
        places = [sim.components.discovery.topology for sim in cluster.nodes]
        await cluster.until(lambda: [place.nearness for place in places] == [1.0, 1.0, 0.2], 60.0)
        found = await matrix(one)
        assert len(found) == 6
        for (source, target), round_trip_ms in found.items():
            expected_ms = 40.0 if three.name in (source, target) else 0.5
            assert round_trip_ms == pytest.approx(expected_ms, abs=0.2), (source, target)


@pytest.mark.slow
async def test_members_that_lose_packets_in_one_direction_are_named(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        one, two, three = cluster.nodes
        cluster.fabric.cut(one.host.ip, three.host.ip, one_way=True)
        await cluster.until(lambda: subjects_of(one, "link.lost") == [three.name], 60.0)
        await cluster.until(lambda: subjects_of(three, "link.lost") == [one.name], 60.0)
        await trio.sleep(30.0)

        (link,) = (await ask(two, "topology")).broken
        assert (link.one, link.other) in ((one.name, three.name), (three.name, one.name))
        heard = {link.one: link.one_heard_age_s, link.other: link.other_heard_age_s}
        assert heard[one.name] < 10.0, "the packets of the third one arrive here"
        assert heard[three.name] > 30.0
        assert one.member(three).state is two.member(three).state is MemberState.ALIVE

        began = trio.current_time()
        result = await ask(one, "topology")
        assert trio.current_time() - began <= REPLY_TIMEOUT_S
        assert [row.name for row in result.members if row.why] == [three.name]
        assert len(result.broken) == 1, "its own outlook is enough"

        cluster.fabric.heal_all()
        await cluster.until(lambda: subjects_of(one, "link.restored") == [three.name], 60.0)
        assert (await ask(two, "topology")).broken == []
        assert subjects_of(two, "link.lost") == []


@pytest.mark.slow
async def test_streams_take_the_direct_route_soon_after_it_is_repaired(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        other = next(sim for sim in cluster.nodes if sim is not leader)
        ends = (leader, other), (other, leader)

        def has_detours() -> bool:
            return any(one.parts.streams.detours(end.parts.me) for one, end in ends)

        cluster.fabric.cut(leader.host.ip, other.host.ip)
        await cluster.until(has_detours, 20.0)
        await trio.sleep(5.0)
        cluster.fabric.heal_all()
        await cluster.until(lambda: not has_detours(), READ_INTERVAL_S + REPLY_TIMEOUT_S)


async def test_an_older_release_and_a_failed_member_report_nothing(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        one, old, gone = cluster.nodes
        del old.parts.streams.handlers[Purpose.TOPOLOGY]
        await cluster.crash(gone)
        await cluster.until(lambda: one.member(gone).state is MemberState.FAILED)
        whys = {row.name: row.why for row in (await ask(one, "topology")).members}
        assert whys == {one.name: "", old.name: UNKNOWN, gone.name: "it has failed"}
        assert subjects_of(one, "link.lost") == []
