"""SQLite and the simulator's model keep the same contract."""

import contextlib
import os
import random
import shutil
import sqlite3
import stat
from pathlib import Path

import pytest

from muster.base.files import TEMPORARY, DiskFiles
from muster.store.disk.page_files import PagesDamaged, put_in_place, read_all
from muster_protocol.errors import StorageCorrupt, StorageError
from muster_protocol.store.commands import KeyValue
from muster_protocol.store.pages import seal
from muster_simulator.machines.disk import SimDisk
from testkit.file_systems import public_directory


@pytest.fixture
def real_files(tmp_path):
    with contextlib.closing(DiskFiles(tmp_path / "odd ?#% name")) as files:
        yield files


@pytest.fixture(params=["sqlite", "model"])
def files(request, real_files):
    return real_files if request.param == "sqlite" else SimDisk(random.Random(1)).mount()


def opened(files):
    return contextlib.closing(files.database("db"))


def some_pages(count, size):
    entries = (KeyValue("k", bytes(size), number, 1, 1, 0.0) for number in range(count))
    return dict(seal([entry], hash_sum=0, size=size, has_plans=False) for entry in entries)


def test_reading_creates_no_file(files):
    with opened(files) as database:
        assert (database.names(), database.read([b"x"])) == ([], {})
    assert files.names() == []


def test_pages_stay_until_they_are_deleted_and_then_their_space_returns(files):
    pages = some_pages(600, 3_000)
    first, *others = pages
    with opened(files) as database:
        database.write({first: b"damaged"})
        database.write(pages)
    assert files.names() == ["db"]
    with opened(files) as database:
        assert sorted(database.names()) == sorted(pages)
        assert database.read([*pages, b"unknown"]) == pages
        database.delete([*others, b"unknown"])
        while database.shrink(0):
            pass
        assert database.read(list(pages), is_bulk=True) == {first: pages[first]}
    assert len(files.read("db")) < 40_000
    with pytest.raises(StorageError, match="is closed"):
        database.write(pages)


def test_only_the_owner_can_read_the_files(real_files):
    with opened(real_files) as database:
        database.write({b"name": b"secret"})
        modes = [stat.S_IMODE(path.stat().st_mode) for path in real_files.directory.glob("db*")]
    assert modes == [0o600] * 3


def test_space_returns_although_a_crash_has_interrupted_the_creation(real_files, tmp_path):
    """The file has blocks, but the rollback of its first transaction leaves it empty."""
    with contextlib.closing(sqlite3.connect(tmp_path / "db")) as interrupted:
        interrupted.executescript(
            "PRAGMA cache_size = 1; BEGIN; CREATE TABLE t AS SELECT zeroblob(200000);"
        )
        for name in ("db", "db-journal"):
            shutil.copy(tmp_path / name, real_files.directory)
    assert real_files.read("db")
    pages = some_pages(50, 3_000)
    with opened(real_files) as database:
        database.write(pages)
        database.delete(list(pages))
        database.shrink(0)
    assert len(real_files.read("db")) < 40_000


def test_a_file_that_is_deleted_in_use_takes_no_writes_and_can_be_rebuilt(real_files):
    pages = some_pages(3, 100)
    with opened(real_files) as database:
        database.write(pages)
        real_files.remove("db")
        with pytest.raises(StorageCorrupt, match="was deleted"):
            database.write({b"name": b"would be lost at the next start"})
        with contextlib.closing(real_files.database("db" + TEMPORARY)) as copy:
            copy.write(read_all(database, "db", list(pages)))
        with database.released():
            put_in_place(real_files, "db")
        database.write({b"name": b"stays"})
    with opened(real_files) as database:
        assert database.read(database.names()) == {**pages, b"name": b"stays"}


@pytest.mark.slow
def test_a_flipped_bit_in_sqlites_own_structures_is_harmless_or_counts_as_damage(real_files):
    pages = some_pages(8, 1_500)
    with opened(real_files) as database:
        database.write(pages)
    path = real_files.directory / "db"
    whole = path.read_bytes()
    rng = random.Random(1)
    noticed = 0
    for offset in rng.sample([at for at, byte in enumerate(whole) if byte or at % 4096 < 16], 400):
        damaged = bytearray(whole)
        damaged[offset] ^= 1 << rng.randrange(8)
        for each in real_files.directory.glob("db*"):
            each.unlink()
        path.write_bytes(damaged)
        with opened(real_files) as database:
            try:
                assert read_all(database, "db", list(pages)) == pages
            except PagesDamaged:
                noticed += 1
            with contextlib.suppress(StorageCorrupt):  # any other error would end the daemon
                database.delete(database.names())
                database.shrink(0)
    assert noticed > 50


@pytest.fixture
def files_of_a_user():
    """Permissions do not bind root, and another user cannot enter `tmp_path`."""
    import muster.base.sqlite_pages  # noqa: F401 (that user may not read the checkout)

    former = os.geteuid()
    os.seteuid(former or 65534)
    try:
        with (
            public_directory() as directory,
            contextlib.closing(DiskFiles(Path(directory) / "state")) as files,
        ):
            yield files
    finally:
        os.seteuid(former)


@pytest.mark.parametrize(("name", "mode"), [("db", 0o400), ("db", 0), ("db-wal", 0), ("", 0o500)])
def test_a_lack_of_permission_is_named_and_is_no_damage(files_of_a_user, name, mode):
    with opened(files_of_a_user) as database:
        database.write(some_pages(1, 10))
    path = files_of_a_user.directory / name
    path.touch()
    path.chmod(mode)
    with opened(files_of_a_user) as database, pytest.raises(StorageError) as caught:
        database.write(some_pages(2, 10))
    assert not isinstance(caught.value, StorageCorrupt)
    assert f"{path}: no permission" in str(caught.value)
