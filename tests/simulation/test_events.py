"""The events that whole nodes record."""

from __future__ import annotations

import errno
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Any

import pytest

from muster.base.logs import NO_READER_LEVEL, LogFeed
from muster.health.events.event_store import WRITE_INTERVAL_S
from muster.health.events.records import FILE_NAMES
from muster.health.handlers.logs import LogHandlers
from muster_protocol.control.methods import EventsParams, MonitorParams, NoParams
from muster_protocol.errors import Refused, UsageError
from muster_protocol.health.events import Event
from testkit.control import ME
from testkit.node_cluster import SimNode, node_cluster

SETTLED_S = 3 * WRITE_INTERVAL_S


def events(sim: SimNode) -> list[Event]:
    return list(sim.running.event_store.events())[::-1]


def events_of(sim: SimNode, kind: str) -> list[Event]:
    return [event for event in events(sim) if event.kind == kind]


async def test_a_death_and_an_election_are_reported_with_their_causes(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        others = [sim for sim in cluster.nodes if sim is not leader]
        await cluster.until(lambda: all(events_of(sim, "leader.changed") for sim in others))
        await cluster.crash(leader)
        await cluster.until(lambda: all(events_of(sim, "member.failed") for sim in others))
        await cluster.until(lambda: cluster.leader(*others))
        second = cluster.leader(*others)
        assert second is not None
        won = events_of(second, "leadership.won")[-1]
        assert won.cause == "leader-stream-lost"
        (third,) = (sim for sim in others if sim is not second)
        await cluster.until(lambda: events_of(third, "leader.changed")[-1].subject == second.name)
        assert events_of(third, "member.suspected")[-1].subject == leader.name
        failed = events_of(third, "member.failed")[-1]
        assert (failed.words, failed.severity) == (f"{leader.name} has failed", "error")
        assert failed.cause
        numbers = [event.number for event in events(third)]
        assert numbers == list(range(1, len(numbers) + 1))


@pytest.mark.slow
async def test_a_start_after_a_kill_says_so_and_one_after_a_stop_does_not(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        victim = cluster.nodes[2]
        await cluster.until(lambda: victim.running.event_store.waiting == 0, SETTLED_S)
        await cluster.power_off(victim)
        await cluster.start(victim)
        await cluster.until(lambda: victim.running.event_store.waiting == 0, SETTLED_S)
        await cluster.stop(victim)
        await cluster.start(victim)
        texts = [event.words for event in events_of(victim, "node.started")]
        assert texts == [
            "the daemon started for the first time with this state directory",
            "the daemon started; its last run ended abnormally",
            "the daemon started; its last run ended normally",
        ]
        assert events_of(victim, "cluster.founded") or events_of(victim, "cluster.joined")
        assert [event.cause for event in events_of(victim, "node.stopped")] == [
            "the daemon was told to stop"
        ]


@pytest.mark.slow
async def test_the_quorum_is_reported_as_lost_and_regained(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        alone, *others = cluster.nodes
        for sim in others:
            await cluster.crash(sim)
        await cluster.until(lambda: events_of(alone, "quorum.missing"))
        assert events_of(alone, "quorum.lost")[0].cause == "1 of 3 voters in reach, 2 needed"
        await cluster.start(*others)
        await cluster.until(lambda: events_of(alone, "quorum.regained"), 60.0)
        assert {event.subject for event in events_of(alone, "member.recovered")} == {
            sim.name for sim in others
        }


async def test_a_disk_that_takes_no_events_stops_nothing(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        for name in FILE_NAMES:
            leader.host.disk.fail("write", errno.ENOSPC, times=1_000, name=name)
        leader.components.consistency.transfer_leadership()
        await cluster.until(lambda: leader.notices("events.failed"))
        lost = events_of(leader, "leadership.lost")
        assert (lost[0].cause, lost[0].severity) == ("handed-over", "info")
        leader.host.disk.stop_failing()
        await cluster.until(lambda: leader.notices("events.recovered"))
        assert leader.running.event_store.lost == 0
        assert leader.is_up


@pytest.mark.slow
async def test_a_witness_keeps_events_and_the_leader_reports_when_it_is_called(
    autojump_clock: object,
) -> None:
    async with node_cluster(3, has_witness=True) as cluster:
        await cluster.start()
        one, two, witness = cluster.nodes
        await cluster.until(
            lambda: witness.components.consistency.role == "witness" and cluster.leader(one, two),
            60.0,
        )
        leader = cluster.leader(one, two)
        assert leader is not None
        other = two if leader is one else one
        held = leader.components.consistency
        await cluster.until(lambda: held.configuration.witness == witness.me, 60.0)
        await cluster.put(leader, "k", b"v")
        await cluster.crash(other)
        await cluster.put(leader, "k", b"w")
        await cluster.until(lambda: events_of(leader, "witness.called"))
        await cluster.until(lambda: events_of(witness, "member.failed"))
        assert events(witness)[0].kind == "node.started"
        await cluster.start(other)
        await cluster.put(leader, "k", b"x")
        await cluster.until(lambda: events_of(leader, "witness.released"), 60.0)


async def first(items: AsyncGenerator[Any], count: int) -> list[Any]:
    """The first so many, and no more."""
    async with aclosing(items) as stream:
        return [await anext(stream) for _ in range(count)]


@pytest.mark.slow
async def test_events_are_asked_for_by_type_age_and_number_and_followed(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        seeing = LogHandlers(leader.running.ports, None)

        async def ask(**asked: Any) -> list[str]:
            items = seeing.events(EventsParams(**asked), ME)
            return [item.type async for item in items]

        everything = await ask(limit=1_000)
        assert everything[0] == "node.started"
        assert await ask(limit=2) == everything[-2:]
        assert await ask(limit=0) == []
        assert set(await ask(pattern="member.*")) == {"member.joined"}
        assert await ask(since=leader.running.world.clock.wall() + 1.0) == []
        with pytest.raises(UsageError, match="neither a word nor"):
            await ask(pattern="member.j*")
        follower = next(sim for sim in cluster.nodes if sim is not leader)
        await cluster.crash(follower)
        followed = seeing.events(EventsParams(limit=0, pattern="member.*", follow=True), ME)
        assert [item.type for item in await first(followed, 2)] == [
            "member.suspected",
            "member.failed",
        ]


async def test_a_node_without_a_log_or_a_flight_record_says_so(autojump_clock: object) -> None:
    async with node_cluster(1, recorder__enabled=False) as cluster:
        await cluster.start()
        sim = await cluster.founded()
        seeing = LogHandlers(sim.running.ports, None)
        with pytest.raises(Refused, match="no log"):
            await first(seeing.monitor(MonitorParams(), ME), 1)
        with pytest.raises(Refused, match="no flight record"):
            await first(seeing.debug_flight(NoParams(), ME), 1)
        assert "muster_status" in (await seeing.debug_metrics(NoParams(), ME)).text


@pytest.mark.slow
async def test_a_monitor_at_debug_sees_what_is_on_the_bus_and_leaves_nothing_behind(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        feed = LogFeed()
        seeing = LogHandlers(leader.running.ports, feed)
        victim = next(sim for sim in cluster.nodes if sim is not leader)
        before = len(leader.parts.bus.statistics().subscriptions)
        await cluster.crash(victim)
        monitor = seeing.monitor(MonitorParams(level="debug", part="failure"), ME)
        async with aclosing(monitor):
            async for item in monitor:
                assert (item.level, item.part) == ("debug", "failure")
                if item.fields.get("signal") == "cluster.node.suspected":
                    break
        assert len(leader.parts.bus.statistics().subscriptions) == before
        assert feed.level == NO_READER_LEVEL
        with pytest.raises(UsageError, match="its components are: node, packets"):
            await first(seeing.monitor(MonitorParams(part="nonsense"), ME), 1)
