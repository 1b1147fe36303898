"""Snapshots on a real directory."""

from __future__ import annotations

import errno
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from muster.base.files import DiskFiles
from muster.store.disk.superblock import SnapshotStore
from muster.store.replica import check_slices
from muster_protocol.base.wire.raft import Configuration, Entry, Manifest, Voter
from muster_protocol.errors import DiskFull, RemoteError, StorageCorrupt, StorageError
from muster_simulator.machines.disk import SimDisk

CONFIGURATION = Configuration((Voter("a" * 32, "c" * 16),))


@pytest.fixture
def files(tmp_path: Path) -> Iterator[DiskFiles]:
    disk = DiskFiles(tmp_path)
    yield disk
    disk.close()


def write(store: SnapshotStore, index: int) -> Manifest:
    return store.write(
        [b"slice %d" % index, b"more"],
        previous=Entry(b"p", index - 1, 3),
        last=Entry(b"l", index, 3),
        configuration=CONFIGURATION,
    )


def test_the_newest_snapshot_comes_back(files: DiskFiles) -> None:
    store = SnapshotStore(files)
    assert store.newest() is None
    write(store, 9)
    newest = write(store, 100)
    assert store.newest() == newest
    assert list(store.slices(newest)) == [b"slice 100", b"more"]
    store.remove_older(newest)
    assert [name for name in files.names() if name.endswith(".snap")] == [
        f"snapshot-{100:020d}-{3:020d}.snap"
    ]


def test_a_snapshot_travels_and_is_the_same(files: DiskFiles, tmp_path: Path) -> None:
    manifest = write(SnapshotStore(files), 9)
    data = SnapshotStore(files).read_data(manifest)
    assert data is not None
    other = DiskFiles(tmp_path / "other")
    SnapshotStore(other).receive(0, b"of an earlier transfer")
    SnapshotStore(other).receive(0, data)
    SnapshotStore(other).install(manifest, list)
    assert SnapshotStore(other).newest() == manifest
    assert list(SnapshotStore(other).slices(manifest)) == [b"slice 9", b"more"]
    other.close()


def test_data_that_is_not_the_manifests_is_refused(files: DiskFiles) -> None:
    store = SnapshotStore(files)
    manifest = write(store, 9)
    data = store.read_data(manifest)
    assert data is not None
    follower = SnapshotStore(SimDisk(random.Random(1)).mount())
    own = write(follower, 5)
    flipped = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(len(data))]
    for wrong in (*(data[:at] for at in range(len(data))), data + b"x", data * 2, *flipped):
        follower.receive(0, wrong)
        with pytest.raises(RemoteError, match="digest"):
            follower.install(manifest, list)
        assert follower.newest() == own
    follower.receive(0, data)
    with pytest.raises(RemoteError):  # it has its digest, but is no state of a store
        follower.install(manifest, check_slices)
    assert follower.newest() == own


def test_d13_a_damaged_snapshot_refuses_to_start(files: DiskFiles, tmp_path: Path) -> None:
    write(SnapshotStore(files), 9)
    (path,) = tmp_path.glob("*.snap")
    data = bytearray(path.read_bytes())
    data[20] ^= 1
    path.write_bytes(data)
    with pytest.raises(StorageCorrupt, match=path.name):
        SnapshotStore(files).newest()


def test_a_half_written_snapshot_does_not_count(files: DiskFiles, tmp_path: Path) -> None:
    write(SnapshotStore(files), 9)
    (tmp_path / "snapshot.incoming").write_bytes(b"half")
    newest = SnapshotStore(files).newest()
    assert newest is not None
    assert newest.last.index == 9


def test_a_snapshot_that_fails_frees_what_it_took() -> None:
    disk = SimDisk(random.Random(1))
    store = SnapshotStore(disk.mount())
    write(store, 9)
    size = disk.used_bytes()
    disk.fail("sync", errno.EIO)
    with pytest.raises(StorageError):
        write(store, 100)
    assert disk.used_bytes() == size


def test_a_snapshot_without_space_frees_what_it_took() -> None:
    disk = SimDisk(random.Random(1))
    store = SnapshotStore(disk.mount())
    kept = write(store, 9)
    disk.capacity_bytes = (size := disk.used_bytes()) + 100
    with pytest.raises(DiskFull):
        write(store, 100)
    assert disk.used_bytes() == size
    newest = store.newest()
    assert newest is not None
    assert newest == kept
