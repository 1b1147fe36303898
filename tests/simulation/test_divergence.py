"""If a replica's state differs although its log is the same, all nodes notice and name it."""

from __future__ import annotations

import pytest

from muster_protocol.store.commands import Delete, Put, StoreResult
from muster_protocol.store.divergence import FINGERPRINT_INTERVAL
from testkit.control import ask
from testkit.node_cluster import node_cluster, registry_of


@pytest.mark.slow
async def test_a_voter_with_another_state_is_named(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        wrong = next(sim for sim in cluster.nodes if sim is not leader)
        registry = registry_of(wrong)
        change = registry._change

        def differently(operation: Put | Delete, wall: float) -> StoreResult:
            if isinstance(operation, Put) and operation.key == "k 5":
                operation = Put("k 5", b"something else")
            return change(operation, wall)

        monkeypatch.setattr(registry, "_change", differently)
        for number in range(3 * FINGERPRINT_INTERVAL):
            await cluster.put(leader, f"k {number}", b"1")
        await cluster.until(
            lambda: all(sim.notices("raft.state.diverged") for sim in cluster.nodes)
        )
        for sim in cluster.nodes:
            (note,) = sim.notices("raft.state.diverged")
            assert note.fields["nodes"] == [wrong.me]
            voter = sim.components.consistency.voter
            assert voter.divergence.diverged == (wrong.me,)
            assert voter.divergence.agreed_index >= FINGERPRINT_INTERVAL
        # The cure that the runbook has, and the end of the problem.
        await ask(leader, "raft.remove", node=wrong.name)
        others = [sim for sim in cluster.nodes if sim is not wrong]
        await cluster.until(
            lambda: not any(sim.components.consistency.voter.divergence.diverged for sim in others)
        )


@pytest.mark.slow
async def test_replicas_that_are_the_same_agree_after_a_restart_too(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        other = next(sim for sim in cluster.nodes if sim is not leader)
        for number in range(FINGERPRINT_INTERVAL):
            await cluster.put(leader, f"k {number}", b"1")
        await cluster.crash(other)
        await cluster.start(other)
        await cluster.until(cluster.leader)
        for number in range(2 * FINGERPRINT_INTERVAL):
            await cluster.put(leader, f"k {number % 7}", b"2")
        voter = other.components.consistency.voter
        await cluster.until(lambda: voter.divergence.agreed_index >= 2 * FINGERPRINT_INTERVAL)
        assert not any(sim.notices("raft.state.diverged") for sim in cluster.nodes)
