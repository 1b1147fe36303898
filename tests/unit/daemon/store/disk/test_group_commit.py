"""When the journal's records go to the disk, and what happens if the disk refuses them."""

from __future__ import annotations

import contextlib
import errno
import random
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from muster.base.world import TrioClock
from muster.store.disk.group_commit import MARK_AFTER_S, GroupCommit
from muster.store.disk.recovery import create_journal, open_journal
from muster.store.disk.superblock import SUPERBLOCK_FORMAT, Superblock
from muster_protocol.base.wire.raft import Configuration, Voter
from muster_protocol.errors import StorageError
from muster_simulator.machines.disk import SimDisk
from muster_simulator.world import SimOffload, SimSyncer

BLOCK = Superblock(SUPERBLOCK_FORMAT, "a" * 32, "b" * 32, "c" * 16, b"k" * 16)
SYNC_S = 0.01


class Bench:
    """A journal on a simulated disk. `durable`: its durable index after each commit."""

    def __init__(self):
        self.disk, clock = SimDisk(random.Random(1)), TrioClock()
        electorate = Configuration((Voter(BLOCK.node, BLOCK.generation),))
        self.journal = create_journal(self.disk.mount(), BLOCK, electorate, (b"\x01", 1, 0))
        durations_s = {"fsync": SYNC_S, "mark": SYNC_S}
        world = SimpleNamespace(
            clock=clock, syncer=SimSyncer(SimOffload(clock, durations_s=durations_s))
        )
        self.durable, self.waits = [], []
        self.commits = GroupCommit(
            self.journal,
            world=world,
            disk_space=self,
            on_durable=lambda: self.durable.append(self.journal.durable_index),
        )

    async def wait(self, full, *, is_first):
        """As `DiskSpace.wait`."""
        self.waits.append(is_first)
        await trio.sleep(1.0)

    def add(self):
        self.journal.add(b"command", self.journal.last_index + 1, 0)
        self.commits.begin()

    def after_a_power_cut(self):
        self.disk.power_off()
        return open_journal(self.disk.mount(), BLOCK, None)[0].last_index


@contextlib.asynccontextmanager
async def running():
    bench = Bench()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bench.commits.run)
        await trio.sleep(2 * SYNC_S)
        assert bench.durable == [1]
        yield bench
        nursery.cancel_scope.cancel()


async def test_a_sync_begins_at_once_and_later_records_share_the_next_one(autojump_clock):
    async with running() as bench:
        bench.add()
        assert bench.commits.began_at == trio.current_time()
        bench.add()
        bench.add()
        await trio.sleep(3 * SYNC_S)
    assert bench.durable == [1, 2, 4]
    assert (bench.commits.seconds.count, bench.commits.began_at) == (3, 0.0)
    assert bench.after_a_power_cut() == 4


async def test_a_mark_follows_a_quiet_second_and_holds_no_record_back(autojump_clock):
    async with running() as bench:
        size = bench.journal.bytes_on_disk
        await trio.sleep(MARK_AFTER_S - 1.5 * SYNC_S)
        assert bench.journal.bytes_on_disk == size
        await trio.sleep(SYNC_S)
        assert bench.journal.bytes_on_disk > size, "the mark is under way"
        bench.add()
        await trio.sleep(2 * SYNC_S)
    assert bench.durable == [1, 2]
    assert bench.after_a_power_cut() == 2


async def test_a_mark_is_timed_because_the_disk_may_hang_in_it(autojump_clock):
    async with running() as bench:
        await trio.sleep(MARK_AFTER_S - 0.5 * SYNC_S)
        assert bench.commits.began_at == pytest.approx(trio.current_time() - 0.5 * SYNC_S)
        await trio.sleep(SYNC_S)
        assert (bench.commits.seconds.count, bench.commits.began_at) == (1, 0.0)


async def test_a_commit_waits_for_space_and_nothing_is_durable_before(autojump_clock):
    async with running() as bench:
        bench.disk.fail("write", error=errno.ENOSPC, times=2)
        bench.add()
        await trio.sleep(1.5)
        bench.add()
        assert (bench.durable, bench.commits.began_at) == ([1], 0.0), "the disk does not hang"
        await trio.sleep(1.0)
    assert (bench.waits, bench.durable) == ([True, False], [1, 2, 3])
    assert bench.commits.seconds.max_s > 2.0
    assert bench.after_a_power_cut() == 3


async def test_a_failed_sync_ends_it_and_nothing_begins_after_its_end(autojump_clock):
    bench = Bench()
    bench.disk.fail("sync")
    with pytest.RaisesGroup(StorageError):
        await bench.commits.run()
    bench.add()
    await trio.sleep(1.0)
    assert bench.durable == []
    assert bench.journal.is_dirty
