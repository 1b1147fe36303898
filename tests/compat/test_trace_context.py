"""Release 0.4.0, whose real code runs here, skips the W3C trace context."""

from __future__ import annotations

import subprocess
import sys

import msgspec
import pytest

from compat.conftest import release
from muster.client._spans import Span
from muster_protocol.agents.link import AgentCall
from muster_protocol.agents.planned import plan
from muster_protocol.agents.queue import _Job
from muster_protocol.agents.state import SavedState
from muster_protocol.base.wire.framing import encode
from testkit import traced_agents
from testkit.daemons import IN_TIME_S, muster, with_workers
from testkit.releases import environment

pytestmark = pytest.mark.integration

CONTEXT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01 a=1"

READ = """
import sys, msgspec
from muster_protocol.agents import link, planned, queue, state
kinds = tuple[link.AgentCall, state.SavedState, queue._Job]
call, saved, job = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=kinds)
print(call, job.trace_id, bytes(job.data), planned.planned_in("shop", saved))
"""


@pytest.fixture(autouse=True)
def pickle_hits() -> None:
    """Replaces the watch of `conftest`: a pool and its clients do load pickles."""


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return environment(release("0.4.0", tmp_path_factory))


def test_it_reads_the_same_calls_plans_and_jobs_with_and_without_a_context(old):
    def read(context):
        planned = plan("shop", "pay", {"n": 1}, 1_000.0, ()).in_trace("a" * 16, context)
        timers = planned.saved(), planned.failed("no way", wall=1_000.0).saved()
        sent = (
            AgentCall(1, "shop", "pay", b"\x80", "s", 1, trace_context=context),
            SavedState(1, "a", b"\x80", timers),
            _Job(1, 0, 0.0, msgspec.Raw(b"\x07"), trace_id="a" * 16, context=context),
        )
        command = [sys.executable, "-P", "-c", READ]
        return subprocess.check_output(command, input=encode(sent), env=old)

    assert read(CONTEXT) == read("")


def test_a_client_within_a_trace_works_with_its_daemon(old, make_cluster, tmp_path, monkeypatch):
    cluster = make_cluster(size=1)
    (tmp_path / "project").mkdir()
    with monkeypatch.context() as patch:
        for name, value in old.items():
            patch.setenv(name, value)
        node = with_workers(cluster)
        muster(node, "run", "--pool", str(tmp_path / "project"), "--name", "pool")
        module = ("--name", "mails", "--module", "traced_agents:Mails")
        muster(node, "run", *module, traced_agents.__file__)
    with node.client(IN_TIME_S) as client, Span(CONTEXT).as_parent():
        client.queue("mails").put(7)
        with next(client.queue("mails").work()) as job:
            assert (job.data, job.w3c_trace_id) == (7, "")
        with client.executor("pool") as pool:
            assert [*pool.map(abs, [-1, -2])] == [1, 2]
