"""A host takes the snapshots of a program's directory from another one."""

from __future__ import annotations

import contextlib
import errno
import grp
import os
import pwd
import shutil
import socket
import stat
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from muster.volumes.channel import (
    BATCH_BYTES,
    Channel,
    Data,
    Directory,
    End,
    File,
    Gone,
    Offer,
    PathMetadata,
    Record,
    Symlink,
)
from muster.volumes.engines import prepare, receive
from muster.volumes.messages import Begin, Report
from muster.volumes.metadata import VolumeMetadata
from muster.volumes.replica import replay_journal, store_snapshot
from muster_protocol.errors import LocalError, MusterError, RemoteError
from muster_protocol.errors import Refused as RefusedError
from muster_protocol.programs.records import LIVE, NO_MARK, VolumeVersion
from testkit.file_systems import let_stamps_age, set_attribute_or_skip
from testkit.privileges import needs_mounts

KEY = bytes(32)
ME = pwd.getpwuid(os.geteuid()).pw_name
MINE = grp.getgrgid(os.getegid()).gr_name
FACTS = PathMetadata(ME, MINE, 0o640)
TOP = Directory(b".", PathMetadata(ME, MINE, 0o750))
NOTHING = [Directory(b".", PathMetadata(ME, MINE, 0o700)), End(NO_MARK, 0.0)]
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


class Sender:
    """Another host, which sends what a test says, and the receiver that it talks to."""

    def __init__(self, directory: Path) -> None:
        ours, theirs = socket.socketpair()
        self.channel = Channel(ours.detach(), KEY, is_sender=True)
        self.report: list[Report] = []
        self.error: Exception | None = None
        self._thread = threading.Thread(target=self._receive, args=(directory, theirs.detach()))
        self._thread.start()

    def _receive(self, directory: Path, descriptor: int) -> None:
        begin = Begin(key=KEY, users=(ME,))
        try:
            receive(directory, descriptor, begin, self.report.append)
        except (MusterError, OSError) as error:
            self.error = error

    def offer(self, *offer: object) -> list[Record | End]:
        """Returns what the receiver has."""
        self.channel.put(Offer(*offer))
        return [*self.channel.turn(), self.channel.end]

    def send(self, mark: VolumeVersion, *records: Record) -> None:
        for record in records:
            self.channel.put(record)
        end = End(mark, 5.0, 7)
        self.channel.put(end)
        assert not list(self.channel.turn())
        assert self.channel.end == end

    def close(self) -> None:
        self.channel.close()
        self._thread.join()


@pytest.fixture(name="wiki")
def make_wiki(tmp_path: Path) -> Path:
    return tmp_path / "wiki"


@pytest.fixture(name="connect")
def make_connect(wiki: Path) -> Iterator[Callable[..., Sender]]:
    with contextlib.ExitStack() as stack:

        def connect(directory: Path = wiki) -> Sender:
            sender = Sender(directory)
            stack.callback(sender.close)
            return sender

        yield connect


def file(name: bytes, data: bytes, meta: PathMetadata = FACTS) -> tuple[Record, ...]:
    return Data(name, 0, data), File(name, len(data), meta)


def look(wiki: Path) -> Report:
    return VolumeMetadata(wiki).inspect()


def test_a_new_replica_counts_once_it_is_complete(connect, wiki):
    sender = connect()
    assert sender.offer(3) == NOTHING
    for record in (TOP, *file(b"a", bytes(2 * BATCH_BYTES))):
        sender.channel.put(record)
    sender.channel.put(Gone(b"b"))
    assert not look(wiki).exists
    sender.send(VolumeVersion(3, 1), *file(b"b", b"new"))
    sender.send(VolumeVersion(3, 2), *file(b"b", b"newer"))
    sender.close()
    assert sender.error is None
    assert [report.mark for report in sender.report] == [
        NO_MARK,
        VolumeVersion(3, 1),
        VolumeVersion(3, 2),
    ]
    assert (wiki / "b").read_bytes() == b"newer"
    assert look(wiki) == Report(VolumeVersion(3, 2), 5.0, size_bytes=2 * BATCH_BYTES + 5)


def test_a_snapshot_without_its_end_changes_nothing(connect, wiki):
    sender = connect()
    sender.offer(3)
    sender.send(VolumeVersion(3, 1), TOP, *file(b"a", b"old"))
    sender.channel.put(Data(b"a", 0, bytes(BATCH_BYTES)))
    sender.close()
    assert isinstance(sender.error, RemoteError)
    assert (wiki / "a").read_bytes() == b"old"
    sender = connect()
    assert sender.offer(3)[-1] == End(VolumeVersion(3, 1), 5.0)
    sender.send(VolumeVersion(3, 2), *file(b"a", b"new"))
    sender.close()
    assert (wiki / "a").read_bytes() == b"new"


