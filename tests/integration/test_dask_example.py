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


def test_dask_computes_also_with_a_new_scheduler(make_cluster, tmp_path, monkeypatch):
    wheels = tmp_path / "wheels"
    write_runtime(wheels)
    write_runtime(wheels, ["distributed", "numpy"])
    for name, value in only_wheels(wheels).items():
        monkeypatch.setenv(name, value)
    cluster = make_cluster(1, settings={"worker": {"wheel_dirs": [str(wheels)]}})
    first = with_workers(cluster)

    def address():
        return first.query(lambda client: client.kv.get("dask/scheduler"))

    def computed():
        environ = {**os.environ, "MUSTER_SOCKET": str(first.socket)}
        command = [sys.executable, EXAMPLE / "compute.py"]
        return float(subprocess.check_output(command, env=environ, timeout=120))

    muster(first, "apply", str(EXAMPLE / "dask.toml"), "--yes")
    old = wait_for(address, 2 * IN_TIME_S, "the scheduler has no address")
    assert computed() == 2 * 4000**2
    muster(first, "restart", "dask-scheduler")  # on another port, as after a failover
    wait_for(lambda: address() not in (old, None), 2 * IN_TIME_S, "there is no new address")
    assert computed() == 2 * 4000**2
