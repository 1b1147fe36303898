"""A queue and its workers, on three real nodes."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import LocalCluster, LocalNode, die_with_parent, wait_for
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = [pytest.mark.integration, pytest.mark.thorough]

JOBS = """
import muster

class Jobs(muster.Queue):
    lease_s = 4.0
"""

WORK = """
import time
import muster

with muster.Client() as cluster:
    for job in cluster.queue("jobs").work():
        print(job.data, job.tries, flush=True)
        time.sleep(3600 if job.data == "hangs" and job.tries == 1 else 0)
        job.done(job.data)
"""


def test_jobs_are_done_when_the_host_of_the_queue_and_a_worker_die(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    (tmp_path / "jobs.py").write_text(JOBS)
    first = with_workers(cluster := make_cluster())
    muster(first, "run", str(tmp_path / "jobs.py"))
    home = muster(first, "where", "jobs").split()[0]
    victim = next(node for node in cluster.nodes if node.name == home)
    others = [node for node in cluster.nodes if node is not victim]

    def work(node: LocalNode) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-c", WORK], env={"MUSTER_SOCKET": str(node.socket)},
            stdout=subprocess.PIPE, text=True, preexec_fn=die_with_parent,
        )  # fmt: skip

    with work(others[0]) as dying, others[1].client(IN_TIME_S) as client:
        queue = client.queue("jobs")
        hangs = queue.put("hangs")
        assert dying.stdout is not None
        assert dying.stdout.readline() == "hangs 1\n"
        others_ids = queue.put_all([*range(40)])
        victim.kill_host()
        dying.kill()
        with work(others[1]) as living:
            assert [queue.result(id_) for id_ in others_ids] == [*range(40)]
            assert queue.result(hangs) == "hangs"
            wait_for(lambda: queue.view(limit=0).counts["done"] == 41, IN_TIME_S, "some are left")
            living.kill()
            assert living.stdout is not None
            begun = living.stdout.read().splitlines()
    assert {"hangs 2", *(f"{number} 1" for number in range(40))} <= {*begun}
    assert len(begun) == len({*begun}), "two attempts have the same number"


COMPUTES = """
import ctypes, os, select, sys
import muster

client = muster.Client()
for job in client.queue("jobs").work(sys.argv[1]):
    if job.id != sys.argv[1]:
        continue
    if sys.argv[1] != "batch":
        print("begun", flush=True)
        sys.stdin.readline()
    if sys.argv[1] == "forks" and os.fork() == 0:
        # The child keeps all descriptors until its input is closed. It must not read the input.
        (closed := select.poll()).register(0, select.POLLHUP)
        closed.poll()
        os._exit(0)
    print("computing", flush=True)
    ctypes.PyDLL(None).sleep(600)  # with the GIL
"""


def test_the_daemon_vouches_for_a_consumer_until_it_is_stopped_or_dead(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    """All three hold the GIL, and their daemon has restarted since they took their jobs. A fourth
    one holds it in the middle of a batch."""
    (tmp_path / "jobs.py").write_text(JOBS)
    [node] = (cluster := make_cluster(1)).nodes
    node.start_host()
    cluster.wait_for_leader()
    muster(node, "run", str(tmp_path / "jobs.py"))
    with contextlib.ExitStack() as stack:
        queue = stack.enter_context(node.client(IN_TIME_S)).queue("jobs")
        consumers = {}
        for kind in ("computes", "stops", "forks"):
            queue.put(id=kind, kind=kind)
            consumers[kind] = consumer = subprocess.Popen(
                [sys.executable, "-c", COMPUTES, kind], env={"MUSTER_SOCKET": str(node.socket)},
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, preexec_fn=die_with_parent,
            )  # fmt: skip
            stack.enter_context(consumer)
            stack.callback(consumer.kill)
            assert consumer.stdout.readline() == b"begun\n"

        def running() -> set[str]:
            return {row.id for row in queue.view("running").jobs}

        def lists() -> int:
            """The lists of jobs that the daemon has open."""
            files = Path(f"/proc/{node.pid}/fd").iterdir()
            return sum("muster-jobs" in os.path.realpath(file) for file in files)

        node.kill()
        node.start()
        wait_for(lambda: lists() == 3 and len(running()) == 3, IN_TIME_S, "no new vouching")
        for consumer in consumers.values():
            os.write(consumer.stdin.fileno(), b"\n")
            assert consumer.stdout.readline() == b"computing\n"
        computing_at = time.monotonic()
        queue.put_all(range(100), kind="batch")  # the 101st job is inside a batch
        queue.put(id="batch", kind="batch")
        queue.put_all(range(50), kind="batch")
        batch = subprocess.Popen(
            [sys.executable, "-c", COMPUTES, "batch"], env={"MUSTER_SOCKET": str(node.socket)},
            stdout=subprocess.PIPE, preexec_fn=die_with_parent,
        )  # fmt: skip
        stack.enter_context(batch)
        stack.callback(batch.kill)
        assert batch.stdout.readline() == b"computing\n"
        consumers["stops"].send_signal(signal.SIGSTOP)
        consumers["forks"].kill()
        wait_for(
            lambda: running() <= {"computes", "batch"}, IN_TIME_S, "some leases have not ended"
        )
        assert queue.view(limit=0).counts["done"] == 100
        assert [row.tries for row in queue.view("waiting").jobs if row.kind == "batch"] == [0] * 50
        while time.monotonic() < computing_at + 5.0:  # longer than any lease from its own thread
            assert running() == {"computes", "batch"}
        assert lists() == 3  # the forked child has not kept its parent's connection open
        consumers["stops"].kill()
        wait_for(lambda: lists() == 2, IN_TIME_S, "the daemon has not closed the files")
