"""A backup is complete or does not exist, and no other file is accepted as one."""

from __future__ import annotations

import os
import stat
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from muster.store.commands.contents import Contents, outline_of
from muster.store.disaster_recovery import state_of
from muster.store.disk.backups import BackupFileHeader, read_backup, write_backup
from muster_protocol.errors import LocalError, StorageCorrupt
from muster_protocol.store.commands import Command, Put, Raise
from muster_protocol.store.registry import Registry
from muster_protocol.store.versions import ReleaseTooOld


def a_registry(keys: int = 3) -> Registry:
    registry = Registry()
    for number in range(keys):
        registry.apply(Command("1" * 32, number + 1, 0, 1.0, Put(f"k{number}", b"value")))
    return registry


def header(registry: Registry) -> BackupFileHeader:
    return BackupFileHeader(
        1, "c" * 32, "lab", "n1", "0.2.0", 1.5, registry.revision, registry.version, 3
    )


def backup_in(directory: Path, registry: Registry | None = None) -> Path:
    registry = registry or a_registry()
    path = directory / "backup"
    write_backup(path, header(registry), registry.capture().slices(), replace=False)
    return path


def test_what_was_backed_up_is_read_back(tmp_path: Path) -> None:
    registry = a_registry(1_200)
    path = backup_in(tmp_path, registry)
    backup = read_backup(path)
    assert backup.header == header(registry)
    assert state_of(backup).digest() == registry.digest() == backup.sha256
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert [file.name for file in tmp_path.iterdir()] == ["backup"]


def test_a_file_that_is_there_is_replaced_only_on_purpose(tmp_path: Path) -> None:
    path = backup_in(tmp_path)
    before = path.read_bytes()
    registry = a_registry(9)
    with pytest.raises(LocalError, match="--force"):
        write_backup(path, header(registry), registry.capture().slices(), replace=False)
    assert path.read_bytes() == before
    write_backup(path, header(registry), registry.capture().slices(), replace=True)
    assert len(state_of(read_backup(path))) == 9


def test_a_link_stays_and_what_it_leads_to_is_replaced(tmp_path: Path) -> None:
    registry = a_registry()
    (tmp_path / "far").mkdir()
    link = tmp_path / "latest"
    link.symlink_to("far/backup")
    for replace in (False, True):
        write_backup(link, header(registry), registry.capture().slices(), replace=replace)
        assert link.is_symlink()
        assert not (tmp_path / "far" / "backup").is_symlink()


def test_what_is_no_file_is_never_replaced(tmp_path: Path) -> None:
    registry, device = a_registry(), tmp_path / "null"
    os.mkfifo(device)
    with pytest.raises(LocalError, match="not a regular file"):
        write_backup(device, header(registry), registry.capture().slices(), replace=True)
    assert device.is_fifo()


def test_a_backup_that_is_not_completed_leaves_nothing(tmp_path: Path) -> None:
    def interrupted() -> Iterator[bytes]:
        yield b"slice"
        raise LocalError("the daemon stopped")

    with pytest.raises(LocalError, match="the daemon stopped"):
        write_backup(tmp_path / "backup", header(a_registry()), interrupted(), replace=False)
    assert list(tmp_path.iterdir()) == []


def test_a_backup_that_was_killed_does_not_keep_the_next_from_being_made(tmp_path: Path) -> None:
    """In a container both have the same process id."""
    (tmp_path / f".backup.{os.getpid()}.tmp").touch()
    backup_in(tmp_path)


def test_any_byte_that_is_wrong_or_missing_is_seen(tmp_path: Path) -> None:
    path = backup_in(tmp_path)
    whole = path.read_bytes()
    for at in range(len(whole)):
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 0x10]) + whole[at + 1 :])
        with pytest.raises(StorageCorrupt):
            state_of(read_backup(path))
        path.write_bytes(whole[:at])
        with pytest.raises(StorageCorrupt):
            read_backup(path)


@given(st.binary(max_size=300))
def test_no_other_file_is_taken_for_a_backup(data: bytes) -> None:
    import tempfile

    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "backup"
        path.write_bytes(data)
        with pytest.raises(StorageCorrupt):
            read_backup(path)


def test_a_backup_of_a_newer_cluster_is_refused(tmp_path: Path) -> None:
    registry = a_registry()
    registry.apply(Command("2" * 32, 1, 0, 1.0, Raise(99)))
    with pytest.raises(ReleaseTooOld, match="install a newer release"):
        state_of(read_backup(backup_in(tmp_path, registry)))


@pytest.mark.parametrize("wall", [1e300, float("nan"), -1.0])
def test_a_backup_of_no_time_is_refused(tmp_path: Path, wall: float) -> None:
    path, registry = tmp_path / "backup", a_registry()
    odd = msgspec.structs.replace(header(registry), wall=wall)
    write_backup(path, odd, registry.capture().slices(), replace=False)
    with pytest.raises(StorageCorrupt):
        read_backup(path)


@pytest.mark.slow
def test_a_backup_is_checked_without_its_data_in_memory(tmp_path: Path) -> None:
    registry = Registry()
    for number in range(100):
        registry.apply(Command("1" * 32, number + 1, 0, 1.0, Put(f"k{number}", bytes(140_000))))
    path = backup_in(tmp_path, registry)
    expected = Contents(keys=100)
    tracemalloc.start()
    try:
        _, contents = outline_of(read_backup(path))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (contents, contents.keys) == (expected, 100)
    assert peak < registry.store_bytes / 4


def test_a_backup_that_is_replaced_after_its_check_is_refused(tmp_path: Path) -> None:
    backup = read_backup(path := backup_in(tmp_path))
    path.unlink()
    backup_in(tmp_path, a_registry(4))
    with pytest.raises(StorageCorrupt, match="has changed"):
        state_of(backup)
