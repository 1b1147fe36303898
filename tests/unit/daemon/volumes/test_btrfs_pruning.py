"""Retained snapshots are pruned only if that frees space."""

from __future__ import annotations

import contextlib
import math
import os
import shutil
import subprocess
import threading

import pytest
from msgspec.structs import replace

from muster.node.commands.local_cluster import wait_for
from muster.volumes.btrfs import changes, subvolumes
from muster.volumes.btrfs.catalog import HOUR_S
from muster.volumes.btrfs.chunks import Balancer, allocation
from muster.volumes.btrfs.upkeep import Upkeep
from muster.volumes.btrfs.usage import held_bytes
from testkit.engines import IMAGE_BYTES, three_hosts

pytestmark = pytest.mark.slow

MIB = 2**20


@pytest.fixture
def hosts(tmp_path):
    with three_hosts(tmp_path, "btrfs") as hosts:
        hosts[0].rules = replace(hosts[0].rules, keep=(24, 0))
        hosts[0].prepare(1)
        yield hosts


@pytest.fixture
def tend(hosts, monkeypatch):
    # Each round measures again, however long the last measurement took on a busy machine.
    monkeypatch.setattr("muster.volumes.btrfs.upkeep.MEASURING_TIME_FRACTION", math.inf)
    a = hosts[0]
    with a.stored() as engine, contextlib.closing(Upkeep(engine.store, a.begin())) as upkeep:

        def tend(*, hours=0):
            for hour in range(hours):
                (a.data / "hour").write_text(str(hour))
                with engine.store.edited() as catalog:
                    catalog.retained_wall -= HOUR_S
                upkeep.tend_live(os.getpid())
            return upkeep.tend_live(None)

        yield tend


def retained(host) -> int:
    with host.stored() as engine:
        return sum(each.is_retained for each in engine.store.catalog().snapshots)


def write(path, size_bytes):
    path.write_bytes(bytes(size_bytes))
    subvolumes.sync(path.parent)


def fill(host):
    write(host.data / "fill", shutil.disk_usage(host.data).free - 15 * MIB)


def test_snapshots_stay_on_both_hosts_if_the_files_fill_the_image(hosts, tend):
    a, b, _ = hosts
    tend(hours=3)
    fill(a)
    report = tend()
    assert (report.pruned, "% full" in report.warning) == (None, True)
    with a.to(b, 1) as connection:
        assert not connection.finish().why_not
    assert min(retained(a), retained(b)) >= 3


def test_pruning_ends_with_the_last_snapshot_that_holds_space(hosts, tend):
    a = hosts[0]
    write(a.data / "deleted", 6 * MIB)
    tend(hours=2)
    (a.data / "deleted").unlink()
    tend(hours=3)
    fill(a)
    assert tend().pruned
    assert retained(a) >= 3


def test_a_snapshot_is_retained_as_soon_as_there_is_space_again(hosts, tend):
    a = hosts[0]
    fill(a)
    tend(hours=1)
    (a.data / "fill").unlink()
    assert tend().pruned

    def has_one():
        with a.stored() as engine, contextlib.closing(Upkeep(engine.store, a.begin())) as upkeep:
            upkeep.tend_live(os.getpid())
        return retained(a) == 1

    wait_for(has_one, 30, "it waits for the next hour")


def test_deleting_files_from_a_full_image_frees_their_space(hosts, tend):
    a = hosts[0]
    fill(a)
    assert tend(hours=2).warning
    (a.data / "fill").unlink()
    wait_for(lambda: not tend().warning, 60, "the snapshots keep the space")


def test_snapshots_stay_if_data_that_are_kept_aside_fill_the_image(hosts, tend):
    a = hosts[0]
    tend(hours=3)
    fill(a)
    with a.stored() as engine:
        subvolumes.snapshot(engine.store.live, engine.store.new_aside(), read_only=False)
    (a.data / "fill").unlink()
    assert tend().pruned is None


@pytest.mark.parametrize("snapshots_hold_mib", [0, 6])
def test_space_that_the_kernel_has_yet_to_free_is_no_reason_to_prune(
    hosts, tend, monkeypatch, snapshots_hold_mib
):
    """An open file delays the cleaner here. On a busy host, the cleaner is just as late."""
    monkeypatch.setattr("muster.volumes.btrfs.upkeep.CLEANER_TIMEOUT_S", 0.0)
    a = hosts[0]
    write(a.data / "deleted", snapshots_hold_mib * MIB)
    tend(hours=1)
    (a.data / "deleted").unlink()
    tend(hours=3)
    with a.stored() as engine:
        discarded = engine.store.stage
    subvolumes.create(discarded)
    write(discarded / "file", 50 * MIB)
    fill(a)
    with (discarded / "file").open("rb"):
        subvolumes.delete(discarded)
        assert bool(tend().pruned) == bool(snapshots_hold_mib)
    assert retained(a) >= 3


def test_the_image_does_not_grow_for_the_remains_of_a_failed_increment(hosts, monkeypatch):
    def differ_and_delay_the_cleaner(snapshot, _):
        threading.Timer(3, (snapshot / "data/large").open("rb").close).start()
        return b"data/large"

    monkeypatch.setattr("muster.volumes.btrfs.upkeep.CLEANER_TIMEOUT_S", 50.0)
    a, b, _ = hosts
    with a.to(b, 1) as connection:
        assert not connection.snapshot().why_not
        write(a.data / "large", 130 * MIB)
        monkeypatch.setattr(changes, "first_difference", differ_and_delay_the_cleaner)
        report = connection.finish()
    assert (report.why_not, report.repairs) == ("", 1)
    assert b.look().image_bytes == IMAGE_BYTES


def test_space_that_a_balance_may_hold_is_no_reason_to_prune(hosts, tend, monkeypatch):
    a = hosts[0]
    write(a.data / "deleted", 6 * MIB)  # less than a chunk
    tend(hours=2)
    (a.data / "deleted").unlink()
    fill(a)
    with monkeypatch.context() as patch:
        patch.setattr(Balancer, "has_started", True)
        assert not tend().pruned
    assert tend().pruned


def test_buffered_writes_start_no_balance(hosts):
    a = hosts[0]
    with a.stored() as engine, contextlib.closing(Balancer(engine.store.top)) as balancer:
        (a.data / "fill").write_bytes(bytes(shutil.disk_usage(a.data).free - 15 * MIB))
        balancer.step()
        assert not balancer.has_started


def test_empty_chunks_are_released_without_a_balance_in_the_background(hosts, monkeypatch):
    monkeypatch.setattr("muster.volumes.btrfs.chunks.RELEASE_ATTEMPTS", 60)
    a = hosts[0]
    with a.stored() as engine, contextlib.closing(Balancer(engine.store.top)) as balancer:
        fill(a)
        (a.data / "fill").unlink()
        subvolumes.sync(a.data)
        balancer.step()
        assert not balancer.has_started
        assert allocation(engine.store.top).unallocated_bytes > 20 * MIB


def test_shared_blocks_count_once_and_holes_do_not_count(hosts):
    data = hosts[0].data
    write(data / "file", 20 * MIB)
    subprocess.run(["cp", "--reflink=always", data / "file", data / "clone"], check=True)
    os.truncate(data / "clone", 100 * MIB)
    for number in range(1000):  # more than one reply of the kernel
        (data / f"small{number}").write_bytes(b"x" * 1500)
    write(data / "last", 10 * MIB)
    assert 31 * MIB < held_bytes([data, data], within_s=600) < 35 * MIB
