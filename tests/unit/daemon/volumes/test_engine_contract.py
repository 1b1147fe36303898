"""The behaviour on which the leader and the worker rely, for each engine."""

from __future__ import annotations

import os
import shutil

import pytest

from muster.volumes.archives.pack import pack
from muster.volumes.archives.volumes import replace_volume
from muster.volumes.files import Volume
from muster.volumes.fill import fill
from muster.volumes.metadata import VolumeMetadata
from muster_protocol.errors import LocalError, MusterError
from muster_protocol.programs.records import LIVE, NO_MARK, VolumeVersion
from testkit.engines import IMAGE_BYTES, move_at_random, three_hosts
from testkit.file_systems import let_stamps_age

pytestmark = pytest.mark.slow

FINAL = VolumeVersion(1, LIVE)


@pytest.fixture(params=["", "btrfs"], ids=["files", "btrfs"])
def empty_hosts(request, tmp_path):
    with three_hosts(tmp_path, request.param) as hosts:
        yield hosts


@pytest.fixture
def hosts(empty_hosts):
    """The program runs on the first one, in term 1."""
    empty_hosts[0].prepare(1)
    (empty_hosts[0].data / "file").write_text("first")
    return empty_hosts


def test_a_host_without_the_volume_creates_nothing_and_starts_no_program(empty_hosts):
    a = empty_hosts[0]
    assert not a.look().exists
    assert not a.folder.exists()
    with pytest.raises(LocalError, match="has lost the data"):
        a.prepare(2, base=FINAL)


def test_a_first_start_takes_the_files_that_are_there(empty_hosts):
    a = empty_hosts[0]
    a.data.mkdir(parents=True)
    (a.data / "file").write_text("from a package")
    assert a.prepare(1).mark == FINAL
    assert (a.data / "file").read_text() == "from a package"


@pytest.mark.parametrize("seed", range(3))
def test_moves_lose_no_random_change(empty_hosts, seed):
    assert move_at_random(empty_hosts, seed) == []


def test_a_failover_has_the_last_snapshot_and_the_lost_writes_are_kept_aside(hosts):
    a, b, _ = hosts
    (a.data / "PG_VERSION").touch()
    (a.data / "postmaster.pid").touch()
    with a.to(b, 1) as connection:
        mark = connection.snapshot().mark
    (a.data / "file").write_text("lost")
    a.reboot()
    b.reboot()
    assert (a.look().mark, b.look().mark) == (FINAL, mark)
    b.prepare(2, base=mark)
    assert (b.data / "file").read_text() == "first"
    assert not (b.data / "postmaster.pid").exists()
    with b.to(a, 2, lost=((mark, FINAL),)) as connection:
        assert not connection.snapshot().why_not
    assert a.exported() == b.files()
    assert a.kept_aside("file") == ["lost"]


def test_the_data_of_a_later_start_are_never_replaced(hosts):
    a, b, _ = hosts
    b.prepare(5)
    with a.to(b, 1) as connection:
        assert "later start" in connection.first.why_not
    with pytest.raises(LocalError, match="later start"):
        b.prepare(4)


def test_an_edit_of_a_stopped_program_is_newest_and_moves_along(hosts):
    a, b, c = hosts
    with a.to(b, 1) as connection:
        connection.finish()
    a.reboot()
    assert a.look().edits == 0
    (a.data / "file").write_text("edited")
    assert (a.look().edits, b.look().edits) == (1, 0)
    with a.to(c, 1, base=FINAL, hands_over=True) as connection:
        assert connection.finish().mark == FINAL
    assert [each.look().is_original for each in hosts] == [False, False, True]
    assert c.look().edits == 1
    assert (c.data / "file").read_text() == "edited"


def test_an_edit_without_which_the_program_has_started_is_kept_aside(hosts):
    a, b, _ = hosts
    with a.to(b, 1) as connection:
        connection.finish()
    (a.data / "file").write_text("edited")
    a.exported()  # a snapshot for an export must not hide the edit
    b.prepare(2, base=FINAL)
    with b.to(a, 2, base=FINAL) as connection:
        connection.snapshot()
    assert a.kept_aside("file") == ["edited"]


def test_files_that_were_written_to_the_directory_of_a_replica_are_kept_aside(hosts):
    """The replica is on a disk that was mounted over the running program."""
    a, b, _ = hosts
    with a.to(b, 1) as connection:
        connection.snapshot()
    b.data.mkdir(exist_ok=True)
    let_stamps_age(b.data)
    (b.data / "upload").write_text("acknowledged")
    for _ in range(2):
        with a.to(b, 1) as connection:
            assert not connection.snapshot().why_not
    assert b.exported() == a.files()
    assert b.kept_aside("upload") == ["acknowledged"]


