"""The doctor's findings about the state directory. It leaves nothing behind there."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from muster.base.disk_space import LOW_BYTES
from muster.base.files import DiskFiles, storage_error
from muster.base.identity import load_or_create
from muster.base.world import SeededEntropy
from muster.health.doctor import state_directory as checks
from muster.health.doctor.findings import Finding
from muster.store.disk.recovery import open_journal
from muster.store.disk.superblock import SUPERBLOCK_FORMAT, Superblock, write_superblock
from muster.store.journal_lifecycle import make_journal
from muster_protocol.base.wire.raft import Configuration, Voter

NODE = "a" * 32
GENERATION = "c" * 16
is_root = os.geteuid() == 0


def verdicts(path: Path, uid: int = 0, *, runs: bool = False) -> list[str]:
    return [str(finding.verdict) for finding in checks.check_directory(path, uid, runs=runs)]


@pytest.mark.parametrize(
    ("mode", "verdict"), [(0o700, "OK"), (0o750, "WARN"), (0o777, "FAIL"), (0o720, "FAIL")]
)
def test_a_state_directory_is_for_the_daemon_alone(tmp_path: Path, mode: int, verdict: str) -> None:
    tmp_path.chmod(mode)
    (finding,) = checks.check_directory(tmp_path, os.geteuid(), runs=False)
    assert (finding.verdict, bool(finding.fix)) == (verdict, verdict != "OK")


def test_a_directory_that_is_none_fails_and_one_for_later_is_skipped(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"")
    assert [verdicts(path) for path in (file, file / "state")] == [["FAIL"], ["FAIL"]]
    assert verdicts(tmp_path / "gone") == ["SKIP"]


@pytest.mark.root
@pytest.mark.skipif(not is_root, reason="needs root, to give files away")
def test_files_of_another_owner_fail(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    file = tmp_path / "meta"
    file.write_bytes(b"")
    os.chown(file, 12345, 12345)
    (finding,) = checks.check_directory(tmp_path, 0, runs=False)
    assert "meta in it belongs to user 12345" in finding.what
    os.chown(file, 0, 0)
    assert verdicts(tmp_path, uid=1000) == ["FAIL"]
    assert verdicts(tmp_path, uid=1000, runs=True) == ["OK"], "who asks need not own it"


# --- disks ----------------------------------------------------------------------------------------


def disks(path: Path, **limits: float) -> dict[str, Finding]:
    return {finding.check: finding for finding in checks.check_disks(path, "web1", limits)}


def test_syncs_are_measured_and_leave_no_file(tmp_path: Path) -> None:
    (tmp_path / "segment-1").write_bytes(b"x")
    assert "ms median" in disks(tmp_path)["disk-sync"].what
    assert [path.name for path in tmp_path.iterdir()] == ["segment-1"]
    assert disks(tmp_path / "gone")["disk-sync"].verdict == "SKIP"


def test_disks_are_evaluated_as_the_health_monitor_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checks, "disk_signs", lambda _: {"disk:/var": 0.91, "disk:/srv": 0.5})
    monkeypatch.setattr(checks, "_measure_syncs", lambda _: [0.1, 0.3, 0.9])
    found = disks(tmp_path)
    assert [found[check].verdict for check in ("disk-space", "disk-sync")] == ["WARN", "WARN"]
    assert found["disk-space"].what == "the disk /var of web1 is 91 % full"
    assert found["disk-sync"].what == "the disk of web1 needs 300 ms until it has a write"
    assert disks(tmp_path, disk=0.95)["disk-space"].verdict == "OK", "by this host's own limit"


def test_a_disk_without_free_space_for_the_node_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checks, "disk_signs", lambda _: {})
    for free, verdict in ((LOW_BYTES - 1, "FAIL"), (LOW_BYTES, "OK")):
        usage = checks.shutil.disk_usage("/")._replace(free=free)
        with monkeypatch.context() as patched:
            patched.setattr(checks.shutil, "disk_usage", lambda _, usage=usage: usage)
            assert disks(tmp_path)["disk-space"].verdict == verdict


@pytest.mark.parametrize(
    ("code", "verdict"),
    [(errno.EROFS, "FAIL"), (errno.EIO, "FAIL"), (errno.ENOSPC, "SKIP"), (errno.EACCES, "SKIP")],
)
@pytest.mark.parametrize("call", ["open", "fdatasync"])
def test_a_disk_that_takes_no_write_at_all_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, code: int, verdict: str
) -> None:
    """It was called unmeasured, all was well, and the daemon did not start."""

    def refuse(*_: object) -> int:
        raise OSError(code, "no")

    with monkeypatch.context() as patched:
        patched.setattr(os, call, refuse)
        finding = disks(tmp_path)["disk-sync"]
    assert (finding.verdict, os.strerror(code) in finding.what) == (verdict, True)


# --- who uses it ----------------------------------------------------------------------------------


def test_who_holds_a_state_directory_is_seen_without_taking_it(tmp_path: Path) -> None:
    assert checks.holder_of(tmp_path) == 0
    files = DiskFiles(tmp_path)
    assert checks.holder_of(tmp_path) == os.getpid()
    files.close()
    assert checks.holder_of(tmp_path) == 0
    code = (
        "import sys; from pathlib import Path; from muster.base.files import DiskFiles\n"
        f"held = DiskFiles(Path({str(tmp_path)!r})); print('held', flush=True); sys.stdin.read()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as other:
        assert other.stdout is not None
        other.stdout.readline()
        assert checks.holder_of(tmp_path) == other.pid
        other.communicate()


def test_identity_and_cluster_are_read_from_a_directory(tmp_path: Path) -> None:
    assert checks.identity_in(tmp_path) == checks.StoredIdentity()
    files = DiskFiles(tmp_path)
    identity, _ = load_or_create(files, SeededEntropy("doctor"), machine="m")
    assert checks.identity_in(tmp_path) == checks.StoredIdentity(identity.node)
    write_superblock(files, Superblock(2, identity.node, "c" * 32, "0" * 16, bytes(16)))
    assert checks.identity_in(tmp_path) == checks.StoredIdentity(identity.node, "c" * 32)
    files.close()
    (tmp_path / "identity").write_bytes(b"garbage")
    (tmp_path / "superblock").write_bytes(b"garbage")
    assert checks.identity_in(tmp_path) == checks.StoredIdentity()


# --- stored data ----------------------------------------------------------------------------------


@pytest.fixture
def state(tmp_path: Path) -> Path:
    """The files of a voter with some hundred entries. Its daemon has stopped."""
    files = DiskFiles(tmp_path)
    block = Superblock(SUPERBLOCK_FORMAT, NODE, "b" * 32, GENERATION, bytes(16))
    make_journal(files, block, Configuration((Voter(NODE, GENERATION),)))
    journal, _ = open_journal(files, block, None)
    for index in range(journal.last_index + 1, 300):
        journal.add(b"x" * 60, index, 1)
        if index % 10 == 0:
            work = journal.begin_commit()
            assert work is not None
            work()
            journal.end_commit()
    journal.close()
    files.close()
    return tmp_path


def content(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def stored(directory: Path) -> list[tuple[str, str]]:
    return [(str(found.verdict), found.what) for found in checks.check_stored_data(directory)]


@pytest.mark.parametrize("name", ["journal-00000001.seg", "superblock"])
def test_damage_is_seen_and_nothing_is_changed(state: Path, name: str) -> None:
    assert stored(state) == []
    data = bytearray((state / name).read_bytes())
    data[len(data) // 2] ^= 1
    (state / name).write_bytes(data)
    before = content(state)
    ((verdict, what),) = stored(state)
    assert (verdict, str(state / name) in what) == ("FAIL", True)
    assert content(state) == before


def test_a_daemon_that_has_the_directory_is_left_alone(state: Path) -> None:
    (state / "superblock").write_bytes(b"being written")
    files = DiskFiles(state)
    ((verdict, what),) = stored(state)
    assert (verdict, "a daemon uses it" in what) == ("SKIP", True)
    files.close()
    assert stored(state)[0][0] == "FAIL"


def test_a_recovery_that_was_interrupted_is_no_damage(state: Path) -> None:
    (state / f"journal-00000002.seg.life-{'d' * 16}").write_bytes(b"")
    assert "the next start completes it" in stored(state)[0][1]


def test_what_is_too_much_is_skipped(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checks, "STORED_BYTES_MAX", 100)
    ((verdict, what),) = stored(state)
    assert (verdict, "muster store check" in what) == ("SKIP", True)


@pytest.mark.parametrize(("number", "verdict"), [(errno.EIO, "FAIL"), (errno.EACCES, "SKIP")])
def test_a_disk_that_cannot_read_is_a_failure_and_another_users_file_is_none(
    state: Path, monkeypatch: pytest.MonkeyPatch, number: int, verdict: str
) -> None:
    def refuse(self: DiskFiles, name: str) -> bytes:
        raise storage_error("read", self.describe(name), number) from OSError(number, "")

    monkeypatch.setattr(DiskFiles, "read", refuse)
    ((found, what),) = stored(state)
    assert (found, "cannot read" in what) == (verdict, True)
