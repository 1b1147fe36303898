"""`examples/dask-cluster`, with wheels that are made from the installed packages."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import wait_for
from testkit.daemons import IN_TIME_S, muster, with_workers
from testkit.wheels import only_wheels, write_runtime

pytestmark = [pytest.mark.integration, pytest.mark.thorough]

EXAMPLE = Path(__file__).parents[2] / "examples" / "dask-cluster"


@pytest.fixture(autouse=True)
def pickle_hits() -> None:
    """Replaces the watch of `conftest`: Dask does load pickles."""


def test_dask_computes_before_and_after_its_scheduler_moves(make_cluster, tmp_path, monkeypatch):
    wheels = tmp_path / "wheels"
    write_runtime(wheels)
    write_runtime(wheels, ["distributed", "numpy"])
    for name, value in only_wheels(wheels).items():
        monkeypatch.setenv(name, value)
    cluster = make_cluster(2, settings={"worker": {"wheel_dirs": [str(wheels)]}})
    first = with_workers(cluster)

    def computed_with(node):
        with first.client(IN_TIME_S) as client:
            wait_for(
                lambda: f"//{node.host}:" in str(client.kv.get("dask/scheduler")),
                IN_TIME_S,
                "the scheduler has no address",
            )
        environ = {**os.environ, "MUSTER_SOCKET": str(first.socket)}
        command = [sys.executable, EXAMPLE / "compute.py"]
        return float(subprocess.check_output(command, env=environ, timeout=120))

    muster(first, "apply", str(EXAMPLE / "dask.toml"), "--yes")
    name = muster(first, "where", "dask-scheduler").split()[0]
    home, other = sorted(cluster.nodes, key=lambda node: node.name != name)
    assert computed_with(home) == 2 * 4000**2
    muster(first, "move", "dask-scheduler", other.name)
    assert computed_with(other) == 2 * 4000**2
