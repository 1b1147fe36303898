"""A returning voter fetches a snapshot to its disk, and never has two large states in memory."""

import errno
import weakref

import pytest
import trio

from muster.store import snapshots, voter
from muster.store.disk.superblock import SnapshotStore, is_incoming
from muster.store.replica import SnapshotPolicy, stored_state
from muster_protocol.errors import Refused
from muster_protocol.store.commands import Get
from muster_simulator.world import SimOffload
from testkit.node_cluster import node_cluster, registry_of

pytestmark = pytest.mark.slow

KEYS = 25


@pytest.fixture(autouse=True)
def each_state_is_large(monkeypatch):
    monkeypatch.setattr(voter, "SNAPSHOTS", SnapshotPolicy(every_entries=10, keep_entries=2))
    monkeypatch.setattr(snapshots, "UNLOAD_BYTES_MIN", 0)
    monkeypatch.setattr("muster.store.replica.CHUNK_BYTES", 1_000)


async def left_behind(cluster):
    """The leader, and a stopped voter that has the old value of each key."""
    await cluster.start()
    leader = await cluster.founded()
    behind = next(sim for sim in cluster.nodes if sim is not leader)
    for number in range(KEYS):
        await cluster.put(leader, f"k{number}", b"old")
    await cluster.crash(behind)
    for number in range(KEYS):
        await cluster.put(leader, f"k{number}", b"new")
    return leader, behind


async def catches_up(cluster, leader, behind):
    def is_level():
        state = behind.components.consistency.applied
        return state is not None and state.digest() == registry_of(leader).digest()

    await cluster.until(is_level, 60.0)
    assert registry_of(behind).entry("k0").value == b"new"
    assert not any(map(is_incoming, behind.host.disk.files))


def slow_down_loading(monkeypatch):
    """Let disk work take 5 s while the voter has no state. Returns the event of that moment."""
    is_unloaded = trio.Event()
    run = SimOffload.run

    async def slowly(self, work, **options):
        if work is snapshots.return_freed_memory:
            is_unloaded.set()
            await trio.sleep(5.0)
        return await run(self, work, **options)

    monkeypatch.setattr(SimOffload, "run", slowly)
    return is_unloaded


async def test_the_old_state_is_freed_before_the_new_one_is_loaded(autojump_clock, monkeypatch):
    states = weakref.WeakSet()
    alive = []

    def load(store, manifest):
        alive.append(len(states))
        states.add(state := stored_state(store, manifest))
        return state

    async with node_cluster(3) as cluster:
        leader, behind = await left_behind(cluster)
        monkeypatch.setattr(voter, "stored_state", load)
        monkeypatch.setattr(snapshots, "stored_state", load)
        await cluster.start(behind)
        await catches_up(cluster, leader, behind)
        assert alive == [0, 0]


@pytest.mark.parametrize("loses_power", [False, True])
async def test_a_loading_voter_forwards_and_gives_no_empty_reply(
    autojump_clock, monkeypatch, loses_power
):
    async with node_cluster(3) as cluster:
        leader, behind = await left_behind(cluster)
        is_unloaded = slow_down_loading(monkeypatch)
        await cluster.start(behind)
        await cluster.until(is_unloaded.is_set)
        store = behind.components.consistency
        assert await cluster.get(behind, "k1") == b"new"
        await cluster.put(behind, "meanwhile", b"")
        assert store.applied is None
        assert await cluster.call(behind, lambda: store.read_causal(Get("k1"), 1)) is None
        with pytest.raises(Refused, match="loading a snapshot"):
            await cluster.call(behind, lambda: store.read_stale(Get("k1")))
        if loses_power:
            await cluster.power_off(behind, tear=True)
            await cluster.start(behind)
        await catches_up(cluster, leader, behind)


@pytest.mark.parametrize("fault", ["damage", "full disk"])
async def test_a_transfer_that_fails_is_repeated(autojump_clock, monkeypatch, fault):
    receive = SnapshotStore.receive

    def fail_once(store, offset, piece):
        if offset:
            monkeypatch.setattr(SnapshotStore, "receive", receive)
            if fault == "damage":
                piece = piece[::-1]
            else:
                behind.host.disk.fail("write", errno.ENOSPC)
        receive(store, offset, piece)

    async with node_cluster(3) as cluster:
        leader, behind = await left_behind(cluster)
        monkeypatch.setattr(SnapshotStore, "receive", fail_once)
        await cluster.start(behind)
        await cluster.until(lambda: behind.notices("raft.snapshot.failed"))
        await catches_up(cluster, leader, behind)