def test_a_replica_is_passed_on_with_its_version_for_a_trial(hosts):
    a, b, c = hosts
    with a.to(b, 1) as connection:
        sent = connection.snapshot()
    with b.to(c, 1, base=sent.mark, hands_over=True) as connection:
        connection.copy_replica()
    assert (c.look().mark, c.look().wall) == (sent.mark, sent.wall)
    assert c.exported() == a.files()


def test_a_verification_confirms_the_replica_and_names_a_link_that_leads_outside(hosts):
    a, b, _ = hosts
    (a.data / "wal").symlink_to("/srv/wal")
    with a.to(b, 1) as connection:
        report = connection.verify()
    assert report.verified
    assert (report.repairs, report.why_not) == (0, "")
    assert "leads to /srv/wal" in report.outside


def test_an_export_of_a_running_program_is_a_snapshot(hosts):
    a = hosts[0]
    with a.stored() as engine, engine.reading(NO_MARK, os.getpid()) as (directories, _):
        (a.data / "file").write_text("later")
        assert (directories[0] / "file").read_text() == "first"


def test_an_import_replaces_the_volume_only_if_it_is_complete(hosts):
    a = hosts[0]
    archive = b"".join(map(bytes, pack(Volume(*a.directories), ["/db", "/uploads"])))
    (a.data / "file").write_text("second")
    metadata = VolumeMetadata(*a.directories)
    with pytest.raises(MusterError):
        replace_volume(metadata, [archive[:3000]], ["/db", "/uploads"], a.begin())
    assert (a.data / "file").read_text() == "second"
    replace_volume(metadata, [archive], ["/db", "/uploads"], a.begin())
    assert (a.data / "file").read_text() == "first"
    assert a.kept_aside("file") == ["second"]


def test_an_import_fits_and_is_replicated_although_the_old_files_fill_half_an_image(hosts):
    a, b, _ = hosts
    (a.data / "large").write_bytes(b"x" * (IMAGE_BYTES // 2))
    with a.to(b, 1) as connection:
        connection.finish()
    declared = ["/db", "/uploads"]
    parts = list(map(bytes, pack(Volume(*a.directories), declared)))
    replace_volume(VolumeMetadata(*a.directories), parts, declared, a.begin())
    a.prepare(2)
    with a.to(b, 2, lost=((NO_MARK, FINAL),)) as connection:
        assert not connection.snapshot().why_not
    assert a.kept_aside("file") == b.kept_aside("file") == ["first"]


def test_the_backup_of_a_full_image_can_be_imported(empty_hosts):
    a, b, _ = empty_hosts
    for directory in b.directories:
        directory.mkdir(parents=True)
    (b.data / "large").write_bytes(b"x" * IMAGE_BYTES)
    declared = ["/db", "/uploads"]
    parts = map(bytes, pack(Volume(*b.directories), declared))
    replace_volume(VolumeMetadata(*a.directories), parts, declared, a.begin())
    assert (a.data / "large").stat().st_size == IMAGE_BYTES


def test_an_appended_directory_and_a_folder_from_an_image_are_replicated(hosts, tmp_path):
    a, b, _ = hosts
    for host in (a, b):
        host.directories.append(host.folder / "conf")
    for folder in (a.folder / "conf", tmp_path / "image/etc"):
        folder.mkdir(parents=True)
        (folder / "setting").write_text("on")
    a.prepare(2, base=FINAL)
    fill(a.data, "etc", tmp_path / "image", "/etc", str(a.folder))
    with a.to(b, 2) as connection:
        connection.snapshot()
    assert {(0, "etc/setting"), (2, "setting")} <= b.exported().keys()


@pytest.mark.parametrize("connects_again", [False, True])
def test_a_disk_that_is_mounted_late_does_not_replace_the_replica(tmp_path, connects_again):
    """The program began without that disk, which has the volume of an earlier start."""
    with three_hosts(tmp_path, "") as (a, b, _):
        above = a.data.parent
        a.prepare(1)
        (a.data / "file").write_text("old")
        shutil.copytree(above, tmp_path / "disk")
        a.prepare(2, base=FINAL)
        (a.data / "file").write_text("new")
        with a.to(b, 2) as connection:
            connection.snapshot()
            above.rename(tmp_path / "hidden")
            (tmp_path / "disk").rename(above)
            if not connects_again:
                report = connection.snapshot()
        if connects_again:
            with a.to(b, 2) as connection:
                report = connection.first  # a sender that stayed would keep that disk busy
        assert report.is_lasting
        assert "no longer the directory in which the program began" in report.why_not
        assert (b.data / "file").read_text() == "new"
