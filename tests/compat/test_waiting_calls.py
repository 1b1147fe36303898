"""Callers of every kind share a busy model on real nodes, also those of release 0.4.0."""

from __future__ import annotations

import asyncio
import collections
import itertools
import json
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import muster as library
from integration.conftest import fresh_network
from muster.node.commands.local_cluster import LocalCluster, wait_for
from testkit.daemons import IN_TIME_S, muster, with_workers
from testkit.releases import environment

pytestmark = pytest.mark.integration

KINDS = ("thread", "task", "http", "agent", "released")
CALLERS = 3
ROUNDS = 6

MODEL = """
import asyncio, os, time, muster

class Model(muster.Agent):
    @muster.action(read_only=True, threads=1)
    def work(self, who: str) -> bool:
        if os.path.exists(os.environ["LEDGER"] + ".end"):
            return False
        with open(os.environ["LEDGER"], "a") as ledger:
            print(who, file=ledger)
        time.sleep(0.11)  # so that each call waits for longer than the agent holds it
        return True

    @muster.action(read_only=True, timeout_s=600)
    async def relay(self, who: str) -> None:
        while await self.cluster.agent("model").call("work", who=who):
            pass
"""

RELEASED = """
import muster, sys
with muster.Client(sys.argv[1]) as client:
    while client.agent("model").call("work", who=sys.argv[2]):
        pass
"""


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl: apt-get install curl")
def test_no_caller_of_a_busy_model_starves(tmp_path, before_blobs):
    ledger = tmp_path / "ledger"
    ledger.touch()
    (tmp_path / "model.py").write_text(MODEL)

    def thread(who):
        while client.agent("model").call("work", who=who):
            pass

    async def task(who):
        async with library.connect(str(node.socket)) as cluster:
            while await cluster.agent("model").call("work", who=who):
                pass

    def http(who):
        command = ["curl", "-sSf", "--noproxy", "*", "--cacert", node.ca_file]
        command += ["-H", f"Authorization: Bearer {token}"]
        command += [f"{node.api_url}/v1/agents/model/work", "-d", json.dumps({"who": who})]
        while b"true" in subprocess.check_output(command):
            pass

    def released(who):
        command = [sys.executable, "-c", RELEASED, str(node.socket), who]
        subprocess.run(command, env={**os.environ, **environment(before_blobs)}, check=True)

    def agent(who):
        client.agent("model", timeout_s=600).call("relay", who=who)

    def since_all_have_come():
        served = ledger.read_text().split()
        firsts = [served.index(who) for who in set(served)]
        return served[max(firsts) :] if len(firsts) == len(callers) else []

    loops = thread, lambda who: asyncio.run(task(who)), http, agent, released
    callers = {
        f"{kind}-{number}": loop
        for (kind, loop), number in itertools.product(
            zip(KINDS, loops, strict=True), range(CALLERS)
        )
    }
    with LocalCluster(tmp_path / "nodes", 1, network=fresh_network(), has_api=True) as cluster:
        node = with_workers(cluster)
        node.wait_for_api()
        muster(node, "run", str(tmp_path / "model.py"), "--env", f"LEDGER={ledger}")
        with node.client(IN_TIME_S) as client, ThreadPoolExecutor(len(callers)) as pool:
            token = client.admin.create_token("web", "use").token
            running = [pool.submit(loop, who) for who, loop in callers.items()]
            try:
                enough = ROUNDS * len(callers)
                wait_for(lambda: len(since_all_have_come()) >= enough, 3 * IN_TIME_S, "too few")
            finally:
                ledger.with_suffix(".end").touch()
            for each in running:
                each.result()
    counts = collections.Counter(since_all_have_come())
    by_kind = collections.Counter(who.partition("-")[0] for who in counts.elements())
    assert all(by_kind[kind] >= CALLERS * ROUNDS / 2 for kind in KINDS), counts
    assert all(counts[who] >= ROUNDS / 2 for who in callers if "released" not in who), counts
