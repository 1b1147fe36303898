"""A volume beyond the limits is copied while its program runs, and that copy is no replica."""

from __future__ import annotations

import fcntl
import mmap
import os
from pathlib import Path
from random import Random

import pytest

from muster.volumes import channel, engines, receive, send, snapshot
from muster.volumes.manifest import Manifest
from muster.volumes.messages import Begin, Report, TakeSnapshot
from muster.volumes.metadata import VolumeMetadata
from muster_protocol.errors import LocalError
from muster_protocol.programs.exchange import FinalStep
from muster_protocol.programs.records import LIVE
from testkit.file_systems import let_stamps_age
from testkit.volumes import Connection, Program, differences, never_frozen, prepare, tree

pytestmark = pytest.mark.slow


@pytest.fixture
def here(tmp_path):
    prepare([tmp_path / "1/db"])
    (tmp_path / "1/db/table").write_text("old")
    with never_frozen():
        yield tmp_path / "1/db"


@pytest.fixture
def there(tmp_path) -> Path:
    return tmp_path / "2/db"


def precopy(connection: Connection, monkeypatch, limit: str = "FILES_MAX") -> Report:
    monkeypatch.setattr(snapshot, limit, 0)  # a small volume exceeds this limit
    return connection._take(TakeSnapshot(900, os.getpid(), precopy=True))


def as_released(monkeypatch) -> None:
    """The receiver does not announce `Precopy`, and fails if it gets one."""
    end = channel.End
    monkeypatch.setattr(receive, "End", lambda *words, takes_precopy, **more: end(*words, **more))
    monkeypatch.delattr(receive.Receiver, "_begin_precopy")


def without_space(monkeypatch) -> None:
    monkeypatch.setattr("muster.volumes.precopy.RESERVE_BYTES", 2**62)


def spare(directory: Path) -> Path:
    return VolumeMetadata(directory).path / "spare"


@pytest.mark.parametrize("limit", ["FILES_MAX", "PAUSE_MAX_S"])
def test_a_precopy_is_no_replica(here, there, monkeypatch, limit):
    with Connection([here], [there]) as connection:
        report = precopy(connection, monkeypatch, limit)
    assert report.is_precopied
    assert "--data-engine btrfs --data-size SIZE" in report.why_not
    assert (there / "table").read_text() == "old"
    assert not engines.look(there, Begin()).exists


def test_a_failover_after_a_precopy_finds_the_older_replica(here, there, monkeypatch):
    with Connection([here], [there]) as connection:
        mark = connection.snapshot().mark
        before = tree(here)
        (here / "table").rename(here / "renamed")
        report = precopy(connection, monkeypatch)
    assert (report.is_precopied, report.mark) == (True, mark)
    prepare([there], term=2, base=mark)
    assert not differences(before, tree(there))


@pytest.mark.parametrize("is_older", [False, True])
def test_a_refusal_arrives_before_the_program_stops(here, there, monkeypatch, is_older):
    if is_older:
        as_released(monkeypatch)

    def refuse(*_):
        raise LocalError("the disk is full")

    monkeypatch.setattr(receive, "write", refuse)  # a real full disk needs root
    monkeypatch.setattr(send, "REFUSAL_TIMEOUT_S", 30.0)  # for a slow machine
    with Connection([here], [there]) as connection:
        report = precopy(connection, monkeypatch)
    assert report.why_not == "the disk is full"
    assert (report.is_over_limit, report.is_precopied) == (False, False)


def test_the_final_snapshot_sends_only_the_rest_and_reports_its_steps(here, there, monkeypatch):
    paths = []
    steps = []

    encode = channel.encode

    def spy(message):
        if isinstance(message, channel.Data):
            paths.append(message.path)
        return encode(message)

    # The two spies see the heartbeats and the blocks, which `Connection` does not keep.
    monkeypatch.setattr(send.Sender, "_heartbeat", lambda it: steps.append(it._latest.final_step))
    with Connection([here], [there]) as connection:
        precopy(connection, monkeypatch)
        (here / "rest").write_text("new")
        monkeypatch.setattr(channel, "encode", spy)
        report = connection.finish()
    assert paths == [b"rest"]
    assert list(dict.fromkeys(steps)) == [None, FinalStep.SEND, FinalStep.VERIFY]
    assert (report.final_step, report.missing_bytes) == (None, 0)


def test_a_precopy_is_applied_beside_an_older_replica_before_the_stop(here, there, monkeypatch):
    with Connection([here], [there]) as connection:
        connection.snapshot()
        (here / "table").write_text("new")
        precopy(connection, monkeypatch)
        assert (there / "table").read_text() == "old"
        assert not differences(tree(here), tree(spare(there) / "new"))
        inode = (spare(there) / "new/table").stat().st_ino
        assert connection.finish().mark.number == LIVE
    assert (there / "table").stat().st_ino == inode
    assert not spare(there).exists()


def test_a_precopy_replaces_the_replica_when_a_snapshot_succeeds_again(here, there, monkeypatch):
    with Connection([here], [there]) as connection:
        connection.snapshot()
        (here / "table").write_text("new")
        precopy(connection, monkeypatch)
        monkeypatch.setattr(snapshot, "FILES_MAX", 100)
        mark = connection._take(TakeSnapshot(901, os.getpid())).mark
        assert not differences(tree(here), tree(there))
        assert (engines.look(there, Begin()).mark, spare(there).exists()) == (mark, False)
        (there / "table").write_text("an edit")
        assert "changed" in connection._take(TakeSnapshot(902, os.getpid())).why_not


