"""Use a cluster from outside, while the host in use fails.

The test is a laptop with a token that is limited to `shop*`. It deploys, follows a log, watches
keys, makes 10,000 calls and holds a lock, for which a second client waits. Meanwhile the host that
they use, which is also the leader, fails.
"""

import contextlib
import itertools
import json
import os
import shlex
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from hostkit import faults
from hostkit.host import Service
from hostkit.waiting import TIMEOUT_S, until
from muster.base.config.schema import API_PORT

CALLS = 10_000
REVOKED_S_MAX = 5.0
HOLD_S = 14.0
"""How long the lock is held after the fault. A lease that nobody renews ends after 10 s."""

MUSTER = f"{sys.executable} -m muster.control.cli.main"
CLIENT = f"{sys.executable} -P {Path(__file__).with_name('remote_client.py')}"
COUNTING = "--user nobody -- sh -c 'while sleep 0.05; do echo $((i+=1)); done'"

COUNTER = """
import msgspec, muster

class State(msgspec.Struct):
    counts: dict[str, int] = {}

class Counter(muster.Agent):
    state: State

    @muster.action
    def count(self, caller: str) -> int:
        self.state.counts[caller] = self.state.counts.get(caller, 0) + 1
        return self.state.counts[caller]
"""


class Process(subprocess.Popen):
    """A client on the laptop, which prints lines of JSON to a file."""

    def __init__(self, command, environ, path):
        self._path = path
        with path.open("wb") as file:
            super().__init__(shlex.split(command), env=environ, stdin=subprocess.PIPE, stdout=file)

    def rows(self):
        return [json.loads(line) for line in self._path.read_text().split("\n")[:-1]]

    def await_rows(self, count=1):
        until(lambda: len(self.rows()) >= count, f"{self.args} prints nothing")

    def finish(self):
        """End its input, and return its exit code."""
        self.communicate(timeout=TIMEOUT_S)
        return self.returncode


def listens(host):
    with socket.socket() as probe:
        return probe.connect_ex((host.address, API_PORT)) == 0


@pytest.fixture
def cluster(lab):
    cluster = lab.namespaces(services=list(Service))
    (lab.shared / "counter.py").write_text(COUNTER)
    cluster.run(f"muster run --name shop-ledger {lab.shared}/counter.py")
    cluster.run(f"muster run --name shop-clock --everywhere {COUNTING}")
    cluster.run(f"muster run --name shop-web {COUNTING}")
    until(lambda: all(map(listens, cluster)), "not all hosts have an API")
    return cluster


def laptop(lab, cluster, first):
    """Returns a function that starts a client, whose first address is that of this host."""
    token = cluster.run("muster token create laptop --role deploy --only 'shop*' 2>/dev/null")
    addresses = ",".join(host.node.api_url for host in [first, *cluster.without(first)])
    environ = {**os.environ, "MUSTER_ADDRESS": addresses, "MUSTER_TOKEN": token.strip()}
    files = (lab.work / f"client-{number}" for number in itertools.count())

    def start(command):
        process = lab.enter_context(Process(command, environ, next(files)))
        lab.callback(process.kill)
        return process

    return start


@contextlib.contextmanager
def killed(host, _others):
    """Unlike a power cut, this closes the connections."""
    with host.frozen():
        for service in Service:
            host.kill(service)
    yield


def silent(host, _others):
    return faults.PARTITION(host)


@contextlib.contextmanager
def isolated(host, others):
    """It loses the other hosts, but not the laptop."""
    with faults.deaf_to(*others)(host), faults.deaf_to(host)(*others):
        yield


@pytest.mark.parametrize(
    "fault", [silent, *(pytest.param(x, marks=pytest.mark.soak) for x in (killed, isolated))]
)
def test_remote_clients_go_on_at_another_host(lab, cluster, fault):
    victim = cluster.leader()
    others = cluster.without(victim)
    start = laptop(lab, cluster, victim)
    holder = start(f"{CLIENT} hold")
    holder.await_rows()
    contender = start(f"{CLIENT} hold")
    watch = start(f"{MUSTER} kv watch shop/ --json")
    logs = start(f"{MUSTER} logs -f -q -n 10 shop-clock --json")
    logs.await_rows(40)
    others.run("muster kv put shop/watched before")
    watch.await_rows()
    caller = start(f"{CLIENT} call {CALLS}")
    caller.await_rows(CALLS // 10)
    deployment = start(f"{MUSTER} run --name shop-web --replace --env RELEASE=2 {COUNTING}")
    time.sleep(0.5)  # the fault hits the deployment while it is under way

    with fault(victim, others):
        failed = time.time()
        assert deployment.poll() is None, "the deployment was over before the fault"
        assert (caller.finish(), deployment.finish()) == (0, 0)
        (web,) = others.json("muster ps shop-web")["programs"]
        assert (web["state"], web["program"]["task"]["environment"]["RELEASE"]) == ("running", "2")
        lab.report(f"the longest pause of calls: {judge_calls(caller.rows(), victim):.1f} s")

        time.sleep(max(0.0, failed + HOLD_S - time.time()))
        assert holder.finish() == 0
        contender.await_rows()
        assert contender.finish() == 0
        (began, ended), (next_began, _) = holder.rows(), contender.rows()
        assert began["server"] == victim.name
        assert next_began["at"] > ended["at"], "the lock had two holders"
        assert next_began["token"] > began["token"]

        judge_lines(logs.rows(), failed)

        others.run("muster kv put shop/watched after")
        watch.await_rows(2)
        revoked = time.monotonic()
        others.up.call("tokens.revoke", name="laptop")
        assert watch.finish() == 6
        assert time.monotonic() - revoked < REVOKED_S_MAX


def judge_calls(rows, victim):
    """Returns the longest time without an answer."""
    servers = [row["server"] for row in rows]
    assert victim.name in servers[: CALLS // 10], "the calls did not use the host that has failed"
    assert servers[-1] != victim.name, "the calls were over before the fault"
    assert len(rows) == CALLS
    assert not [row for row in rows if row["counted"] != row["number"]], "doubled or lost"
    return max(b - a for a, b in itertools.pairwise(sorted(row["at"] for row in rows)))


def judge_lines(rows, failed):
    """Each run of the program counts up, and the log has to go on after the fault."""
    runs = {}
    for row in rows:
        if not row["is_note"]:
            runs.setdefault(row["epoch"], []).append(int(row["text"]))
    for run in runs.values():
        assert run == list(range(run[0], run[0] + len(run)))
    assert max(row["wall"] for row in rows) > failed + HOLD_S / 2
