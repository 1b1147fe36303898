"""Debian's Patroni under a local cluster. `make acceptance NAME=postgres` has the faults."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import LocalCluster, wait_for
from testkit.namespaces import can_make_namespaces, lan, nodes_on

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        not (shutil.which("patroni") and can_make_namespaces()),
        reason="needs root, and: apt-get install patroni postgresql iproute2",
    ),
]

MUSTER = (sys.executable, "-m", "muster.control.cli.main")
AS_POSTGRES = ("unshare", "--map-user=postgres", "--map-group=postgres")
"""PostgreSQL refuses root, and the real user postgres may be unable to read this clone."""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[LocalCluster]:
    settings = {"worker": {"users": ["postgres"]}}
    with lan(f"pg{os.getpid()}", 3) as network, nodes_on(network, tmp_path, settings) as cluster:
        for node in cluster.nodes:
            node.prefix += AS_POSTGRES
            node.start_host()
        with cluster.wait_for_leader().client() as client:
            wait_for(lambda: len(client.programs.list().hosts) == 3, 60, "a worker is missing")
        yield cluster


def test_a_database_serves_stops_in_order_and_returns_from_a_backup(
    hosts: LocalCluster, tmp_path: Path
) -> None:
    def muster(line: str, *more: str, code: int = 0) -> str:
        argv = [*MUSTER, "--socket", hosts.nodes[1].socket, *line.split()]
        done = subprocess.run([*argv, *more], stdin=subprocess.DEVNULL, capture_output=True)
        assert done.returncode == code, done
        return (done.stdout + done.stderr).decode()

    def query(statement: str) -> str:
        script = f'psql -At "$(cat $MUSTER_SECRETS/database-url)" -c "{statement}"'
        return muster("run --name web --once --replace -- sh -c", script)

    assert muster("postgres create db --pg-version 99", code=1).count("install postgresql-99") == 3
    muster("postgres create db")
    muster("postgres add db shop --for web")
    query("CREATE TABLE orders AS SELECT 'saved' AS name")
    assert "databases/db.tar" in muster(f"backup {tmp_path}/backups")
    muster("postgres psql db -- shop -c", "DROP TABLE orders")

    muster("stop db")
    logs = muster("logs db")
    assert "received fast shutdown" in logs
    assert "received smart shutdown" not in logs, "the worker has signalled PostgreSQL itself"
    assert "lacks databases/db.tar" in muster(f"backup {tmp_path}/stopped", code=1)

    muster("rm db")
    muster(f"restore {tmp_path}/backups --only db")
    assert "saved" in query("TABLE orders")
    aside = "n?/data/var/lib/postgresql/muster/db/aside-*/PG_VERSION"
    wait_for(lambda: len(list(tmp_path.glob(aside))) == 3, 60, "former data are not kept aside")
