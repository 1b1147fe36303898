"""Full logs that no snapshot shortens, and followers that need a snapshot under load."""

from __future__ import annotations

import errno

import pytest
import trio

from muster.store.replica import SNAPSHOTS, SnapshotPolicy
from muster_protocol.errors import DiskFull, Refused
from muster_protocol.scheduler.changes import NOTHING
from muster_protocol.store.commands import Get, NotFound
from testkit.node_cluster import NodeCluster, SimNode, node_cluster

pytestmark = pytest.mark.slow

POLICY = SnapshotPolicy(every_entries=100, keep_entries=20)
CHANGES_MAX = 200
SCALE = 16


@pytest.fixture
def small_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    """In the proportions of the real ones."""
    monkeypatch.setattr("muster.store.voter.SNAPSHOTS", POLICY)
    monkeypatch.setattr("muster.store.voter.LOG_CHANGES_MAX", CHANGES_MAX)
    monkeypatch.setattr("muster.store.voter.LOG_URGENT_MAX", CHANGES_MAX + 10)
    monkeypatch.setattr("muster_protocol.store.raft.replication.LOG_ENTRIES_MAX", CHANGES_MAX + 20)


async def with_full_logs(cluster: NodeCluster) -> SimNode:
    """The leader. There is space for the journal on each disk, and none for a snapshot."""
    await cluster.start()
    leader = await cluster.founded()
    for sim in cluster.nodes:
        sim.host.disk.fail("write", errno.ENOSPC, times=10**6, name="snapshot.incoming")
    for number in range(CHANGES_MAX - 20):
        await cluster.put(leader, f"k{number % 10}", b"x")
    with pytest.raises(Refused, match="the log is full"):  # noqa: PT012 (one of these is)
        for _ in range(40):
            await cluster.put(leader, "k1", b"x")
    return leader


async def serves(cluster: NodeCluster) -> None:
    for sim in cluster.nodes:
        assert await cluster.get(sim, "k1") == b"x"
        await cluster.put(sim, "after", b"1")


@pytest.mark.usefixtures("small_logs")
@pytest.mark.parametrize("size", [1, 3])
async def test_a_full_log_is_shortened_as_soon_as_there_is_free_space(
    autojump_clock: object, size: int
) -> None:
    async with node_cluster(size) as cluster:
        await with_full_logs(cluster)
        await trio.sleep(60.0)
        for sim in cluster.nodes:
            sim.host.disk.stop_failing()
        await trio.sleep(15.0)
        await serves(cluster)


@pytest.mark.usefixtures("small_logs")
@pytest.mark.parametrize("all_at_once", [False, True])
async def test_with_full_logs_a_leader_can_be_elected(
    autojump_clock: object, all_at_once: bool
) -> None:
    """Each has to commit an entry of its own first, on disks that still take no snapshot."""
    async with node_cluster(3) as cluster:
        leader = await with_full_logs(cluster)
        gone = cluster.nodes if all_at_once else [leader]
        for sim in gone:
            await cluster.power_off(sim)
        await cluster.start(*gone)
        await cluster.until(cluster.leader)
        assert await cluster.get(leader, "k1") == b"x"
        for sim in cluster.nodes:
            sim.host.disk.stop_failing()
        await trio.sleep(30.0)
        await serves(cluster)


