"""A repair keeps the files that somebody else has written into a replica."""

from __future__ import annotations

import os
import shutil
from functools import partial
from pathlib import Path

import pytest

from muster.volumes import channel, receive
from muster.volumes.metadata import VolumeMetadata
from muster.volumes.replica import store_snapshot
from muster_protocol.programs.records import VolumeVersion
from testkit.engines import three_hosts
from testkit.file_systems import let_stamps_age

pytestmark = pytest.mark.slow


@pytest.fixture
def hosts(tmp_path):
    """The program runs on the first one. The second has a replica, and no connection."""
    with three_hosts(tmp_path, "") as (a, b, _):
        a.prepare(1)
        for name in ("edited", "cut", "untouched"):
            (a.data / name).write_text("first")
        replicate(a, b)
        yield a, b


def replicate(a, b) -> None:
    with a.to(b, 1) as connection:
        assert not connection.snapshot().why_not
    assert a.files() == b.files()
    let_stamps_age(b.data)


def kept(host) -> dict[str, str]:
    folders = [Path(each.path) for each in host.look().aside]
    files = [(folder, path) for folder in folders for path in folder.rglob("*") if path.is_file()]
    return {str(path.relative_to(folder)): path.read_text() for folder, path in files}


def test_only_the_files_that_a_repair_destroys_are_kept(hosts):
    a, b = hosts
    (b.data / "edited").write_text("other")
    (b.data / "cut").write_text("first and more")
    (b.directories[1] / "upload").write_text("new")
    os.utime(b.directories[1] / "upload", (5, 5))  # as its client has asked
    os.link(b.data / "untouched", b.data / "z")
    (a.data / "untouched").chmod(0o700)
    replicate(a, b)
    assert kept(b) == {"edited": "other", "cut": "first and more", "upload": "new", "z": "first"}
    assert all(each.wall > 5 for each in b.look().aside), "the status names them"


def test_old_files_in_a_folder_that_was_moved_into_a_replica_are_kept(hosts, tmp_path):
    a, b = hosts
    (tmp_path / "album/2020").mkdir(parents=True)
    (tmp_path / "album/2020/photo").write_text("old")
    replicate(a, b)
    (tmp_path / "album").rename(b.data / "album")
    replicate(a, b)
    assert kept(b) == {"album/2020/photo": "old"}


def test_an_edit_below_a_folder_that_the_program_has_removed_is_kept(hosts):
    a, b = hosts
    (a.data / "drafts").mkdir()
    (a.data / "drafts/letter").write_text("first")
    replicate(a, b)
    shutil.rmtree(a.data / "drafts")
    (b.data / "drafts/letter").write_text("other")
    replicate(a, b)
    assert kept(b) == {"drafts/letter": "other"}


def test_a_repair_that_destroys_nothing_keeps_nothing(hosts):
    a, b = hosts
    (b.data / "cut").unlink()
    (b.data / "untouched").chmod(0o700)
    (b.data / "empty").mkdir()
    (a.data / "edited").write_text("second")
    replicate(a, b)
    assert not b.look().aside


def test_a_scrub_keeps_what_it_repairs(hosts):
    a, b = hosts
    with a.to(b, 1) as connection:
        connection.snapshot()
        connection.snapshot()  # the first one has the number that the replica had before
        let_stamps_age(b.data)
        (b.data / "upload").write_text("new")
        assert connection.snapshot(verify=True).repairs == 1
    assert kept(b) == {"upload": "new"}


def test_a_pending_journal_neither_hides_foreign_files_nor_counts_as_one(hosts):
    """The receiver was killed while it applied a snapshot."""
    a, b = hosts
    end = partial(channel.End, VolumeVersion(1, 101), 6.0)
    store_snapshot(VolumeMetadata(*b.directories), [channel.Data(b"edited", 0, b"later")], end)
    (b.data / "edited").write_text("later")
    (b.data / "upload").write_text("new")
    replicate(a, b)
    assert kept(b) == {"upload": "new"}


def test_an_interrupted_repair_keeps_one_copy(hosts, monkeypatch):
    a, b = hosts
    (b.data / "upload").write_text("new")
    with monkeypatch.context() as broken:
        broken.setattr(os, "posix_fallocate", lambda *_: (b.data / "missing").stat())
        with a.to(b, 1) as connection:
            assert connection.snapshot().why_not
    replicate(a, b)
    assert b.kept_aside("upload") == ["new"]


def test_a_process_that_keeps_writing_into_a_replica_does_not_fill_the_disk(hosts):
    a, b = hosts
    for number in range(10):
        (b.data / "log").write_text(str(number))
        replicate(a, b)
    (b.data / "log").write_text("10")
    with a.to(b, 1) as connection:
        assert "stop what writes there" in connection.snapshot().why_not
    assert b.kept_aside("log") == list("0123456789")
    shutil.rmtree(b.look().aside[0].path)
    replicate(a, b)
    assert b.kept_aside("log")[-1] == "10"


def test_a_nightly_chmod_of_a_replica_costs_one_copy_and_stops_no_snapshots(hosts):
    a, b = hosts
    for number in range(12):
        for path in (b.data, *b.data.rglob("*")):
            path.chmod(path.stat().st_mode)
        (a.data / "edited").write_text(str(number))
        replicate(a, b)
    assert b.kept_aside("edited") == ["first"]
    (b.data / "upload").write_text("new")
    os.utime(b.data / "upload", (5, 5))
    replicate(a, b)
    assert b.kept_aside("upload") == ["new"]


def test_a_replica_stays_as_it_is_without_space_for_its_foreign_files(hosts, monkeypatch):
    a, b = hosts
    (b.data / "upload").write_text("new")
    usage = shutil.disk_usage(b.data)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage._replace(free=1))
    with a.to(b, 1) as connection:
        assert "no space to keep them aside" in connection.snapshot().why_not
    assert (b.data / "upload").read_text() == "new"


@pytest.mark.parametrize("during", ["scrub", "transfer"])
def test_a_receiver_writes_nothing_to_a_disk_mounted_over_it(hosts, tmp_path, monkeypatch, during):
    """The program has written to that disk before it moved away."""
    a, b = hosts
    shutil.copytree(b.folder, tmp_path / "disk")
    let_stamps_age(b.data)
    (tmp_path / "disk/db/edited").write_text("acknowledged")

    def mount() -> None:
        b.folder.rename(tmp_path / "hidden")
        (tmp_path / "disk").rename(b.folder)

    with a.to(b, 1) as connection, monkeypatch.context() as late:
        connection.snapshot()
        connection.snapshot()  # the first one has the number that the replica had before
        (a.data / "edited").write_text("second")
        if during == "scrub":
            mount()
        else:
            late.setattr(receive, "store_snapshot", lambda *args: (store_snapshot(*args), mount()))
        assert "changed the replica" in connection.snapshot(verify=during == "scrub").why_not
    replicate(a, b)
    assert kept(b) == {"edited": "acknowledged"}
