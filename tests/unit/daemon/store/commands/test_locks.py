"""`muster lock`, `elect` and `locks`, against a daemon that answers what the test says."""

from __future__ import annotations

import subprocess
import sys

import pytest

from muster.control.cli.context import Exit
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.connection import Code
from muster_protocol.control.store import (
    ClaimRow,
    KvTransactedResult,
    LockResult,
    LockRow,
    LocksResult,
)
from testkit.commandline import muster
from testkit.fake_daemon import HANG_UP, FakeDaemon, refusal

DONE = DoneResult(message="done")


@pytest.fixture
def locks(daemon: FakeDaemon) -> FakeDaemon:
    """A daemon that gives every lock at once."""
    for method in ("leases.open", "leases.renew", "leases.end"):
        daemon.answers(method, DONE)
    daemon.answers("locks.take", LockResult(name="it", token=17))
    return daemon


def run(daemon: FakeDaemon, *words: str) -> subprocess.CompletedProcess[str]:
    """Run a command of `muster` in a process of its own, which it may end."""
    command = [
        sys.executable,
        "-m",
        "muster.control.cli.main",
        words[0],
        "--socket",
        str(daemon.path),
    ]
    return subprocess.run(
        [*command, *words[1:]], capture_output=True, text=True, timeout=30, check=False
    )


def test_a_command_runs_with_its_token(locks: FakeDaemon) -> None:
    script = 'echo "$MUSTER_LOCK $MUSTER_FENCING_TOKEN $MUSTER_LEASE $1"; exit 4'
    ended = run(locks, "lock", "it", "--places", "3", "--", "sh", "-c", script, "sh", "--wait")
    (taken,) = locks.params("locks.take")
    (given,) = locks.params("leases.end")
    assert (ended.stdout, ended.returncode) == (f"it 17 {taken.lease} --wait\n", 4)
    assert (taken.name, taken.places, given.lease) == ("it", 3, taken.lease)


def test_a_command_inherits_an_access_token_with_a_line_break(
    locks: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without it, the command would have the rights of its user."""
    monkeypatch.setenv("MUSTER_TOKEN", "muster_1\n")
    ended = run(locks, "lock", "it", "--", "sh", "-c", "echo $MUSTER_ACCESS_TOKEN")
    assert ended.stdout == "muster_1\n"


@pytest.mark.slow
def test_a_lock_below_itself_is_refused(locks: FakeDaemon) -> None:
    again = f'"{sys.executable}" -m muster.control.cli.main lock a/b -- true'
    ended = run(locks, "lock", "a/b", "--", "sh", "-c", again)
    assert (ended.returncode, "would wait for itself" in ended.stderr) == (Exit.USAGE, True)


@pytest.mark.slow
def test_a_lock_below_itself_is_refused_with_another_lock_between(locks: FakeDaemon) -> None:
    lock = f'"{sys.executable}" -m muster.control.cli.main lock --socket "{locks.path}"'
    ended = run(locks, "lock", "a", "--", "sh", "-c", f"{lock} b -- {lock} a -- true")
    assert (ended.returncode, "would wait for itself" in ended.stderr) == (Exit.USAGE, True)


def test_a_command_inherits_the_descriptors_of_its_shell(locks: FakeDaemon) -> None:
    lock = f'"{sys.executable}" -m muster.control.cli.main lock --socket "{locks.path}" it'
    script = f"{lock} -- sh -c 'echo third >&3' 3>&1"
    ended = subprocess.run(["sh", "-c", script], capture_output=True, timeout=30, check=False)
    assert (ended.stdout, ended.returncode) == (b"third\n", 0)


def test_a_candidate_that_loses_its_place_or_its_daemon_waits_on(locks: FakeDaemon) -> None:
    lost = refusal(Code.NOT_FOUND, "this lease has ended")
    locks.answers("locks.take", HANG_UP, lost, LockResult(name="it", token=18))
    ended = run(locks, "elect", "it", "--value", "me", "--", "sh", "-c", "echo $MUSTER_TOKEN")
    assert (ended.stdout, ended.returncode) == ("18\n", 0)
    first, second, third = locks.params("locks.take")
    assert first.lease == second.lease != third.lease
    assert third.value == "me"


def test_a_lock_that_others_have_is_refused_with_a_code_of_its_own(locks: FakeDaemon) -> None:
    locks.answers("locks.take", refusal(Code.TIMED_OUT, "others have the lock"))
    ended = run(locks, "lock", "it", "--wait", "0", "--", "true")
    assert (ended.stderr, ended.returncode) == ("muster: others have the lock\n", 7)
    assert [taken.within_s for taken in locks.params("locks.take")] == [0.0]


def test_locks_are_listed_with_those_who_wait(daemon: FakeDaemon) -> None:
    claims = [
        ClaimRow(node="web1", who="muster, process 5", value="10.0.0.1:80", token=17, age_s=90.0),
        ClaimRow(node="web2", who="muster, process 6", value="", token=0, age_s=3.0),
    ]
    daemon.answers("locks.list", LocksResult(locks=[LockRow(name="db", claims=claims)]))
    shown = muster("locks", "db", environ={"MUSTER_SOCKET": str(daemon.path)})
    lines = [line.split() for line in shown.out.splitlines()]
    assert lines[1][:4] == ["db", "has", "it", "web1"]
    assert lines[2][:3] == ["db", "waits", "web2"]
    assert daemon.params("locks.list")[0].name == "db"


def test_a_change_under_a_lock_names_its_lease(daemon: FakeDaemon) -> None:
    environ = {"MUSTER_SOCKET": str(daemon.path)}
    put = ("kv", "put", "it", "done", "--held")
    assert muster(*put, environ=environ).code == Exit.USAGE
    answers = [KvTransactedResult(revision=5, succeeded=held) for held in (True, False)]
    daemon.answers("kv.transact", *answers)
    environ["MUSTER_LEASE"] = 32 * "1"
    assert muster(*put, environ=environ).out == "committed: it at revision 5\n"
    lost = muster(*put, environ=environ)
    assert (lost.code, lost.stderr) == (8, "muster: key 'it' was not changed: the lock is lost\n")
    (condition,) = daemon.params("kv.transact")[0].conditions
    assert condition.key.endswith(32 * "1")
