"""The timeouts of `muster.testing` stand still at a breakpoint."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

TEST = """
import asyncio, threading
import muster
from muster.testing import Cluster

class Thinker(muster.Agent):
    @muster.action(timeout_s=1.5)
    async def think(self, seconds: float) -> str:
        if not seconds:
            breakpoint()
        await asyncio.sleep(seconds)
        return "thought"

class Jobs(muster.Queue):
    tries = 1
    time_limit_s = 1.5

def handle(job):
    breakpoint()
    return "handled"

with Cluster(Thinker) as cluster:
    print(cluster.agent("thinker", timeout_s=1.5).call("think", seconds=0))

with Cluster(Jobs) as cluster:
    queue = cluster.queue("jobs")
    id_ = queue.put()
    job = next(queue.work())
    consumer = threading.Thread(target=lambda: job.done(handle(job)))
    consumer.start()
    print(queue.result(id_))
    consumer.join()

with Cluster(Thinker) as cluster:
    try:
        cluster.agent("thinker").call("think", seconds=3600)
    except muster.MusterError:
        print("timed out")
"""


def test_timeouts_wait_for_pdb_in_an_action_and_in_a_consumer_and_then_go_on():
    pause = "!import time; time.sleep(2.5)\ncontinue\n"
    command = [sys.executable, "-c", TEST]
    done = subprocess.run(
        command, input=2 * pause, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    assert all(word in done.stdout for word in ("thought\n", "handled\n", "timed out\n"))