def test_a_replica_that_somebody_has_changed_is_repaired(connect, wiki):
    """The journal does not fit the files then. The next connection begins with what is there."""
    sender = connect()
    sender.offer(3)
    sender.send(
        VolumeVersion(3, 1),
        TOP,
        Directory(b"x", PathMetadata(ME, MINE, 0o700)),
        *file(b"x/a", b"old"),
    )
    sender.close()
    shutil.rmtree(wiki / "x")
    store_snapshot(
        VolumeMetadata(wiki), file(b"x/a", b"new"), partial(End, VolumeVersion(3, 2), 6.0)
    )
    sender = connect()
    assert sender.offer(3) == [TOP, End(NO_MARK, 0.0)]
    assert not look(wiki).exists
    sender.send(
        VolumeVersion(3, 3), Directory(b"x", PathMetadata(ME, MINE, 0o700)), *file(b"x/a", b"new")
    )
    sender.close()
    assert look(wiki).mark == VolumeVersion(3, 3)


def test_data_that_a_new_start_lacks_are_set_aside_as_a_whole(connect, wiki):
    prepare(wiki, Begin(term=2))
    (wiki / "a").write_text("old")
    sender = connect()
    assert sender.offer(3, ((VolumeVersion(1, 5), VolumeVersion(2, LIVE)),)) == NOTHING
    (aside,) = sender.report[0].aside
    assert (Path(aside.path) / "a").read_text() == "old"
    assert aside.wall == pytest.approx((Path(aside.path) / "a").stat().st_mtime)
    sender.send(VolumeVersion(3, 1), TOP)
    assert look(wiki).aside == (aside,)
    shutil.rmtree(aside.path)
    sender.send(VolumeVersion(3, 2))
    sender.close()
    assert not sender.report[-1].aside


def test_a_former_directory_may_be_deleted_while_it_is_listed(connect, wiki, monkeypatch):
    wiki.mkdir()
    (wiki / "a").touch()
    sender = connect()
    sender.offer(3)
    (aside,) = sender.report[0].aside
    sender.close()
    glob = Path.glob

    def list_and_delete(path, pattern):
        listed = list(glob(path, pattern))
        shutil.rmtree(aside.path)
        return listed

    monkeypatch.setattr(Path, "glob", list_and_delete)
    assert VolumeMetadata(wiki).aside() == ()


def test_a_directory_that_somebody_else_made_is_set_aside(connect, wiki):
    wiki.mkdir()
    (wiki / "a").touch()
    sender = connect()
    assert sender.offer(3) == NOTHING
    assert [aside.wall for aside in sender.report[0].aside] == [0.0], "no program has written it"


def test_the_former_host_takes_snapshots_into_its_own_directory(connect, wiki):
    prepare(wiki, Begin(term=2))
    (wiki / "a").write_text("old")
    sender = connect()
    assert len(sender.offer(3)) == 4
    sender.send(VolumeVersion(3, 1), Gone(b"a"))
    sender.close()
    assert look(wiki) == Report(VolumeVersion(3, 1), 5.0)


def test_older_data_are_refused(connect, wiki):
    prepare(wiki, Begin(term=4))
    with pytest.raises(RefusedError, match="later start"):
        connect().offer(3)
    sender = connect()
    sender.offer(4)
    with pytest.raises(RefusedError, match="newer snapshot"):
        sender.send(VolumeVersion(4, 7), *file(b"a", b"old"))
    assert not any(wiki.iterdir())


def test_a_new_replica_without_space_changes_nothing(connect, wiki):
    wiki.mkdir()
    (wiki / "a").touch()
    with pytest.raises(RefusedError, match=r"a replica needs 1,000,000,000,000 MB, and .* MB free"):
        connect().offer(3, (), 10**18)
    assert list(wiki.iterdir()) == [wiki / "a"]


@pytest.fixture(name="small_disk")
def make_small_disk(tmp_path: Path) -> Iterator[Path]:
    disk = tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "none", disk], check=True)
    yield disk
    subprocess.run(["umount", disk], check=True)


@needs_mounts
def test_a_full_disk_keeps_the_old_snapshot(small_disk, connect):
    sender = connect(small_disk / "wiki")
    sender.offer(3)
    sender.send(VolumeVersion(3, 1), TOP, *file(b"a", b"old"))
    with pytest.raises(RefusedError, match="No space left on device"):
        sender.send(
            VolumeVersion(3, 2), *file(b"a", bytes([1]) * 2_500_000)
        )  # it needs twice as much
    sender.close()
    assert isinstance(sender.error, OSError)
    assert (small_disk / "wiki/a").read_bytes() == b"old"
    sender = connect(small_disk / "wiki")
    assert sender.offer(3)[-1] == End(VolumeVersion(3, 1), 5.0)
    sender.send(VolumeVersion(3, 2), *file(b"a", bytes([1]) * 1_500_000))
    sender.close()


