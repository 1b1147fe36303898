"""`muster kv watch`, against a daemon that answers what the test says."""

from __future__ import annotations

import subprocess
import sys

from muster_protocol.control.methods import VersionResult
from muster_protocol.control.store import KeyChange, KeyRow, KvWatchItem
from testkit.fake_daemon import FakeDaemon, Stream

SET = KeyChange(
    key="a/1", revision=7, entry=KeyRow(key="a/1", value=b"red", revision=7, created=7, version=1)
)
DELETED = KeyChange(key="a/1", revision=8)


def watched(
    daemon: FakeDaemon, *words: str, first: KeyChange = SET
) -> subprocess.CompletedProcess[str]:
    """Watch until the daemon says that it has forgotten later changes."""
    items = [
        KvWatchItem(revision=6),
        KvWatchItem(revision=8, changes=[first, DELETED]),
        KvWatchItem(revision=20, forgotten=True),
    ]
    daemon.answers("kv.watch", Stream(items))
    version = VersionResult(build="1", control_protocol="1", wire_protocol="1")
    daemon.answers("version", version)
    command = [sys.executable, "-m", "muster.control.cli.main", "kv", "--socket", str(daemon.path)]
    return subprocess.run(
        [*command, "watch", "a/", *words], capture_output=True, text=True, timeout=30, check=False
    )


def test_each_change_is_a_line_until_changes_are_forgotten(daemon: FakeDaemon) -> None:
    ended = watched(daemon, "--after", "6")
    assert ended.stdout.splitlines() == ["7  a/1 = red", "8  a/1 is deleted"]
    assert ended.returncode == 1
    assert "read the keys again" in ended.stderr
    assert [params.after for params in daemon.params("kv.watch")] == [6]


def test_a_command_runs_for_each_change_and_may_fail(daemon: FakeDaemon) -> None:
    script = 'echo "$MUSTER_CHANGE $MUSTER_KEY $MUSTER_REVISION $(cat)"; exit 3'
    ended = watched(daemon, "--", "sh", "-c", script)
    assert ended.stdout.splitlines() == ["put a/1 7 red", "delete a/1 8 "]
    assert ended.stderr.count("a/1: sh failed with 3") == 2


def test_a_key_that_no_variable_can_hold_does_not_end_the_watch(daemon: FakeDaemon) -> None:
    first = KeyChange(key="a/1\0b", revision=7)
    ended = watched(daemon, "--", "sh", "-c", "echo $MUSTER_REVISION", first=first)
    assert (ended.stdout, "is skipped" in ended.stderr) == ("8\n", True)
