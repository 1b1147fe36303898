"""An idle node wakes seldom, and still detects failures at exact times."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from muster.store.links import LINK_TIMEOUT_S
from testkit.node_cluster import NodeCluster, SimNode, node_cluster

pytestmark = pytest.mark.slow

SETTLE_S = 20.3
IDLE_S = 60.0


def leader_and_follower(cluster: NodeCluster) -> tuple[SimNode, SimNode]:
    leader = next(sim for sim in cluster.nodes if sim.components.leadership() is not None)
    return leader, next(sim for sim in cluster.nodes if sim is not leader)


class Timers:
    """Notes the instants at which the waits of one clock end by themselves."""

    def __init__(self, clock: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        self._slept: list[float] = []
        self._scopes: list[tuple[float, trio.CancelScope]] = []
        sleep_until = clock.sleep_until
        move_on_at = clock.move_on_at

        async def noted_sleep(instant: float) -> None:
            waits = instant > clock.now()
            await sleep_until(instant)
            self._slept += [instant] * waits

        def noted_scope(instant: float) -> trio.CancelScope:
            self._scopes.append((instant, move_on_at(instant)))
            return self._scopes[-1][1]

        monkeypatch.setattr(clock, "sleep", lambda seconds: noted_sleep(clock.now() + seconds))
        monkeypatch.setattr(clock, "sleep_until", noted_sleep)
        monkeypatch.setattr(clock, "move_on_at", noted_scope)

    def between_seconds(self) -> int:
        """How many instants are not whole seconds. The disk answers a poll 1 ms later."""
        fired = [instant for instant, scope in self._scopes if scope.cancelled_caught]
        return len({at for at in (*self._slept, *fired) if round(at, 2) % 1})


async def test_the_polls_of_an_idle_node_fall_together(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Between whole seconds, only gossip and Raft have timers: one probe in each second, and four
    heartbeats on the leader."""
    async with node_cluster(3) as cluster:
        await trio.sleep(0.37)  # polls that count from the start would miss the whole seconds
        await cluster.start()
        await cluster.founded()
        await trio.sleep(SETTLE_S)
        timers = [Timers(s.running.world.clock, monkeypatch) for s in leader_and_follower(cluster)]
        await trio.sleep(IDLE_S)
        leader, follower = (each.between_seconds() / IDLE_S for each in timers)
        assert 4.0 <= leader < 5.7
        assert 1.0 <= follower < 1.7


@pytest.mark.parametrize("phase_s", [0.0, 0.4, 0.8])
async def test_failures_are_detected_at_their_deadlines_and_not_at_polls(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch, phase_s: float
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(SETTLE_S + phase_s)
        leader, _ = leader_and_follower(cluster)
        others = [sim for sim in cluster.nodes if sim is not leader]
        voters = [sim.components.consistency.voter for sim in others]
        links = voters[0].links
        gone = leader.running.running.me
        link = links._links[gone]
        for other in others:
            cluster.fabric.cut(leader.host.ip, other.host.ip)
        await trio.sleep(30.0)
        assert links.lost_at[gone] == pytest.approx(link.heard_at + LINK_TIMEOUT_S, abs=1e-6)
        drivers = [voter.loop() for voter in voters]
        drivers += [sim.running.running.supervisor.host("failure").loop() for sim in others]
        assert any(sim.components.leadership() is not None for sim in others)
        assert [driver.lag_max_s for driver in drivers] == pytest.approx([0.0] * 4, abs=1e-6)


async def test_a_new_leader_places_programs_without_waiting_for_a_poll(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep_until(trio.current_time() // 1 + 20.05)
        leader, _ = leader_and_follower(cluster)
        waits = {sim.name: sim.components.balancing._news for sim in cluster.nodes}
        leader.components.consistency.transfer_leadership()
        await trio.sleep(0.8)
        successor, _ = leader_and_follower(cluster)
        assert successor is not leader
        assert waits[successor.name].is_set()
