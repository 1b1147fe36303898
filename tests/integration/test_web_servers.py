"""Each object that holds something, under each kind of server. The application is `web_app`."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import psutil
import pytest

from integration.conftest import fresh_network
from muster.node.commands.local_cluster import die_with_parent, wait_for
from testkit.daemons import IN_TIME_S
from testkit.holding import node_with_agents

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("web_servers")]

# A worker that ignores SIGTERM is not killed in time.
GUNICORN = "-m gunicorn web_app --bind fd://{} --workers 2 --graceful-timeout 900"
SERVERS = {
    "sync": GUNICORN,
    "sync-preload": f"{GUNICORN} --preload",
    "threads": f"{GUNICORN} --threads 4",
    "threads-preload": f"{GUNICORN} --threads 4 --preload",
    "gevent": f"{GUNICORN} --worker-class gevent",
    "gevent-preload": f"{GUNICORN} --worker-class gevent --preload",
    "gevent-preload-patched": f"{GUNICORN} --worker-class gevent --preload --env PATCH_FIRST=1",
    "multiprocessing": "web_app.py {}",
}
USES = ["lock", "lease", "election", "watch", "stream", "consumer", "pool", "variable"]
REQUESTS = range(1, 7)


@pytest.fixture(autouse=True)
def pickle_hits():
    """Replaces the watch of `conftest`: a pool and its clients do load pickles."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with node_with_agents(tmp_path_factory.mktemp("web"), fresh_network()) as node:
        yield node


def has_ended(pid):
    """A master that gevent has patched collects its workers only when it ends."""
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def end_one_worker(master, ask_pid):
    """A worker of gunicorn misses signals while it boots, so both have to answer first."""
    pids = set()
    wait_for(lambda: pids.add(ask_pid()) or len(pids) == 2, IN_TIME_S, "a worker has not booted")
    master.send_signal(signal.SIGTTOU)
    wait_for(lambda: any(map(has_ended, pids)), IN_TIME_S, "no worker has ended")


@pytest.mark.parametrize("server", SERVERS)
def test_each_object_works_and_ends_with_its_own_process(node, server, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as listener, node.client(IN_TIME_S) as cluster:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        process = subprocess.Popen(
            [sys.executable, *SERVERS[server].format(listener.fileno()).split()],
            cwd=Path(__file__).parent, pass_fds=[listener.fileno()], preexec_fn=die_with_parent,
            env=os.environ | {"MUSTER_SOCKET": str(node.socket), "HOME": str(tmp_path)},
        )  # fmt: skip

        def get(use, number):
            address = f"{url}/{use}/{process.pid}-{use}/{number}"
            return int(httpx.get(address, timeout=IN_TIME_S, trust_env=False).text)

        try:
            with ThreadPoolExecutor(len(REQUESTS)) as visitors:
                for use in USES:
                    replies = visitors.map(get, [use] * len(REQUESTS), REQUESTS)
                    assert sorted(replies) == [*REQUESTS], use
            if server != "multiprocessing":
                end_one_worker(process, lambda: get("pid", 0))
            if "preload" in server or server == "multiprocessing":
                name = f"importer/{process.pid}"
                assert [row.name for row in cluster.locks()] == [name]
                assert cluster.kv.get(name) is not None
            process.terminate()
            assert process.wait(IN_TIME_S) == 0
        finally:
            process.kill()
            process.wait()
        assert cluster.locks() == []
        assert cluster.kv.list("importer/").entries == []
        assert cluster.kv.list(f"{process.pid}-lease/").entries == []
        jobs = cluster.queue("jobs")
        wait_for(lambda: not jobs.view("running").jobs, IN_TIME_S, "a job is still held")