@pytest.mark.parametrize("renames", [0, 1])
def test_a_failure_during_the_swap_leaves_no_false_replica(here, there, monkeypatch, renames):
    rename = Path.rename
    allowed = iter(range(renames))

    def failing(path, target):
        if next(allowed, None) is None:
            raise OSError(5, "Input/output error")
        return rename(path, target)

    with Connection([here], [there]) as connection:
        connection.snapshot()
        (here / "table").write_text("new")
        precopy(connection, monkeypatch)
        monkeypatch.setattr(Path, "rename", failing)
        assert connection.finish().why_not
    assert not engines.look(there, Begin()).exists
    with Connection([here], [there]) as connection:
        assert connection.finish().mark.number == LIVE
    assert not differences(tree(here), tree(there))


def test_a_reader_that_waited_during_a_swap_locks_the_new_directory(here, monkeypatch):
    metadata = VolumeMetadata(here)
    flock = fcntl.flock
    locked = []

    def swap_first(descriptor, operation):
        if not locked:
            here.rename(here.with_name("old"))
            here.mkdir()
        locked.append(os.fstat(descriptor).st_ino)
        flock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", swap_first)
    with metadata.files_locked():
        assert locked[-1] == here.stat().st_ino


@pytest.mark.parametrize("kind", ["look", "tend"])
def test_what_a_killed_receiver_has_left_is_deleted_but_not_by_a_start(here, kind):
    mark = engines.look(here, Begin()).mark
    (spare(here) / "new/folder").mkdir(parents=True)
    prepare([here], term=2, base=mark)
    assert spare(here).exists()
    if kind == "look":
        engines.look(here, Begin())
    else:
        engines.tend(here, Begin(), lambda _: None)
    assert not spare(here).exists()


def files_read(monkeypatch) -> list[str]:
    """The names of the files that the manifests of both hosts read from now on."""
    names = []
    contents = Manifest._contents

    def spy(manifest, path, status):
        names.append(Path(os.fsdecode(path)).name)
        return contents(manifest, path, status)

    monkeypatch.setattr(Manifest, "_contents", spy)
    return names


@pytest.fixture
def aged(monkeypatch):
    """No file is so new that its stamp is not trusted."""
    trusted_stamps = snapshot.trusted_stamps

    def later(volume, folders, source):
        let_stamps_age(folders[0] / "clock")
        return trusted_stamps(volume, folders, source)

    for module in (send, receive):
        monkeypatch.setattr(module, "trusted_stamps", later)


@pytest.mark.usefixtures("aged")
@pytest.mark.parametrize("has_replica", [False, True])
def test_the_final_check_reads_only_what_has_changed(here, there, monkeypatch, has_replica):
    (here / "log").write_text("old")
    with Connection([here], [there]) as connection:
        if has_replica:
            connection.snapshot()
        precopy(connection, monkeypatch)
        (here / "log").write_text("new")
        read = files_read(monkeypatch)
        report = connection.finish()
    assert (report.mark.number, report.repairs, read) == (LIVE, 0, ["log", "log"])
    seal = VolumeMetadata(there).seal()
    assert seal.holds([here])
    assert seal.holds([there])


@pytest.mark.usefixtures("aged")
def test_the_final_check_reads_a_file_that_was_mapped(here, there, monkeypatch):
    with Connection([here], [there]) as connection, (here / "table").open("r+b") as file:
        with mmap.mmap(file.fileno(), 0) as mapping:
            mapping[0] = ord("a")
            precopy(connection, monkeypatch)
            mapping[0] = ord("b")
        read = files_read(monkeypatch)
        assert connection.finish().mark.number == LIVE
    assert read.count("table") == 2
    assert (there / "table").read_text() == "bld"


@pytest.mark.usefixtures("aged")
def test_the_final_check_finds_a_precopy_that_was_edited(here, there, monkeypatch):
    with Connection([here], [there]) as connection:
        precopy(connection, monkeypatch)
        (there / "table").write_text("bad")
        report = connection.finish()
    assert (report.mark.number, report.repairs) == (LIVE, 1)
    assert (there / "table").read_text() == "old"


@pytest.mark.parametrize("receiver", [None, as_released, without_space])
@pytest.mark.parametrize("seed", range(12))
def test_random_changes_around_a_precopy_arrive_without_a_repair(
    here, there, monkeypatch, seed, receiver
):
    """The move is cancelled and repeated, and a snapshot may have met the limit of its pause."""
    if receiver:
        receiver(monkeypatch)
    random = Random(seed)
    limit = random.choice(("FILES_MAX", "PAUSE_MAX_S"))
    names = ["db", "uploads"][: random.choice((1, 2))]
    heres, theres = ([each.with_name(name) for name in names] for each in (here, there))
    prepare(heres, base=engines.look(here, Begin()).mark)
    program = Program(random, maps=False)
    program.tops = heres
    program.change(30)
    with Connection(heres, theres) as connection:
        older = tree(*heres) if seed % 3 and connection.snapshot() else None
        for _ in range(random.randint(1, 2)):
            program.change(20)
            (here / "changed").write_bytes(random.randbytes(8))
            assert precopy(connection, monkeypatch, limit).is_precopied
            (here / "changed").write_bytes(random.randbytes(8))
            assert connection.snapshot().is_over_limit
        assert older is None or not differences(older, tree(*theres))
        program.change(20)
        report = connection.finish()
    assert (report.why_not, report.repairs) == ("", 0)
    assert not differences(tree(*heres), tree(*theres))


def test_a_start_reports_too_many_files_before_any_snapshot(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot, "FILES_MAX", 3)
    (tmp_path / "db").mkdir()
    for name in "ab":
        (tmp_path / "db" / name).touch()
    first = prepare([tmp_path / "db"], term=1)
    assert not first.is_over_limit
    (tmp_path / "db/c").touch()
    assert prepare([tmp_path / "db"], term=2, base=first.mark).is_over_limit
