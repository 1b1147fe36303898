"""This version goes on with the files that a release keeps outside the store: blobs, btrfs images,
certificates, and pages in SQLite. They are too large for `states/`, or expire, so the release
writes them here."""

import contextlib
import os
import random
import shutil
import sqlite3

import pytest

from compat.conftest import release
from muster.entry_points import WORKER
from muster.node.commands.local_cluster import ask, launch, wait_for
from testkit import contract_agents
from testkit.daemons import IN_TIME_S, muster
from testkit.engines import needs_btrfs
from testkit.releases import ROOT, environment, since
from testkit.routed_sites import Sites

pytestmark = [
    pytest.mark.integration,
    needs_btrfs,
    pytest.mark.skipif(
        not all(map(shutil.which, ("caddy", "haproxy"))), reason="needs Debian's caddy and haproxy"
    ),
]

STUBS = ROOT / "tests/integration/stubs"
APPEND = 'cat "$MUSTER_ARTIFACT_WEIGHTS" >>"$MUSTER_DATA/seen"; exec sleep 600'


@pytest.mark.parametrize("version", since("0.5.0"))
def test_blobs_images_and_certificates_go_on(version, make_cluster, tmp_path_factory, tmp_path):
    cluster = make_cluster(1)
    (node,) = cluster.nodes
    environ = environment(release(version, tmp_path_factory))
    node.start(environ)
    node.worker = launch(WORKER, node.config_path, environ=environ)
    sites = Sites(cluster)
    sites.enable("--internal", "*")
    sites.trust_ingress()
    sites.run("shop", 18000)
    serial = sites.serial("shop.test")
    weights = random.Random(1).randbytes(3_000_000)
    (tmp_path / "weights").write_bytes(weights)
    volume = "--data", "/srv/app", "--data-engine", "btrfs", "--data-size", "256M"
    artifact = "--artifact", f"weights={tmp_path / 'weights'}"
    sites.muster("run", "--name", "app", *volume, *artifact, "--", "sh", "-c", APPEND)
    seen = node.data_below / "srv/app/seen"

    def await_starts(count):
        wait_for(
            lambda: seen.exists() and seen.read_bytes() == weights * count,
            IN_TIME_S,
            f"the volume does not have the artifact {count} times",
        )

    await_starts(1)
    node.worker.terminate()
    node.worker.wait(IN_TIME_S)
    node.stop()
    (unpacked,) = node.directory.glob("worker-environments/blobs/*-app")
    shutil.rmtree(unpacked)  # so that the worker needs the blob

    node.start_host()
    await_starts(2)
    assert sites.serial("shop.test") == serial
    assert sites.request("shop.test")["node"] == node.name


def await_worker(node):
    wait_for(lambda: (found := ask(node, "programs.list")) and found.hosts, IN_TIME_S, "no host")


@pytest.mark.parametrize("version", since("0.6.0"))
def test_agents_data_in_sqlite_goes_on(version, make_cluster, tmp_path_factory, tmp_path):
    (node,) = make_cluster(1).nodes
    packages = environment(release(version, tmp_path_factory))["PYTHONPATH"]
    stub = {"MUSTER_STUB": "small_pages", "MUSTER_PICKLE_HITS": str(tmp_path / "hits")}
    node.start({"PYTHONPATH": os.pathsep.join([packages, str(STUBS)]), **stub})
    node.worker = launch(WORKER, node.config_path, environ={"PYTHONPATH": packages})
    (tmp_path / "code").mkdir()
    file = shutil.copy(contract_agents.__file__, tmp_path / "code")
    await_worker(node)
    muster(node, "run", file, "--name", "talk", "--module", "contract_agents:Single")
    with node.client(IN_TIME_S) as client:
        for first in range(0, 20_000, 50):
            client.agent("talk").call("fill", first=first, count=50)
    node.worker.terminate()
    node.worker.wait(IN_TIME_S)
    node.stop()
    (database,) = node.directory.glob("state/agents-*.db")
    with contextlib.closing(sqlite3.connect(database)) as pages:
        assert pages.execute("SELECT count(*) FROM pages").fetchone()[0] > 0

    node.start_host()
    await_worker(node)
    with node.client(IN_TIME_S) as client:
        assert client.agent("talk").call("keys") == [f"{number:06}" for number in range(20_000)]
