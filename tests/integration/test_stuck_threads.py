"""On a real node, a thread that never ends keeps its slot and is reported until a restart."""

import subprocess
import sys

import pytest

from muster import MusterError, Refused
from muster.node.commands.local_cluster import wait_for
from testkit.daemons import IN_TIME_S, muster

pytestmark = pytest.mark.integration

MODEL = """
import asyncio, time
import muster

class Model(muster.Agent):
    keyed = True
    async_actions_max = 1

    @muster.action(read_only=True, timeout_s=2.0)
    async def hang(self) -> None:
        await asyncio.to_thread(time.sleep, 600)

    @muster.action(read_only=True)
    async def greet(self) -> str:
        return "hello"
"""


def test_a_thread_that_never_ends_is_a_problem_until_a_restart(shared_host, tmp_path):
    node = shared_host
    file = tmp_path / "model.py"
    file.write_text(MODEL)
    muster(node, "run", "--name", "stuck", str(file))

    def is_reported():
        cli = [sys.executable, "-m", "muster.control.cli.main", "--socket", str(node.socket)]
        status = subprocess.run([*cli, "status"], capture_output=True, text=True, timeout=90)
        return "anna: a thread of the cancelled action hang" in status.stdout

    with node.client(IN_TIME_S) as client:
        anna = client.agent("stuck", "anna")
        with pytest.raises(Refused, match="took longer"):
            anna.call("hang")
        assert client.agent("stuck", "bob").call("greet") == "hello"
        wait_for(is_reported, IN_TIME_S + 20, "the thread is not reported")
        with pytest.raises(MusterError):
            anna.call("greet", timeout_s=2.0)
        muster(node, "restart", "stuck")
        assert anna.call("greet") == "hello"
        wait_for(lambda: not is_reported(), IN_TIME_S, "the problem stays")
