"""Programs that fork, or run under gevent, while they hold something. Each script checks itself."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from integration.conftest import fresh_network
from muster.node.commands.local_cluster import wait_for
from testkit.daemons import IN_TIME_S
from testkit.holding import node_with_agents

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("forks")]

GEVENT = "from gevent import monkey; monkey.patch_all()\n"

HEAD = """
import os, signal, sys, time
import muster
cluster = muster.Client(timeout_s=60.0)
jobs = cluster.queue("jobs")
name = str(os.getpid())

def is_child():
    '''The parent returns only after its child has ended.'''
    forked, announce = os.pipe()  # gevent misses a child that ends before `fork` has returned
    if pid := os.fork():
        os.write(announce, b".")
        assert os.waitpid(pid, 0)[1] == 0
    else:
        os.read(forked, 1)
    return not pid

def running():
    return [row.id for row in jobs.view("running").jobs if row.kind == name]
"""

SCRIPTS = {
    "lock": """
with cluster.lock(name) as lock:
    if is_child():
        sys.exit()
    assert cluster.kv.transact([lock.held]).succeeded
assert not cluster.locks(name)
""",
    "lease": """
with cluster.lease() as lease, lease.lock(name) as lock:
    lease.put(name, b"")
    if is_child():
        try:
            with lease.lock(name, timeout_s=0.1):
                sys.exit("the child has its parent's lock")
        except muster.TimedOut:
            pass
    else:
        assert cluster.kv.transact([lock.held]).succeeded
        assert cluster.kv.get(name)
""",
    "async lock": """
import asyncio
async def main():
    async with muster.connect() as client, client.lock(name) as lock:
        if is_child():
            sys.exit()
        assert (await client.kv.transact([lock.held])).succeeded
asyncio.run(main())
""",
    "watch": """
watch = cluster.kv.watch(name, after=cluster.kv.list(name).revision)
cluster.kv.put(name, b"1")
assert next(watch).entry.value == b"1"
cluster.kv.put(name, b"2")
is_child()
assert next(watch).entry.value == b"2"
""",
    "stream": """
stream = cluster.agent("talker").stream("count", to=20)
assert next(stream) == 0
if is_child():
    stream.close()
else:
    assert [*stream] == [*range(1, 20)]
""",
    "job": """
id_ = jobs.put(kind=name)
try:
    with next(jobs.work(name)) as job:
        if is_child():
            raise ValueError
        assert running() == [id_]
        job.done("parent")
except ValueError:
    sys.exit()
assert jobs.result(id_) == "parent"
""",
    "handler": """
id_ = jobs.put(kind=name)
handled = []
def handle(job):
    handled.append(job)
    return "child" if is_child() else "parent"
jobs.consume(handle, name, until=lambda: handled)
if name == str(os.getpid()):
    assert jobs.result(id_) == "parent"
""",
    "pool": """
with cluster.executor("pool") as pool:
    open_call = pool.submit(lambda: time.sleep(1) or "parent")  # it is open at the fork
    if is_child():
        assert [*pool.map(abs, [-1, -2])] == [1, 2]
        pool.cancel_all()
    else:
        assert open_call.result() == "parent"
""",
}

SIGNALLED = """
jobs.put(kind=name)
with cluster.lock(name), next(jobs.work(name)):
    cluster.variable("knobs").value
time.sleep(0.1)  # greenlets run
assert not signal.pthread_sigmask(signal.SIG_BLOCK, [])
os.kill(os.getpid(), signal.SIGTERM)
"""

COMPUTES = """
with cluster.lock(name) as lock:
    expires_at = lock.holding.over_at
    while lock.holding.over_at == expires_at:  # no other greenlet runs
        assert time.clock_gettime(time.CLOCK_BOOTTIME) < expires_at, "nobody has renewed it"
descriptors = len(os.listdir("/proc/self/fd"))
for _ in range(50):
    with cluster.lock(name):
        pass
while len(os.listdir("/proc/self/fd")) > descriptors:
    time.sleep(0.01)  # polls
"""

TIMES_OUT = """
import gevent
watch = cluster.kv.watch(name, after=cluster.kv.list(name).revision)
for step in range(100):
    with gevent.Timeout(step / 5000, False), cluster.lock(name):
        pass
    assert not cluster.locks(name)
    with gevent.Timeout(step / 20000, False):
        next(watch)
cluster.kv.put(name, b"1")
assert next(watch).entry.value == b"1"
"""

ORPHAN = """
with cluster.lock("orphaned"):
    if os.fork():
        os._exit(0)
    time.sleep(600)  # the child lives until the test ends it
"""


@pytest.fixture(autouse=True)
def pickle_hits():
    """Replaces the watch of `conftest`: a pool and its clients do load pickles."""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with node_with_agents(tmp_path_factory.mktemp("forks"), fresh_network()) as node:
        yield node


def command(node, script):
    environment = os.environ | {"MUSTER_SOCKET": str(node.socket)}
    return {"args": [sys.executable, "-Wignore", "-c", script], "env": environment}


def run(node, script):
    done = subprocess.run(
        **command(node, script), capture_output=True, text=True, timeout=IN_TIME_S, check=False
    )
    return done.returncode, done.stderr


@pytest.mark.parametrize("patch", ["", GEVENT], ids=["threads", "gevent"])
@pytest.mark.parametrize("held", SCRIPTS)
def test_a_forked_child_ends_nothing_of_its_parent(node, held, patch):
    assert run(node, patch + HEAD + SCRIPTS[held]) == (0, "")


def test_a_process_under_gevent_still_gets_its_signals(node):
    assert run(node, GEVENT + HEAD + SIGNALLED) == (-signal.SIGTERM, "")


def test_a_greenlet_keeps_its_lock_while_it_computes(node):
    assert run(node, GEVENT + HEAD + COMPUTES) == (0, "")


def test_a_timeout_of_gevent_leaves_no_lock_held_and_no_watch_deaf(node):
    assert run(node, GEVENT + HEAD + TIMES_OUT) == (0, "")


def test_a_forked_greenlet_does_not_renew_the_lock_of_a_dead_parent(node):
    script = GEVENT + HEAD + ORPHAN
    with subprocess.Popen(**command(node, script), start_new_session=True) as parent:
        try:
            assert parent.wait(IN_TIME_S) == 0
            with node.client(IN_TIME_S) as cluster:
                wait_for(lambda: not cluster.locks("orphaned"), IN_TIME_S, "the child renews it")
        finally:
            os.killpg(parent.pid, signal.SIGKILL)


def test_no_thread_of_a_lock_outlives_a_process_under_gevent(node):
    """The end of the interpreter could crash in it. This handler runs after the library's."""
    script = """
import atexit
atexit.register(lambda: os._exit(len(os.listdir("/proc/self/task")) - 1))
held = cluster.lock(name)
held.__enter__()
"""
    assert run(node, GEVENT + HEAD + script) == (0, "")
