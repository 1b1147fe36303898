"""An image survives what operators and their tools do to it."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess

import pytest
from msgspec.structs import replace

from muster.node.commands.local_cluster import wait_for
from muster.volumes.btrfs import restore, subvolumes, tools
from muster.volumes.btrfs.upkeep import Upkeep
from muster.volumes.folders import folder_of
from muster_protocol.errors import LocalError
from muster_protocol.programs.records import Task
from muster_protocol.volumes.archives import ArchiveWanted
from testkit.engines import IMAGE_BYTES, Host, three_hosts

pytestmark = pytest.mark.slow

MIB = 2**20


@pytest.fixture
def hosts(tmp_path):
    with three_hosts(tmp_path, "btrfs") as hosts:
        hosts[0].prepare(1)
        (hosts[0].data / "file").write_text("first")
        yield hosts


@contextlib.contextmanager
def upkeep_of(host):
    with host.stored() as engine, contextlib.closing(Upkeep(engine.store, host.begin())) as upkeep:
        yield upkeep


def tend(host):
    with upkeep_of(host) as upkeep:
        return upkeep.tend_live(os.getpid())


def top_of(host):
    (top,) = host.folder.glob("run/muster-volumes/*")
    return top


def test_an_image_on_a_full_btrfs_disk_takes_writes(hosts):
    disk = hosts[0]
    disk.rules = replace(disk.rules, size_bytes=600 * MIB)
    tend(disk)
    host = Host(disk.data / "host", "btrfs")
    try:
        host.prepare(1)
        for number in range(4):
            (host.data / "file").write_bytes(bytes(70 * MIB))
            subvolumes.sync(host.data)
            if not number:
                with (disk.data / "log").open("wb") as log:
                    os.posix_fallocate(log.fileno(), 0, shutil.disk_usage(disk.data).free - 9 * MIB)
        assert tend(host).warning == ""
    finally:
        host.reboot()


def test_an_image_grows_during_a_balance(hosts):
    a = hosts[0]
    (a.data / "large").write_bytes(bytes(100 * MIB))
    subvolumes.sync(a.data)

    def is_paused():
        with tools.started("btrfs", "balance", "start", "--full-balance", a.data) as balance:
            while balance.process.poll() is None:
                tools.exit_code("btrfs", "balance", "pause", a.data)
        return tools.exit_code("btrfs", "balance", "status", a.data) == 1

    wait_for(is_paused, 60, "each balance ends before its pause")
    a.rules = replace(a.rules, size_bytes=2 * IMAGE_BYTES)
    assert tend(a).warning == ""
    assert shutil.disk_usage(a.data).total == 2 * IMAGE_BYTES


def test_a_volume_that_somebody_unmounts_is_mounted_again(hosts):
    a = hosts[0]
    with upkeep_of(a) as upkeep:
        subprocess.run(["umount", a.data, top_of(a)], check=True)
        (a.data / "stray").write_text("written meanwhile")
        assert upkeep.tend_live(None).aside
    assert (a.data / "file").read_text() == "first"
    assert a.kept_aside("stray") == ["written meanwhile"]


@pytest.mark.skipif(not shutil.which("chattr"), reason="needs chattr")
def test_a_restore_replaces_a_folder_with_protected_files(hosts):
    a = hosts[0]
    a.rules = replace(a.rules, keep=(24, 0))
    log = a.data / "folder/inner/log"
    log.parent.mkdir(parents=True)
    log.write_text("old")
    tend(a)
    log.write_text("new")
    subprocess.run(["chattr", "+a", log], check=True)
    subprocess.run(["chattr", "+i", log.parent], check=True)
    (snapshot,) = top_of(a).glob("snapshots/*")
    task = Task(data=str(a.data), more_data=(str(a.directories[1]),))
    request = ArchiveWanted("restore", "app", 1, task, snapshot=snapshot.name, path="folder")
    with a.stored() as engine:
        restore.restore(engine, request)
    assert (log.read_text(), a.kept_aside("log")) == ("old", ["new"])


@pytest.mark.parametrize("was_open", [False, True])
def test_a_restored_sqlite_file_gets_the_log_of_its_own_moment(hosts, was_open):
    """A newer log would bring the deleted rows back, or damage the database."""
    a = hosts[0]
    a.rules = replace(a.rules, keep=(24, 0))
    database = a.data / "app.db"
    log = a.data / "app.db-wal"
    database.write_bytes(b"SQLite format 3\0old")
    if was_open:
        log.write_text("old")
    tend(a)
    log.write_text("new")
    (snapshot,) = top_of(a).glob("snapshots/*")
    task = Task(data=str(a.data), more_data=(str(a.directories[1]),))
    request = ArchiveWanted("restore", "app", 1, task, snapshot=snapshot.name, path="app.db")
    with a.stored() as engine:
        restore.restore(engine, request)
    assert [each.read_text() for each in a.data.glob("app.db-*")] == ["old"] * was_open
    assert a.kept_aside("app.db-wal") == ["new"]


def test_an_image_that_cannot_be_mounted_has_a_fix(hosts):
    a = hosts[0]
    a.reboot()
    image = a.folder / ".db.muster/btrfs.img"
    image.unlink()
    image.write_bytes(bytes(MIB))
    with pytest.raises(LocalError, match=f"move {image.parent} away"):
        a.look()


def test_a_replica_that_was_copied_to_another_host_gets_increments_on_both(hosts):
    a, b, c = hosts
    with a.to(b, 1) as connection:
        connection.verify()  # or a verification would hold the parent
    b.reboot()
    shutil.copytree(b.folder / ".db.muster", c.folder / ".db.muster")
    a.prepare(2)
    with a.to(b, 2) as to_b, a.to(c, 2) as to_c:
        for number, connection in enumerate([to_c, to_b, to_b, to_c]):
            (a.data / "file").write_text(str(number))
            connection.snapshot()
            tend(a)
    with b.stored() as on_b, c.stored() as on_c:
        snapshots = [*on_b.store.catalog().snapshots, *on_c.store.catalog().snapshots]
    assert len({each.lineage for each in snapshots}) == 1  # a full copy begins a new one


def test_the_image_of_a_disk_that_is_mounted_late_is_not_taken_for_the_one_in_use(hosts):
    a, b, _ = hosts
    b.prepare(1)
    folder = folder_of(a.data)
    hidden = folder.rename(folder.with_name("hidden"))
    folder_of(b.data).rename(folder)
    with pytest.raises(LocalError, match="a disk was mounted over"):
        a.look()
    folder.rename(folder_of(b.data))
    hidden.rename(folder)
    assert a.look().exists