@pytest.mark.usefixtures("small_logs")
async def test_who_finds_no_space_for_its_own_snapshot_takes_a_smaller_one(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Keys were deleted while it was cut off. Its own attempts kept it from that for a minute."""

    def too_large(*_: object, **__: object) -> None:
        raise DiskFull("no room")

    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        behind = next(sim for sim in cluster.nodes if sim is not leader)
        voter = behind.components.consistency.voter
        monkeypatch.setattr(voter._store, "write", too_large)
        for _ in range(150):
            await cluster.put(leader, "k", b"x")
        hosts = {sim: sim.parts.address.host for sim in cluster.nodes}
        for sim in cluster.nodes:
            if sim is not behind:
                cluster.fabric.cut(hosts[behind], hosts[sim])
        for _ in range(300):
            await cluster.put(leader, "k", b"x")
        await trio.sleep(20.0)
        cluster.fabric.heal_all()
        last = leader.components.consistency.voter.journal.last_index
        await cluster.until(lambda: voter.core.applied_index >= last, 15.0)
        assert voter.compaction.installed == 1


@pytest.fixture
def less_of_all(monkeypatch: pytest.MonkeyPatch) -> None:
    """So many times less than a voter really has between its snapshots and before them."""
    policy = SnapshotPolicy(
        every_entries=SNAPSHOTS.every_entries // SCALE, keep_entries=SNAPSHOTS.keep_entries // SCALE
    )
    monkeypatch.setattr("muster.store.voter.SNAPSHOTS", policy)


async def a_follower_left_behind(cluster: NodeCluster) -> tuple[SimNode, SimNode]:
    """The leader, and one that was away while more was written than the leader's log keeps."""
    await cluster.start()
    leader = await cluster.founded()
    behind = next(sim for sim in cluster.nodes if sim is not leader)
    await cluster.put(leader, "k", b"old")
    await cluster.crash(behind)
    await trio.sleep(30.0)
    await cluster.put(leader, "k", b"new")
    journal = leader.components.consistency.voter.journal
    while journal.first_index <= 100:
        await cluster.put(leader, "other", b"x")
    return leader, behind


@pytest.mark.usefixtures("less_of_all")
async def test_a_follower_that_installs_for_long_catches_up_under_load(
    autojump_clock: object,
) -> None:
    """It installed one snapshot after the other: the log behind each was gone by then."""
    async with node_cluster(3) as cluster:
        leader, behind = await a_follower_left_behind(cluster)
        behind.host.durations_s["snapshot"] = 12.0 / SCALE
        journal = leader.components.consistency.voter.journal

        async def write() -> None:
            while True:
                await cluster.put(leader, "other", b"x")

        def is_level() -> bool:
            voter = behind.components.consistency.voter
            return voter is not None and journal.last_index - voter.journal.durable_index < 64

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await cluster.start(behind)
            await cluster.until(is_level, 10.0)
            nursery.cancel_scope.cancel()
        assert behind.components.consistency.voter.compaction.installed == 1


@pytest.mark.usefixtures("less_of_all")
async def test_a_stale_read_is_as_old_as_what_it_reads(autojump_clock: object) -> None:
    """And not as the leader's last word, by which it lacked most of what was committed."""
    async with node_cluster(3) as cluster:
        _, behind = await a_follower_left_behind(cluster)
        behind.host.durations_s["snapshot"] = 20.0
        await cluster.start(behind)
        await trio.sleep(10.0)
        _, age_s = await behind.components.consistency.read_stale(Get("k"))
        assert age_s is None, "it has not had everything since its start"
        await trio.sleep(60.0)
        result, age_s = await behind.components.consistency.read_stale(Get("k"))
        assert result.entry.value == b"new"
        assert age_s is not None
        assert age_s < 1.0


async def test_after_a_power_loss_of_all_no_stale_read_is_called_fresh(
    autojump_clock: object,
) -> None:
    """The next leader names what it knows to be committed, and that is nothing at first."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        await cluster.put(leader, "k", b"x")
        for sim in cluster.nodes:
            await cluster.power_off(sim)
        await cluster.start(*cluster.nodes)
        began = trio.current_time()
        while trio.current_time() < began + 10.0:
            for sim in cluster.nodes:
                if sim.components.consistency.voter is not None:
                    result, age_s = await sim.components.consistency.read_stale(Get("k"))
                    assert age_s is None or not isinstance(result, NotFound)
            await trio.sleep(0.01)
        assert age_s is not None


@pytest.mark.usefixtures("small_logs")
async def test_a_full_log_has_a_limited_reserve_for_the_scheduler(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        leadership = (await with_full_logs(cluster)).components.consistency.leadership()
        deadline = trio.current_time() + 10.0
        results = [await leadership.commit([NOTHING], deadline=deadline) for _ in range(11)]
        assert results[0] != [None]
        assert results[-1] == [None]
