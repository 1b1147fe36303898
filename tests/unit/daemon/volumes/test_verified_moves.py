"""A volume arrives as it left, whatever its program did. What time stamps hide is repaired."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from muster.volumes import channel, receive, replica, scrub, snapshot
from muster.volumes.manifest import Manifest, unmapped
from muster.volumes.metadata import VolumeMetadata
from muster_protocol.errors import LocalError
from muster_protocol.programs.records import LIVE, NO_MARK, VolumeVersion
from testkit.file_systems import counts_blocks, let_stamps_age, set_attribute_or_skip
from testkit.volumes import Connection, differences, move_at_random, never_frozen, prepare, tree

pytestmark = pytest.mark.slow

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to give files away")
SEALED = VolumeVersion(1, LIVE)


@pytest.mark.parametrize("seed", range(40))
def test_random_changes_arrive_without_a_repair(tmp_path, seed):
    """A repair would hide a fault of the sender, which a failover still meets."""
    assert move_at_random(tmp_path, seed, maps=False) == []


@pytest.mark.parametrize("seed", range(40, 55))
def test_random_changes_through_mappings_arrive(tmp_path, seed):
    move_at_random(tmp_path, seed, maps=True)


@pytest.fixture(autouse=True)
def _in_this_process():
    with never_frozen():
        yield


@pytest.fixture
def here(tmp_path) -> Path:
    prepare([tmp_path / "1/db"])
    (tmp_path / "1/db/table").write_bytes(b"old" * 200_000)
    return tmp_path / "1/db"


@pytest.fixture
def there(tmp_path) -> Path:
    return tmp_path / "2/db"


@pytest.fixture
def connection(here, there):
    """The replica has a snapshot, and the sender trusts all stamps."""
    let_stamps_age(here)
    with Connection([here], [there]) as connection:
        assert not connection.snapshot().why_not
        yield connection


@pytest.fixture
def stamps_lie(monkeypatch):
    """Contents change without a stamp, as through a mapping or on a failing disk."""
    first = {}
    lstat = os.lstat

    def unchanged(path, **options):
        status = lstat(path, **options)
        return first.setdefault(status.st_ino, status) if os.path.isfile(path) else status

    def flip(path: Path) -> None:
        monkeypatch.setattr(os, "lstat", unchanged)
        before = unchanged(path)
        with path.open("r+b") as file:
            file.write(b"X")
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))

    return flip


def assert_equal(here: Path, there: Path) -> None:
    assert not differences(tree(here), tree(there))


def kept_aside(directory: Path) -> list[Path]:
    return [Path(each.path) for each in VolumeMetadata(directory).aside()]


# --- faults of the sender -------------------------------------------------------------------------


def test_a_renamed_folder_of_hard_links_keeps_its_contents(here, there, connection):
    for name in "az":
        (here / name).mkdir()
    (here / "z/f").write_text("old")
    os.link(here / "z/f", here / "a/f")
    let_stamps_age(here)
    connection.snapshot()
    (here / "z").rename(here / "b")
    (here / "z").mkdir()
    (here / "z/f").write_text("new")
    connection.snapshot()
    assert_equal(here, there)


def test_a_hard_link_to_a_symbolic_link_follows_it(here, there, connection):
    for target in "gx":
        for name in "fh":
            (here / name).unlink(missing_ok=True)
        (here / "f").symlink_to(target)
        os.link(here / "f", here / "h", follow_symlinks=False)
        connection.snapshot()
        assert_equal(here, there)


def test_a_file_is_read_only_after_writes_with_its_stamp_have_ended(
    here, there, monkeypatch, stamps_lie
):
    """A slow write has stamped the file, and ends only when the program is frozen."""

    def freeze(*_):
        stamps_lie(here / "table")
        return contextlib.nullcontext(time.monotonic())

    monkeypatch.setattr(snapshot, "frozen", freeze)
    let_stamps_age(here)
    with Connection([here], [there]) as connection:
        connection.snapshot()
    assert (there / "table").read_bytes()[:1] == b"X"


@pytest.mark.parametrize("instead", [None, "loop"])
def test_a_folder_that_vanishes_during_a_scan_spoils_no_snapshot(
    here, there, connection, monkeypatch, instead
):
    (here / "a").mkdir()
    (here / "a/f").write_text("x")
    record_of = snapshot.Volume.record_of
    seen = []

    def meanwhile(volume, path, status):
        if path != b"a" or seen:
            return record_of(volume, path, status)
        seen.append(path)
        (here / "a").rename(here.parent / "away")
        if instead:
            (here / "a").symlink_to("a")
            return record_of(volume, path, status)
        try:
            return record_of(volume, path, status)
        finally:
            status_of = snapshot.Snapshots._status
            monkeypatch.setattr(snapshot.Snapshots, "_status", back_again(status_of))

    def back_again(status_of):
        def status(snapshots, path):
            found = status_of(snapshots, path)
            (here.parent / "away").rename(here / "a")
            monkeypatch.setattr(snapshot.Snapshots, "_status", status_of)
            return found

        return status

    monkeypatch.setattr(snapshot.Volume, "record_of", meanwhile)
    assert not connection.snapshot().why_not
    assert seen
    assert_equal(here, there)


def test_a_file_that_is_deleted_and_made_again_during_a_scan_spoils_no_snapshot(
    here, there, connection, monkeypatch
):
    """SQLite does that to its journal with each transaction."""
    journal = here / "table"
    journal.write_text("first")
    pages = snapshot.pages

    def between_transactions(path):
        monkeypatch.setattr(snapshot, "pages", pages)
        journal.unlink()
        try:
            yield from pages(path)
        finally:
            journal.write_text("second")

    monkeypatch.setattr(snapshot, "pages", between_transactions)
    assert not connection.snapshot().why_not
    assert (there / "table").read_text() == "second"
    assert_equal(here, there)


def test_a_file_that_cannot_be_opened_during_the_pause_fails_the_snapshot(
    here, connection, monkeypatch
):
    def not_found(_path):
        raise FileNotFoundError(errno.ENOENT, "No such file or directory")

    (here / "table").write_text("new")
    monkeypatch.setattr(snapshot, "pages", not_found)
    assert "No such file" in connection.snapshot().why_not


def test_holes_are_neither_read_nor_written(here, there, connection):
    with (here / "map").open("wb") as file:
        file.write(b"x" * 3 * channel.BLOCK)
        file.seek(1 << 39)
        file.write(b"middle")
        file.truncate(1 << 40)
    assert connection.snapshot().size_bytes < 1_000_000
    with (here / "map").open("r+b") as file:
        file.write(bytes(3 * channel.BLOCK))
    assert connection.finish().repairs == 0
    assert (there / "map").stat().st_size == 1 << 40
    if counts_blocks(there.parent):
        assert (there / "map").stat().st_blocks * 512 < 2 * channel.BLOCK
    with (there / "map").open("rb") as file:
        assert os.pread(file.fileno(), 7, 1 << 39) == b"middle\0"


# --- the check of a move --------------------------------------------------------------------------


@pytest.mark.parametrize("side", ["here", "there"])
def test_a_change_without_a_stamp_is_repaired_before_a_move(
    here, there, connection, stamps_lie, side
):
    stamps_lie({"here": here, "there": there}[side] / "table")
    report = connection.finish()
    assert (report.mark, report.repairs) == (SEALED, 1)
    assert f"{here}/table" in report.repaired
    assert (there / "table").read_bytes() == (here / "table").read_bytes()
    assert VolumeMetadata(there).inspect().verified == report.verified > 0


def test_a_replica_that_stays_different_cannot_start_the_program(
    here, there, connection, monkeypatch
):
    monkeypatch.setattr(replica, "_write_file", lambda *_: None)
    (here / "table").write_text("new")
    assert f"verification failed: {here}/table" in connection.finish().why_not
    assert VolumeMetadata(there).read().mark == VolumeVersion(1, LIVE - 1)


def test_metadata_that_a_host_cannot_store_are_a_warning(here, there, connection, monkeypatch):
    monkeypatch.setattr(replica, "_set_metadata", lambda *_: None)
    (here / "table").chmod(0o751)
    report = connection.finish()
    assert (report.mark, report.why_not) == (SEALED, "")
    assert report.warning.endswith(f"{here}/table")


@pytest.mark.parametrize("is_slow", [False, True])
def test_only_a_slow_check_reuses_the_digests_of_a_scrub(here, connection, monkeypatch, is_slow):
    connection.snapshot(verify=True)
    monkeypatch.setattr(scrub, "REUSE_THRESHOLD_S", -1.0 if is_slow else 1e9)
    read = []
    preadv = os.preadv
    monkeypatch.setattr(os, "preadv", lambda *words: read.append(words) or preadv(*words))
    assert connection.finish().mark == SEALED
    assert bool(read) is not is_slow


def test_the_digest_of_a_file_that_was_mapped_is_never_reused(here, monkeypatch):
    monkeypatch.setattr(scrub, "REUSE_THRESHOLD_S", -1.0)
    done = scrub.Scrub(Manifest([here], is_numeric=False), 1e9)
    done.finish(lambda: None)
    assert list(done.reusable()) == [b"table"]
    assert not unmapped(done.reusable(), {(here / "table").stat().st_ino})


def test_a_program_leaves_a_full_disk_without_a_seal(here, there, connection, monkeypatch):
    write_seal = VolumeMetadata.write_seal

    def full(metadata, seal):
        if metadata.directory == here:
            raise OSError(errno.ENOSPC, "full")
        write_seal(metadata, seal)

    monkeypatch.setattr(VolumeMetadata, "write_seal", full)
    report = connection.finish()
    assert report.mark == SEALED
    assert report.warning.startswith("its last host could not write a seal")


def test_a_move_to_an_older_release_is_not_verified(here, there, monkeypatch):
    offer = channel.Channel.offer
    monkeypatch.setattr(channel.Channel, "offer", lambda self: channel.Offer(offer(self).term))
    with Connection([here], [there]) as connection:
        assert connection.snapshot(verify=True).verified == 0
        report = connection.finish()
    assert (report.mark, report.verified, VolumeMetadata(there).inspect().verified) == (
        SEALED,
        0,
        0,
    )
    assert_equal(here, there)


# --- seals ----------------------------------------------------------------------------------------


@pytest.fixture
def _stopped(here, there):
    with Connection([here], [there]) as connection:
        assert connection.finish().mark == SEALED
    let_stamps_age(here)


@pytest.mark.usefixtures("_stopped")
@pytest.mark.parametrize("how", ["contents", "mode", "no stamp"])
def test_a_sealed_volume_that_has_changed_is_set_aside(here, there, stamps_lie, how):
    {"contents": lambda path: path.write_text("repaired"), "mode": lambda path: path.chmod(0o751),
     "no stamp": stamps_lie}[how](here / "table")  # fmt: skip
    edited = (here / "table").read_bytes()
    prepare([there], term=2, base=SEALED)
    with Connection([there], [here], term=2) as connection:
        connection.snapshot()
    (aside,) = kept_aside(here)
    assert (aside / "table").read_bytes() == edited
    assert VolumeMetadata(here).aside()[0].wall > 0, "the status names it"


@pytest.mark.usefixtures("_stopped")
def test_a_volume_that_was_only_touched_keeps_its_seal(here, there):
    os.link(there / "table", there.parent / "backup")
    report = VolumeMetadata(there).inspect()
    assert (report.mark, report.edits, report.is_changed) == (SEALED, 0, False)


@pytest.mark.usefixtures("_stopped")
def test_a_changed_replica_starts_no_program(there):
    (there / "table").unlink()
    report = VolumeMetadata(there).inspect()
    assert (report.mark, report.is_changed) == (NO_MARK, True)
    with pytest.raises(LocalError, match="was changed"):
        prepare([there], term=2, base=SEALED)


def test_a_replica_is_passed_on_with_its_own_version_and_time(here, there):
    third = there.parent.with_name("3") / "db"
    with Connection([here], [there]) as connection:
        older = connection.snapshot()
        newest = connection.snapshot()
    with Connection([there], [third], hands_over=True, base=older.mark) as connection:
        assert "has changed" in connection.first.why_not
    with Connection([there], [third], hands_over=True, base=newest.mark) as connection:
        connection.copy_replica()
    copy = VolumeMetadata(third).inspect()
    assert (copy.mark, copy.wall, copy.is_original) == (newest.mark, newest.wall, False)
    assert (third / "table").read_bytes() == (here / "table").read_bytes()


@pytest.mark.usefixtures("_stopped")
def test_a_changed_original_is_newest_and_can_be_handed_over(here, there):
    (here / "table").write_text("repaired")
    assert (VolumeMetadata(here).inspect().edits, VolumeMetadata(there).inspect().edits) == (1, 0)
    with Connection([here], [there], hands_over=True) as connection:
        assert connection.first.mark < SEALED, "the worker would take that for the answer"
        assert connection.finish().mark == SEALED
    looks = [VolumeMetadata(each).inspect() for each in (here, there)]
    assert [(each.edits, each.is_original) for each in looks] == [(1, False), (1, True)]
    assert (there / "table").read_text() == "repaired"


@pytest.mark.usefixtures("_stopped")
@pytest.mark.parametrize("edits", [0, 1])
def test_edits_that_a_start_lacks_are_set_aside_also_after_a_hand_over(here, there, edits):
    third = there.parent.with_name("3") / "db"
    (here / "table").write_text("repaired")
    with Connection([here], [third], hands_over=True) as connection:
        connection.finish()
    prepare([there], term=2, base=SEALED)
    with Connection([there], [third], term=2, base=SEALED, base_edits=edits) as connection:
        connection.snapshot()
    state = [(each / "table").read_text() for each in kept_aside(third)]
    assert state == ([] if edits else ["repaired"])


@pytest.mark.usefixtures("_stopped")
@pytest.mark.parametrize("is_edited", [False, True])
def test_edits_of_a_volume_without_a_seal_are_set_aside(here, there, is_edited):
    """An older release has stopped the program."""
    (VolumeMetadata(here).path / "seal").unlink()
    if is_edited:
        (here / "table").write_text("repaired")
    wall = prepare([there], term=2, base=SEALED).wall
    with Connection([there], [here], term=2, base=SEALED, base_wall=wall) as connection:
        connection.snapshot()
    assert len(kept_aside(here)) == is_edited


@pytest.mark.usefixtures("_stopped")
def test_damage_is_not_handed_over_as_an_edit(here, there, stamps_lie):
    stamps_lie(here / "table")
    with Connection([here], [there], hands_over=True) as connection:
        assert "may be damaged" in connection.first.why_not
    assert (there / "table").read_bytes()[:3] == b"old"


@pytest.mark.usefixtures("_stopped")
def test_a_hand_over_that_fails_at_its_end_spoils_nothing(here, there, monkeypatch):
    (here / "notes").write_text("repaired")
    with monkeypatch.context() as broken:
        broken.setattr(receive.Receiver, "_seal", lambda *_: (there / "missing").stat())
        with Connection([here], [there], hands_over=True) as connection:
            assert connection.finish().why_not
    assert VolumeMetadata(here).inspect().is_original
    assert VolumeMetadata(there).inspect().mark == VolumeVersion(1, LIVE - 1)
    with Connection([here], [there], hands_over=True) as connection:
        assert connection.finish().mark == SEALED
    assert not kept_aside(there)


@pytest.mark.usefixtures("_stopped")
def test_an_original_that_somebody_has_emptied_destroys_no_replica(here, there):
    (here / "table").unlink()
    edits = prepare([here], term=2, base=SEALED).edits
    with Connection([here], [there], term=2, base=SEALED, base_edits=edits) as connection:
        connection.snapshot()
    assert [(each / "table").stat().st_size for each in kept_aside(there)] == [600_000]


# --- scrubs ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_written", [False, True])
def test_a_scrub_repairs_a_flipped_byte_in_a_replica(
    here, there, connection, stamps_lie, is_written
):
    """Also in a file that the program keeps writing."""
    if is_written:
        with (here / "table").open("ab") as file:
            file.write(b"more")
        assert connection.snapshot().repairs == 0
    stamps_lie(there / "table")
    report = connection.snapshot(verify=True)
    assert (report.repairs, report.repaired) == (1, f"{here}/table differed from what was sent")
    assert (there / "table").read_bytes() == (here / "table").read_bytes()
    assert connection.snapshot(verify=True).repairs == 1


def test_a_scrub_finds_a_change_that_left_no_stamp(here, there, connection, stamps_lie):
    stamps_lie(here / "table")
    assert connection.snapshot().repairs == 0
    assert connection.snapshot(verify=True).repaired.endswith("had changed without a time stamp")
    assert (there / "table").read_bytes()[:1] == b"X"


def test_a_scrub_repairs_what_somebody_did_to_a_replica(here, there, connection):
    (there / "table").unlink()
    (there / "extra").mkdir()
    assert connection.snapshot(verify=True).repaired.startswith(f"{here}/extra and 1 more")
    assert_equal(here, there)


def test_a_scrub_begins_by_itself_and_takes_no_change_for_damage(here, there):
    with Connection([here], [there], scrub_every_s=0.0) as connection:
        for number in range(3_000):
            (here / "table").write_text(str(number) * 9000)
            if (report := connection.snapshot()).verified:
                break
            time.sleep(0.01)
    assert (report.verified > 0, report.repairs) == (True, 0)


def test_a_scrub_keeps_to_its_rate(here, monkeypatch):
    """Of 600 kB at 100 kB/s, with a clock that only its waits move."""
    now = [0.0]

    def wait(_inputs, _outputs, _errors, timeout):
        now[0] += timeout
        return [], [], []

    monkeypatch.setattr(scrub.time, "monotonic", lambda: now[0])
    monkeypatch.setattr(scrub.select, "select", wait)
    scrub.Scrub(Manifest([here], is_numeric=False), 100_000).run_until_readable([])
    assert 6 <= now[0] <= 7


# --- obstacles, owners and several directories ----------------------------------------------------


def test_a_warning_comes_before_the_limit_on_files(here, connection, monkeypatch):
    monkeypatch.setattr(snapshot, "FILES_MAX", 10)
    for number in range(11):
        (here / str(number)).touch()
        report = connection.snapshot()
        assert ("--data-engine btrfs" in report.warning) is (number >= 5)
        assert bool(report.why_not) is report.is_lasting is (number >= 8)
    assert connection.finish().mark == SEALED


def test_a_pause_that_is_too_long_names_its_file(here, connection, monkeypatch):
    monkeypatch.setattr(snapshot, "PAUSE_MAX_S", 0.0)
    monkeypatch.setattr(snapshot, "BUFFERED_BYTES_MAX", 1_000_000)
    monkeypatch.setattr(snapshot, "mapped", lambda _, **__: {(here / "table").stat().st_ino})
    (here / "other").touch()
    report = connection.snapshot()
    assert (report.is_lasting, report.is_remote) == (True, False)
    assert f"{here}/table" in report.why_not


@pytest.mark.parametrize(
    ("target", "is_named"),
    [("../fast/wal", True), ("/srv/wal", True), ("table", False), ("/srv/db/table", False),
     ("/usr/bin/python3", False), ("/mnt/nfs/x", False), ("/mnt/nfs2", True)],
)  # fmt: skip
def test_a_link_that_leads_outside_is_named(tmp_path, there, target, is_named):
    here = tmp_path / "srv/db"
    prepare([here])
    (here / "wal").symlink_to(target)
    with Connection([here], [there], below=str(tmp_path), shared=("/mnt/nfs",)) as connection:
        assert connection.snapshot().outside.startswith(f"the link {here}/wal leads") is is_named


@needs_root
def test_only_the_top_directory_may_belong_to_root(here, there):
    shutil.chown(here / "table", "daemon")
    with Connection([here], [there], users=("daemon",)) as connection:
        assert not connection.snapshot().why_not
        (here / "by-root").touch()
        report = connection.snapshot()
    assert (report.is_lasting, report.is_remote) == (True, True)
    assert f"user root, who owns {there}/by-root: chown it to daemon" in report.why_not


@needs_root
@pytest.mark.parametrize(("is_numeric", "arrives_as"), [(True, 1), (False, 2)])
def test_the_owners_of_a_container_are_numbers(here, there, monkeypatch, is_numeric, arrives_as):
    """On the other host, the user `daemon` has the number 2."""
    number = replica.owner_number
    monkeypatch.setattr(replica, "owner_number", lambda n, f: 2 if n == "daemon" else number(n, f))
    os.chown(here / "table", 1, 0)
    with Connection([here], [there], is_numeric=is_numeric) as connection:
        connection.snapshot()
    assert (there / "table").stat().st_uid == arrives_as


def test_a_volume_that_has_lost_a_directory_starts_no_program(tmp_path):
    here, there = ([tmp_path / host / name for name in ("db", "files")] for host in "12")
    prepare(here)
    (here[0] / "table").touch()
    with Connection(here, there) as connection:
        mark = connection.snapshot().mark
    there[1].rmdir()
    with pytest.raises(LocalError, match="has lost the data"):
        prepare(there, term=2, base=mark)


@pytest.mark.usefixtures("_stopped")
def test_a_further_directory_comes_from_the_host_where_the_program_ran(here, there):
    ours, theirs = ([each, each.with_name("files")] for each in (here, there))
    for directory in (ours[1], theirs[1]):
        directory.mkdir()
        (directory / "upload").write_text(str(directory))
    assert (VolumeMetadata(*ours).inspect().mark, VolumeMetadata(*theirs).inspect().mark) == (
        SEALED,
        NO_MARK,
    )
    prepare(ours, term=2, base=SEALED)
    with Connection(ours, theirs, term=2) as connection:
        connection.snapshot()
    assert not differences(tree(*ours), tree(*theirs))
    assert (Path(VolumeMetadata(*theirs).aside()[1].path) / "upload").read_text() == str(theirs[1])


def test_a_hard_link_between_two_directories_becomes_two_files_on_both_hosts(tmp_path):
    here, there = ([tmp_path / host / name for name in ("db", "files")] for host in "12")
    prepare(here)
    (here[0] / "f").write_text("old")
    os.link(here[0] / "f", here[1] / "g")
    with Connection(here, there) as connection:
        connection.finish()
    prepare(there, term=2)
    (there[0] / "f").write_text("new")
    with Connection(there, here, term=2) as connection:
        connection.snapshot()
    assert not differences(tree(*there), tree(*here))


def test_odd_files_stop_no_snapshot(here, there, connection):
    set_attribute_or_skip(here / "table", b"user.\xff", b"x")
    subprocess.run(["mkdir", "-p", here / "/".join("d" * 1100)], check=True)
    assert not connection.snapshot().why_not
    subprocess.run(["rm", "-r", here / "d"], check=True)
    assert connection.finish().mark == SEALED
    assert os.listdir(there) == ["table"]


def test_an_attribute_that_the_other_disk_cannot_store_is_a_warning(here, connection, monkeypatch):
    def unsupported(*_):
        raise OSError(errno.ENOTSUP, "not supported")

    set_attribute_or_skip(here / "table", "user.a", b"x")
    monkeypatch.setattr(os, "setxattr", unsupported)
    report = connection.finish()
    assert (report.mark, report.warning.endswith(f"{here}/table")) == (SEALED, True)
