"""The metrics that whole nodes report at `/metrics`."""

from __future__ import annotations

import re
from collections.abc import Mapping

import msgspec
import pytest
import trio

from muster.health.handlers.metrics import pages
from muster.health.monitor.component import DaemonSigns
from testkit.control import ask
from testkit.node_cluster import SimNode, node_cluster


def scraped(sim: SimNode) -> Mapping[str, float]:
    """Every sample, by name and labels as they stand on the page."""
    text = pages(sim.running.ports)["/metrics"]().body.decode()
    return {
        name: float(value)
        for name, value in re.findall(r"^(\w+(?:\{.*\})?) (\S+)$", text, flags=re.MULTILINE)
    }


async def test_a_leader_reports_how_far_its_followers_are(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        await cluster.put(leader, "k", b"v")
        followers = [node for node in cluster.nodes if node is not leader]
        lags = [f'muster_raft_follower_lag_entries{{follower="{n.name}"}}' for n in followers]
        await cluster.until(lambda: all(scraped(leader)[lag] == 0.0 for lag in lags))
        samples = scraped(leader)
        for node in followers:
            age = f'muster_raft_follower_answer_age_seconds{{follower="{node.name}"}}'
            assert 0.0 <= samples[age] < 1.0
            assert not any(name.startswith("muster_raft_follower") for name in scraped(node))


@pytest.mark.slow
async def test_a_node_reports_its_standing(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        follower = next(node for node in cluster.nodes if node is not leader)
        await cluster.until(lambda: scraped(follower)['muster_status{verdict="healthy"}'])
        samples = scraped(follower)
        assert (
            samples["muster_leader_known"] == samples['muster_standing{standing="quorate"}'] == 1.0
        )
        assert samples["muster_problems"] == samples["muster_raft_voting_suspended"] == 0.0
        assert samples['muster_status{verdict="not-quorate"}'] == 0.0
        assert samples['muster_events_total{severity="info"}'] > 3.0
        assert samples["muster_events_lost_total"] == 0.0
        assert samples["muster_state_free_bytes"] > 0.0
        for node in cluster.nodes:
            if node is not follower:
                await cluster.crash(node)
        lost = 'muster_status{verdict="not-quorate"}'
        await cluster.until(lambda: scraped(follower)[lost])
        minority = 'muster_standing{standing="minority"}'
        await cluster.until(lambda: scraped(follower)[minority])
        samples = scraped(follower)
        assert samples["muster_leader_known"] == 0.0
        assert samples["muster_problems"] >= 1.0


async def test_a_metric_that_cannot_be_read_takes_no_other_with_it(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hidden() -> None:
        raise PermissionError("planted")

    async with node_cluster(1) as cluster:
        await cluster.start()
        (node,) = cluster.nodes
        assert "muster_process_memory_bytes" in scraped(node)
        monkeypatch.setattr(node.running.world.vitals, "read", hidden)
        samples = scraped(node)
        assert "muster_process_memory_bytes" not in samples
        assert "muster_uptime_seconds" in samples


@pytest.mark.slow
async def test_syncs_and_commits_are_counted_by_how_long_they_took(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        relay = leader.components.signals.relay
        await cluster.until(lambda: relay.statistics().subscribers == 2)
        await cluster.until(lambda: leader.running.cluster_version() > 0)  # that is a commit, too
        own = DaemonSigns(leader.running.ports)
        own.read()
        for number in range(5):
            await cluster.put(leader, f"k{number}", b"v")
        vitals = own.read()
        assert 0.0 < vitals["sync"] <= vitals["commit"] <= vitals["write"] < 0.1
        assert vitals["writes"] > 0.0
        samples = scraped(leader)
        assert samples["muster_raft_commit_seconds_count"] == 6.0
        assert samples['muster_raft_commit_seconds_bucket{le="+Inf"}'] == 6.0
        assert samples["muster_raft_sync_seconds_count"] >= 5.0
        assert 0.0 < samples["muster_raft_sync_seconds_sum"] < 1.0
        assert samples['muster_raft_proposals_total{outcome="committed"}'] == 6.0
        await ask(leader, "signals.send", type="shop.door.opened")
        await trio.sleep(1.0)
        vitals = own.read()
        assert 0.0 < vitals["signal"] < 0.1
        assert (vitals["signals"], vitals["writes"]) == (pytest.approx(1.0), 0.0)
        assert not {"write", "call", "calls"} & vitals.keys(), "nobody asked for them"


async def test_an_election_is_reported_with_its_cause(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        first = await cluster.founded()
        first.components.consistency.transfer_leadership()
        await cluster.until(lambda: cluster.leader() not in (None, first))
        second = cluster.leader()
        assert second is not None
        assert scraped(second)['muster_raft_campaigns_total{cause="handed-over"}'] == 1.0
        lost = 'muster_raft_leaderships_lost_total{cause="handed-over"}'
        assert scraped(first)[lost] == 1.0
        others = [node for node in cluster.nodes if node is not second]
        await cluster.crash(second)
        await cluster.until(lambda: cluster.leader(*others) is not None)
        campaigns = 'muster_raft_campaigns_total{cause="leader-stream-lost"}'
        assert sum(scraped(node)[campaigns] for node in others) >= 1.0


async def test_reads_that_nobody_confirms_are_reported(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        await cluster.put(leader, "k", b"v")
        assert await cluster.get(leader, "k") == b"v"
        samples = scraped(leader)
        assert samples['muster_raft_reads_total{outcome="confirmed"}'] == 1.0
        assert samples['muster_raft_reads_total{outcome="not-leader"}'] == 0.0
        assert samples["muster_raft_reads_waiting"] == 0.0


async def test_no_sample_appears_twice_where_two_members_have_one_name(
    autojump_clock: object,
) -> None:
    """Prometheus would refuse the page. A host that was installed anew has its old name."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        members = tuple(
            msgspec.structs.replace(member, name="same") for member in leader.running.members()
        )
        leader.running.members = lambda: members  # type: ignore[method-assign]
        text = pages(leader.running.ports)["/metrics"]().body.decode()
        samples = re.findall(r"^(\w+(?:\{.*\})?) \S+$", text, flags=re.MULTILINE)
        assert sum("follower_lag" in sample for sample in samples) == 2
        assert len(samples) == len(set(samples))