@needs_mounts
@pytest.mark.parametrize("before", [(), (Gone(b"a"),)], ids=["overwritten", "replaced"])
def test_space_for_two_copies_takes_a_rewritten_volume(small_disk, connect, before):
    """A database is vacuumed, so all of its blocks change."""
    sender = connect(small_disk / "wiki")
    sender.offer(3)
    sender.send(VolumeVersion(3, 1), TOP, *file(b"a", bytes([1]) * 1_700_000))
    sender.send(VolumeVersion(3, 2), *before, *file(b"a", bytes([2]) * 1_700_000))
    sender.close()
    assert sender.error is None
    assert (small_disk / "wiki/a").read_bytes() == bytes([2]) * 1_700_000


@needs_mounts
def test_a_disk_without_inodes_keeps_the_old_snapshot(small_disk, connect):
    """The disk has free space, but not for so many files."""
    subprocess.run(["mount", "-o", "remount,nr_inodes=50", small_disk], check=True)
    sender = connect(small_disk / "wiki")
    sender.offer(3)
    old = [File(b"old%d" % number, 0, FACTS) for number in range(30)]
    sender.send(VolumeVersion(3, 1), TOP, *old)
    sender.send(VolumeVersion(3, 2), *old)  # these need no further inodes
    with pytest.raises(RefusedError, match="No space left on device"):
        sender.send(VolumeVersion(3, 3), *(File(b"%d" % number, 0, FACTS) for number in range(30)))
    sender.close()
    assert look(small_disk / "wiki").mark == VolumeVersion(3, 2)
    assert len(list((small_disk / "wiki").iterdir())) == 30


@needs_mounts
def test_a_snapshot_deletes_nothing_behind_a_bind_mount_in_the_replica(small_disk, connect):
    """This host shows one of its own folders inside the volume's directory."""
    sender = connect(small_disk / "wiki")
    sender.offer(3)
    sender.send(VolumeVersion(3, 1), TOP, Directory(b"up", TOP.meta))
    sender.close()
    (small_disk / "own").mkdir()
    (small_disk / "own/file").touch()
    subprocess.run(["mount", "--bind", small_disk / "own", small_disk / "wiki/up"], check=True)
    try:
        with pytest.raises(RefusedError, match="wiki/up is a mount point in the replica"):
            connect(small_disk / "wiki").offer(3)
    finally:
        subprocess.run(["umount", small_disk / "wiki/up"], check=True)
    assert (small_disk / "own/file").exists()


@needs_mounts
def test_a_snapshot_that_was_confirmed_has_its_space(small_disk):
    metadata = VolumeMetadata(small_disk / "wiki")
    metadata.path.mkdir()
    metadata.directory.mkdir()
    store_snapshot(
        metadata, file(b"a", bytes([1]) * 1_500_000), partial(End, VolumeVersion(3, 2), 6.0)
    )
    other = small_disk / "other"
    with pytest.raises(OSError, match="No space left"):
        other.write_bytes(bytes(4_000_000))
    replay_journal(metadata)
    assert (metadata.directory / "a").stat().st_size == 1_500_000


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_replica_that_somebody_has_changed_is_compared_again(connect, wiki, is_deleted):
    sender = connect()
    sender.offer(3)
    sender.send(VolumeVersion(3, 1), TOP, *file(b"a", b"x"))
    while len(sender.report) < 2:
        time.sleep(0.01)  # the receiver runs in a thread
    let_stamps_age(wiki)
    if is_deleted:
        (wiki / "a").unlink()
    else:
        (wiki / "a").write_text("y")
    with pytest.raises(RefusedError, match=r"somebody has changed the replica: .*wiki"):
        sender.send(VolumeVersion(3, 2))
    sender.close()
    sender = connect()
    sender.offer(3)
    sender.send(VolumeVersion(3, 2), *file(b"a", b"x"))


@needs_root
def test_only_files_of_accepted_users_come(connect, wiki):
    sender = connect()
    sender.offer(3)
    sender.send(VolumeVersion(3, 1), TOP)
    with pytest.raises(RefusedError, match="takes no files of user daemon"):
        sender.send(VolumeVersion(3, 2), *file(b"a", b"x", PathMetadata("daemon", "root", 0o600)))
    sender = connect()
    sender.offer(3)
    with pytest.raises(RefusedError, match="group nobody-has-this"):
        sender.send(
            VolumeVersion(3, 2), *file(b"a", b"x", PathMetadata(ME, "nobody-has-this", 0o600))
        )
    assert look(wiki).mark == VolumeVersion(3, 1)
    assert not any(wiki.iterdir())


