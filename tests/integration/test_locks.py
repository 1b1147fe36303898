"""Locks and elections from the command line, on real daemons."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from muster_protocol.control.store import ClaimRow
from testkit.daemons import IN_TIME_S

pytestmark = pytest.mark.integration

WORK = 'echo "$MUSTER_TOKEN begins" >>"$0"; sleep "$1"; echo "$MUSTER_TOKEN ends" >>"$0"'


Begin = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def begin() -> Iterator[Begin]:
    """Starts commands that end with the test, so that its failure does not reach the next one."""
    with contextlib.ExitStack() as stack:

        def start(socket: Path, verb: str, *argv: str) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", "muster.control.cli.main", verb]
            process = subprocess.Popen([*command, "--socket", str(socket), *argv])
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start


def claims(node: LocalNode, name: str, count: int) -> list[ClaimRow]:
    """Those who have a lock or wait for it, once they are so many."""

    def found() -> list[ClaimRow]:
        with node.client() as client:
            rows = [row for lock in client.locks(name) for row in lock.claims]
        return rows if len(rows) == count else []

    return wait_for(found, IN_TIME_S, f"there are never {count} claims")


def test_one_candidate_leads_at_a_time_and_others_see_it(
    shared_cluster: LocalCluster, tmp_path: Path, begin: Begin
) -> None:
    diary = tmp_path / "diary"
    begun = []
    for number, node in enumerate(shared_cluster.nodes):
        work = ("--", "sh", "-c", WORK, str(diary), "1000" if not number else "0.1")
        begun.append(begin(node.socket, "elect", "led", "--value", f"at {node.name}", *work))
        rows = claims(node, "led", number + 1)
    assert [row.value for row in rows] == ["at n1", "at n2", "at n3"]
    assert [row.token > 0 for row in rows] == [True, False, False]
    wait_for(
        lambda: diary.exists() and diary.read_text(), IN_TIME_S, "the first command does not run"
    )
    begun[0].terminate()
    assert [process.wait(IN_TIME_S) for process in begun] == [143, 0, 0]
    lines = [line.split() for line in diary.read_text().splitlines()]
    tokens = [int(token) for token, _ in lines]
    assert tokens == sorted(tokens)
    assert [what for _, what in lines] == ["begins", "begins", "ends", "begins", "ends"]


def test_a_lock_outlives_a_killed_holder_only_until_its_command_is_gone(
    shared_cluster: LocalCluster, tmp_path: Path, begin: Begin
) -> None:
    """The other clients keep theirs, and their places, while their daemon is replaced. The new
    one runs already, because a start on a busy machine can take longer than a lease."""
    diary = tmp_path / "diary"
    first, second, third = shared_cluster.nodes
    socket, replacement = (second.socket.with_name(name) for name in ("link", "new"))
    socket.symlink_to(second.socket)
    replacement.symlink_to(third.socket)
    begun = begin(first.socket, "lock", "it", "--", "sh", "-c", WORK, str(diary), "1000")
    (old,) = claims(first, "it", 1)
    wait_for(diary.exists, IN_TIME_S, "the first command does not run")
    waiting = begin(socket, "lock", "it", "--", "sh", "-c", WORK, str(diary), "0")
    claims(first, "it", 2)
    keeping = begin(socket, "lock", "other", "--", "sleep", "1000")
    kept = claims(first, "other", 1)[0].token
    begun.kill()
    begun.wait()
    replacement.replace(socket)
    second.stop()
    second.start()
    assert waiting.wait(IN_TIME_S) == 0
    assert claims(first, "other", 1)[0].token == kept
    keeping.terminate()
    assert keeping.wait(IN_TIME_S) == 128 + signal.SIGTERM
    lines = [line.split() for line in diary.read_text().splitlines()]
    assert [what for _, what in lines] == ["begins", "begins", "ends"]
    assert int(lines[1][0]) > int(lines[0][0]) == old.token
