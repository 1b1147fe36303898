"""From a saved file to a new reply, or to a traceback that names this file."""

import os
import subprocess
import sys

import pytest

from muster.control.cli.context import Exit
from muster.node.commands.local_cluster import die_with_parent, wait_for
from muster_protocol.errors import Refused
from testkit.daemons import IN_TIME_S, muster

pytestmark = pytest.mark.integration

AGENT = """
import muster
from shop.prices import price

class Till(muster.Agent):
    @muster.action
    def price(self) -> int:
        return price()
"""


def test_each_save_is_deployed_and_tracebacks_name_the_projects_files(shared_host, tmp_path):
    project = tmp_path / "watched"
    (project / "shop").mkdir(parents=True)
    (project / "agent.py").write_text(AGENT)
    prices = project / "shop/prices.py"
    prices.write_text("def price(): return 1 // 0")
    output = tmp_path / "output"

    def wait_for_round(count):
        wait_for(
            lambda: output.read_text().count("Ctrl-C") >= count, 3 * IN_TIME_S, "no deployment"
        )

    with output.open("w") as file:
        watcher = subprocess.Popen(
            [sys.executable, "-m", "muster.control.cli.main", "run", str(project), "--watch"],
            env={**os.environ, "MUSTER_SOCKET": str(shared_host.socket)},
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            preexec_fn=die_with_parent,
        )
    try:
        with shared_host.client(IN_TIME_S) as client:
            wait_for_round(1)
            with pytest.raises(Refused) as failure:
                client.agent("watched").call("price")
            frame = 'File "shop/prices.py", line 1'
            assert frame in failure.value.remote_traceback
            wait_for(lambda: frame in muster(shared_host, "logs", "watched"), IN_TIME_S, "no log")
            prices.write_text("def price(")
            wait_for_round(2)
            assert "SyntaxError" in output.read_text()
            prices.write_text("def price(): return 7")
            wait_for_round(3)
            assert client.agent("watched").call("price") == 7
    finally:
        watcher.terminate()
        watcher.wait()
    assert "already" in muster(shared_host, "run", "--watch", str(project), code=Exit.CONFLICT)