def test_no_right_comes_with_a_file(connect, wiki, tmp_path):
    set_attribute_or_skip(tmp_path, "user.probe", b"")
    sender = connect()
    sender.offer(3)
    meta = PathMetadata(ME, MINE, 0o6755, 0, {"security.capability": bytes(20), "user.a": b"b"})
    sender.send(VolumeVersion(3, 1), TOP, *file(b"a", b"x", meta))
    assert stat.S_IMODE((wiki / "a").stat().st_mode) == 0o755
    assert set(os.listxattr(wiki / "a")) - {"security.selinux"} == {"user.a"}


@pytest.mark.parametrize("path", [b"../a", b"/etc/a", b"x/../../a", b"", b"a\0b", b"link/a"])
def test_no_path_leads_out_of_the_directory(connect, wiki, path):
    (wiki.parent / "outside").mkdir()
    sender = connect()
    sender.offer(3)
    sender.send(VolumeVersion(3, 1), TOP, Symlink(b"link", b"../outside", FACTS))
    sender.channel.put(Data(path, 0, b"x"))
    sender.channel.put(End(VolumeVersion(3, 2), 5.0))
    with contextlib.suppress(MusterError):  # it hears that there is an error, but not which one
        list(sender.channel.turn())
    sender.close()
    assert sender.error is not None
    assert not any((wiki.parent / "outside").iterdir())
    assert {each.name for each in wiki.parent.iterdir()} == {"wiki", ".wiki.muster", "outside"}


def test_a_start_makes_a_missing_directory(wiki):
    report = prepare(wiki / "deep/er", Begin(term=3, users=(ME,)))
    assert (report.mark, report.exists) == (VolumeVersion(3, LIVE), True)
    assert (wiki / "deep/er").owner() == ME


def test_a_start_applies_a_complete_snapshot_first(connect, wiki, monkeypatch):
    sender = connect()
    sender.offer(3)
    sender.send(VolumeVersion(3, 1), TOP)
    sender.close()
    metadata = VolumeMetadata(wiki)
    store_snapshot(metadata, file(b"a", b"new"), partial(End, VolumeVersion(3, 2), 6.0))
    (metadata.path / "part").write_bytes(b"incomplete")
    assert look(wiki).mark == VolumeVersion(3, 2)
    assert prepare(wiki, Begin(term=4)).mark == VolumeVersion(4, LIVE)
    assert (wiki / "a").read_bytes() == b"new"
    assert {each.name for each in metadata.path.iterdir()} == {"mark"}


def test_an_incomplete_replica_starts_no_program(connect, wiki):
    sender = connect()
    sender.offer(3)
    for record in file(b"a", bytes(2 * BATCH_BYTES)):
        sender.channel.put(record)
    sender.close()
    assert (wiki / "a").exists()
    report = prepare(wiki, Begin(term=4))
    assert not any(wiki.iterdir())
    assert len(report.aside) == 1


def test_a_start_refuses_later_data(wiki):
    prepare(wiki, Begin(term=4))
    with pytest.raises(LocalError, match="later start"):
        prepare(wiki, Begin(term=3))


def test_a_program_never_starts_without_the_data_that_the_leader_has_chosen(connect, wiki):
    sender = connect()
    sender.offer(3)
    sender.send(VolumeVersion(3, 1), TOP, *file(b"a", b"new"))
    sender.close()
    shutil.rmtree(wiki)
    with pytest.raises(LocalError, match="has lost the data"):
        prepare(wiki, Begin(term=4, base=VolumeVersion(3, 1)))
    assert not wiki.exists()
    assert prepare(wiki, Begin(term=5)).mark == VolumeVersion(5, LIVE)


def test_an_empty_directory_counts_as_missing_until_it_has_a_version(wiki):
    assert not look(wiki).exists
    wiki.mkdir()
    assert not look(wiki).exists
    (wiki / "a").touch()
    assert look(wiki) == Report(wall=(wiki / "a").stat().st_mtime)


def test_links_files_and_mount_points_are_refused(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to(tmp_path)
    for path, why in (("link", "is a link"), ("file", "is a file"), ("/proc", "is a mount point")):
        with pytest.raises(LocalError, match=why):
            look(tmp_path / path)


def test_a_directory_that_cannot_be_renamed_gets_advice_and_stays(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    (tmp_path / "wiki").mkdir()
    (tmp_path / "wiki/page").write_text("kept")
    monkeypatch.setattr(Path, "rename", refuse)
    with pytest.raises(OSError, match=r"move it away with mv.*wiki"):
        VolumeMetadata(tmp_path / "wiki").retire()
    assert (tmp_path / "wiki/page").read_text() == "kept"
