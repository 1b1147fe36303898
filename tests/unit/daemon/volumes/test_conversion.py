"""A volume changes its engine on one host."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from random import Random

import pytest

from muster.volumes import conversion, engines
from muster.volumes.local_copy import CopyPass
from muster.volumes.metadata import VolumeMetadata
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.programs.records import LIVE, VolumeVersion
from testkit.engines import IMAGE_BYTES, three_hosts
from testkit.file_systems import let_stamps_age
from testkit.volumes import Program, differences, tree

FINAL = VolumeVersion(1, LIVE)


def ignore(*_) -> None:
    pass


@pytest.fixture
def pair(tmp_path):
    for name in ("source", "copy"):
        (tmp_path / name).mkdir()
    return tmp_path / "source", tmp_path / "copy"


@pytest.mark.parametrize("seed", range(30))
def test_the_last_pass_has_all_changes_that_were_made_during_the_others(pair, seed):
    program = Program(Random(seed), maps=False)
    program.tops = pair[:1]
    verified = {}
    for is_live in (True, True, False):
        program.change(15)
        each = CopyPass(*pair, verified, is_live=is_live)
        let_stamps_age(pair[0])
        each.copy(lambda _, times=int(is_live): program.change(times))
        verified = each.verify(ignore)
    assert not differences(tree(pair[0]), tree(pair[1]))


def test_a_pass_copies_only_changed_and_mapped_files_and_notices_a_wrong_copy(pair):
    source, copy = pair
    for name, size in {"same": 100, "mapped": 10, "changed": 0}.items():
        (source / name).write_text("x" * size)
    first = CopyPass(*pair, {}, is_live=True)
    first.copy(ignore)
    verified = first.verify(ignore, {(source / "mapped").stat().st_ino})
    (source / "changed").write_text("1")
    last = CopyPass(*pair, verified, is_live=False)
    assert last.size_bytes == 11
    last.copy(ignore)
    (copy / "changed").write_text("2")
    with pytest.raises(LocalError, match="the copy of changed differs"):
        last.verify(ignore)


def toggle(*hosts) -> None:
    for host in hosts:
        host.engine = "" if host.engine else "btrfs"


def copy_ahead(host) -> None:
    engines.copy_ahead(host.data, host.begin(), os.getpid(), ignore)


@pytest.fixture(params=["", "btrfs"], ids=["to-btrfs", "to-files"])
def hosts(request, tmp_path, monkeypatch):
    # This process is the program, and cannot freeze itself.
    monkeypatch.setattr(conversion, "frozen", lambda *_: contextlib.nullcontext())
    with three_hosts(tmp_path, "btrfs") as (a, b, _):
        a.engine = b.engine = request.param
        a.prepare(1)
        for directory in a.directories:
            (directory / "file").write_text("first")
        yield a, b


@pytest.mark.slow
def test_the_old_replica_counts_until_the_new_one_is_complete(hosts):
    a, b = hosts
    with a.to(b, 1) as connection:
        connection.finish()
    toggle(a, b)
    a.prepare(2, base=FINAL)
    with a.to(b, 2):
        pass
    assert b.look().mark == FINAL
    assert not differences(a.files(), b.exported())
    with a.to(b, 2) as connection:
        mark = connection.snapshot().mark
    assert b.look().mark == mark
    for host in hosts:
        assert {(each.path[-9:], each.wall) for each in host.look().aside} == {("converted", 0)}


@pytest.mark.slow
def test_the_old_engine_cancels_a_conversion(hosts):
    a, _ = hosts
    before = a.files()
    for is_converting in (True, False):
        toggle(a)
        copy_ahead(a)
        assert any(a.folder.rglob("conversion*")) == is_converting
    assert any(a.folder.rglob("btrfs.img")) == bool(a.engine)
    assert not differences(before, a.files())


@pytest.mark.slow
@pytest.mark.parametrize("hosts", [""], indirect=True)
def test_data_that_do_not_fit_leave_no_image(hosts):
    a, _ = hosts
    with (a.data / "large").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, IMAGE_BYTES)
    toggle(a)
    with pytest.raises(LocalError, match="do not fit: raise --data-size by"):
        copy_ahead(a)
    assert not any(a.folder.rglob("btrfs.img"))


@pytest.mark.slow
@pytest.mark.parametrize("renames", range(6))
def test_a_kill_after_any_rename_loses_nothing(hosts, renames):
    a, _ = hosts
    before = a.files()
    toggle(a)
    if not (child := os.fork()):
        left = iter(range(renames, -1, -1))
        # The child ends without any cleanup, as if it were killed.
        Path.rename = lambda old, new: (old.replace(new), next(left) or os._exit(0))[0]
        try:
            a.prepare(2, base=FINAL)
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    a.reboot()
    a.prepare(3, base=FINAL)
    assert not differences(before, a.files())
    assert a.data.is_mount() == bool(a.engine)


@pytest.mark.slow
def test_a_program_that_is_slow_to_freeze_gets_further_chances(hosts, monkeypatch):
    stalls = []

    def frozen(*_):
        if stalls:
            raise stalls.pop()
        return contextlib.nullcontext()

    monkeypatch.setattr(conversion, "frozen", frozen)
    monkeypatch.setattr(conversion, "FREEZE_RETRY_INTERVAL_S", 0)
    toggle(hosts[0])
    stalls += [UsageError("it does not freeze")] * (2 * conversion.FREEZE_RETRIES + 1)
    with pytest.raises(UsageError, match="does not freeze"):
        copy_ahead(hosts[0])
    copy_ahead(hosts[0])
    assert not stalls


def test_the_last_pass_reads_no_metadata_of_verified_files_but_notices_their_change(
    pair, monkeypatch
):
    source, copy = pair
    for name in ("same", "other"):
        (source / name).touch(0o600)
    first = CopyPass(*pair, {}, is_live=True)
    first.copy(ignore)
    verified = first.verify(ignore)
    while (source / "other").stat().st_ctime_ns == verified[b"other"][0][3]:
        (source / "other").chmod(0o640)
    read = set()
    listxattr = os.listxattr
    last = CopyPass(*pair, verified, is_live=False)
    last.copy(ignore)
    monkeypatch.setattr(os, "listxattr", lambda path: read.add(path) or listxattr(path))
    last.verify(ignore)
    assert {Path(os.fsdecode(path)).name for path in read} == {"source", "copy", "other"}
    assert not differences(tree(source), tree(copy))


def test_a_volume_without_a_seal_is_not_scanned_before_it_is_read(tmp_path, monkeypatch):
    with three_hosts(tmp_path, "") as (host, _, _):
        host.prepare(1)
        monkeypatch.delattr(VolumeMetadata, "inspect")
        assert host.exported() == host.files()
