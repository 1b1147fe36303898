"""After a snapshot, the replica equals the original, whatever happened to the files meanwhile."""

from __future__ import annotations

import os
import stat
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from muster.volumes import snapshot
from muster.volumes.channel import BLOCK, Data, End, File, Record
from muster.volumes.files import Volume
from muster.volumes.metadata import VolumeMetadata
from muster.volumes.replica import replay_journal, store_snapshot
from muster.volumes.snapshot import Snapshots
from muster_protocol.errors import UsageError
from muster_protocol.programs.records import VolumeVersion
from testkit.snapshots import change


def contents(top: Path) -> dict[str, Any]:
    """All that a replica has to have. This shares no code with what makes the replica."""
    found: dict[str, Any] = {}
    first: dict[int, str] = {}
    for path in sorted([top, *top.rglob("*")]):
        status = path.lstat()
        name = str(path.relative_to(top))
        meta = [first.setdefault(status.st_ino, name), status.st_mode, status.st_uid]
        if path.is_symlink():
            meta.append(os.readlink(path))
        else:
            meta += [(each, os.getxattr(path, each)) for each in sorted(os.listxattr(path))]
        if stat.S_ISREG(status.st_mode):
            meta += [path.read_bytes(), status.st_mtime_ns]
        found[name] = [*meta, status.st_gid]
    return found


@pytest.fixture
def original(tmp_path) -> Path:
    path = tmp_path / "original"
    path.mkdir()
    return path


@pytest.fixture
def records() -> list[Record]:
    return []


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to give files away")
@pytest.mark.parametrize("seed", [*range(40), 152])
def test_a_replica_equals_the_original_after_each_snapshot(original, records, tmp_path, seed):
    """The files change between snapshots, and while one is taken. Each journal is applied twice."""
    random = Random(seed)
    metadata = VolumeMetadata(tmp_path / "copy")
    is_busy = False
    metadata.directory.mkdir()
    metadata.path.mkdir()

    def disturb() -> None:
        if is_busy and random.random() < 0.1:
            change(original, random, 1)

    for connection in range(2):
        snapshots = Snapshots(Volume(original), records.append, disturb)
        snapshots._folders = metadata.paths
        snapshots.reset_index(Volume(metadata.directory).describe())
        for number in range(1, 4):
            change(original, random, random.randrange(30))
            is_busy = True
            snapshots._send(None)
            is_busy = False
            snapshots._send(None)
            store_snapshot(metadata, records, partial(End, VolumeVersion(connection, number), 0.0))
            journal = (metadata.path / "journal").read_bytes()
            for _ in range(2):
                (metadata.path / "journal").write_bytes(journal)
                replay_journal(metadata)
                assert contents(metadata.directory) == contents(original)
            records.clear()
            assert not snapshots._send(None)


def test_only_changed_blocks_are_sent(original, records):
    file = original / "file"
    file.write_bytes(b"x" * 10 * BLOCK)
    snapshots = Snapshots(Volume(original), records.append, lambda: None)
    snapshots._send(None)
    records.clear()
    with file.open("r+b") as opened:
        opened.seek(3 * BLOCK + 5)
        opened.write(b"y")
        opened.truncate(2**40)
        opened.truncate(20 * BLOCK)
    snapshots._send(None)
    assert [type(record) for record in records] == [Data, File]
    assert (records[0].offset, len(records[0].data), records[1].size) == (
        3 * BLOCK,
        BLOCK,
        20 * BLOCK,
    )


def test_sockets_pipes_and_the_process_of_postgresql_stay_here(original, records):
    os.mkfifo(original / "pipe")
    (original / "postmaster.pid").touch()
    (original / "my-postmaster.pid").touch()
    Snapshots(Volume(original), records.append, lambda: None)._send(None)
    assert [record.path for record in records] == [b".", b"my-postmaster.pid"]


def test_too_many_files_are_refused_only_while_the_program_runs(original, records, monkeypatch):
    monkeypatch.setattr(snapshot, "FILES_MAX", 3)
    (original / "mail").mkdir()
    for name in "abc":
        (original / "mail" / name).touch()
    snapshots = Snapshots(Volume(original), records.append, lambda: None)
    why = f"it has 5 files, 4 of them in {original}/mail; at most 3 can .* --data-engine btrfs"
    with pytest.raises(UsageError, match=why):
        snapshots._send(os.getpid())
    assert not records
    snapshots._send(None)
    assert len(records) == 5
