"""A pool and its clients through an upgrade from release 0.4.0, whose real code runs here."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from compat.conftest import release
from muster.node.commands.local_cluster import wait_for
from testkit.daemons import IN_TIME_S, muster, with_workers
from testkit.releases import environment

pytestmark = pytest.mark.integration

OLD_CLIENT = """
import sys, muster
pool = muster.Client(sys.argv[1]).executor("pool")
assert not hasattr(pool, "put")
assert [*pool.map(lambda x: -x, [1, 2])] == [-1, -2]
assert "51200 fit" in str(pool.submit(bytes, 10**6).exception())
assert type(pool.submit(lambda: {}["x" * 10**6]).exception()) is KeyError
"""


@pytest.fixture(autouse=True)
def pickle_hits() -> None:
    """Replaces the watch of `conftest`: a pool and its clients do load pickles."""


def test_small_values_always_travel_and_large_ones_after_the_upgrade(
    make_cluster, tmp_path_factory, monkeypatch
):
    old = environment(release("0.4.0", tmp_path_factory))
    cluster = make_cluster(size=1)
    run = ("run", "--pool", str(tmp_path_factory.mktemp("project")), "--name", "pool")
    with monkeypatch.context() as patch:
        for name, value in old.items():
            patch.setenv(name, value)
        node = with_workers(cluster)
        muster(node, *run)
    with node.client(IN_TIME_S) as client, client.executor("pool") as pool:
        assert pool.submit(len, pool.put("abc")).result() == 3
        for future in (pool.submit(len, bytes(10**6)), pool.submit(bytes, 10**6)):
            assert "51200 fit" in str(future.exception())
        node.worker.terminate()
        node.worker.wait(IN_TIME_S)
        node.kill_host()
        with_workers(cluster)
        wait_for(
            lambda: not pool.submit(bytes, bytes(10**6)).exception(), IN_TIME_S, "it is refused"
        )
    command = [sys.executable, "-P", "-c", OLD_CLIENT, node.socket]
    subprocess.run(command, env={**os.environ, **old}, check=True, timeout=IN_TIME_S)
