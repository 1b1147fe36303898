"""Locks and elections from the command line, on real daemons."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import muster
from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from muster_protocol.control.store import ClaimRow
from muster_protocol.store.leases import EXTENDED_EXPIRY_S
from testkit.daemons import IN_TIME_S

pytestmark = pytest.mark.integration

WORK = 'echo "$MUSTER_TOKEN begins" >>"$0"; sleep "$1"; echo "$MUSTER_TOKEN ends" >>"$0"'


Begin = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def begin() -> Iterator[Begin]:
    """Starts commands that end with the test, so that its failure does not reach the next one."""
    with contextlib.ExitStack() as stack:

        def start(node: LocalNode, verb: str, *argv: str) -> subprocess.Popen[bytes]:
            command = [sys.executable, "-m", "muster.control.cli.main", verb]
            process = subprocess.Popen([*command, "--socket", str(node.socket), *argv])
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


def test_different_places_get_a_warning(shared_cluster: LocalCluster) -> None:
    node = shared_cluster.nodes[0]

    def run(verb: str, *argv: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "muster.control.cli.main", verb, "--socket", node.socket]
        return subprocess.run([*command, *argv], capture_output=True, text=True, check=True)

    with node.client() as client, client.lock("mixed"):
        warning = run("lock", "mixed", "--places", "3", "--", "true").stderr
        with client.lock("mixed", places=2):
            assert "places=1 and with places=2, so up to 2 may hold" in run("locks", "mixed").stdout
    assert "places=3 and with places=1, so up to 3 may hold" in warning


def test_one_candidate_leads_at_a_time_and_others_see_it(
    shared_cluster: LocalCluster, tmp_path: Path, begin: Begin
) -> None:
    diary = tmp_path / "diary"
    begun = []
    for number, node in enumerate(shared_cluster.nodes):
        work = ("--", "sh", "-c", WORK, str(diary), "1000" if not number else "0.1")
        begun.append(begin(node, "elect", "led", "--value", f"at {node.name}", *work))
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
    """The other clients keep theirs, and their places, while their daemon restarts."""
    diary = tmp_path / "diary"
    (first, second, _) = shared_cluster.nodes
    begun = begin(first, "lock", "it", "--", "sh", "-c", WORK, str(diary), "1000")
    (old,) = claims(first, "it", 1)
    wait_for(diary.exists, IN_TIME_S, "the first command does not run")
    waiting = begin(second, "lock", "it", "--", "sh", "-c", WORK, str(diary), "0")
    claims(first, "it", 2)
    keeping = begin(second, "lock", "other", "--", "sleep", "1000")
    kept = claims(first, "other", 1)[0].token
    begun.kill()
    begun.wait()
    second.stop()
    second.start()
    assert waiting.wait(IN_TIME_S) == 0
    assert claims(first, "other", 1)[0].token == kept
    keeping.terminate()
    assert keeping.wait(IN_TIME_S) == 128 + signal.SIGTERM
    lines = [line.split() for line in diary.read_text().splitlines()]
    assert [what for _, what in lines] == ["begins", "begins", "ends"]
    assert int(lines[1][0]) > int(lines[0][0]) == old.token


RESTART_S = 20.0

ASYNC_HOLDER = """
import asyncio, muster, sys

async def hold():
    async with muster.connect(sys.argv[1]) as cluster, cluster.lock("async"):
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(hold())
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("size", [1, 3])
def test_a_slow_restart_of_the_leader_keeps_the_locks_of_living_holders_only(
    make_cluster: Callable[..., LocalCluster], begin: Begin, size: int
) -> None:
    cluster = make_cluster(size)
    cluster.start()
    node = cluster.wait_for_leader()
    node.start_api()
    node.wait_for_api()
    names = "lives", "dies before", "dies during", "freezes", "dies after"
    holders = {name: begin(node, "lock", name, "--", "sleep", "1000") for name in names}
    argv = sys.executable, "-c", ASYNC_HOLDER, node.socket
    with (
        subprocess.Popen(argv, stdin=subprocess.PIPE) as program,
        node.client() as client,
        client.lease() as lease,
        contextlib.ExitStack() as stack,
    ):
        lease.put("attached", b"1")
        remote = muster.Client(node.api_url, token=client.admin.create_token("far", "use").token)
        far = stack.enter_context(stack.enter_context(remote).lock("remote"))
        tokens = {name: claims(node, name, 1)[0].token for name in (*names, "async")}
        tokens["remote"] = far.token
        begin(node, "elect", "lives", "--", "true")
        claims(node, "lives", 2)
        holders["dies before"].kill()
        with contextlib.ExitStack() as block, ThreadPoolExecutor() as threads:
            block.enter_context(lease.lock("released during"))
            assert node.stop() == 0
            stopped_at = time.monotonic()
            holders["dies during"].kill()
            holders["freezes"].send_signal(signal.SIGSTOP)
            released = threads.submit(block.close)
            time.sleep(RESTART_S)
            node.start()
            released.result()

        def held() -> dict[str, int]:
            return {lock.name: lock.claims[0].token for lock in client.locks()}

        def lose(*dead: str) -> None:
            for name in dead:
                del tokens[name]
            wait_for(lambda: held() == tokens, IN_TIME_S, f"not just the locks of {dead} are free")

        lose("dies before", "dies during", "freezes")
        assert time.monotonic() - stopped_at < EXTENDED_EXPIRY_S, "the extensions ran out"
        holders["dies after"].kill()
        lose("dies after")
        assert len(claims(node, "lives", 2)) == 2
        assert holders["lives"].poll() is None
        assert client.kv.get("attached") is not None
    assert program.returncode == 0
