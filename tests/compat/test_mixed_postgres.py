"""Passwords change at each stage of an upgrade, also those in URLs that 0.6.0 has stored."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from compat.conftest import release
from compat.test_mixed_programs import Upgrade, today
from hostkit.network import lan, nodes_on
from integration.test_postgres import AS_POSTGRES, MUSTER, pytestmark
from muster.entry_points import WORKER
from muster.node.commands.local_cluster import LocalCluster, launch, wait_for
from testkit.releases import environment
from testkit.rolling import restart_one_by_one

__all__ = ["pytestmark", "today"]


def test_passwords_change_with_old_daemons_old_servers_and_an_old_command(
    today: Path, tmp_path: Path, tmp_path_factory
) -> None:
    old = release("0.6.0", tmp_path_factory)
    settings = {"worker": {"users": ["postgres"]}}
    with lan(f"pg{os.getpid()}", 3) as network, nodes_on(network, tmp_path, settings) as cluster:
        for node in cluster.nodes:
            node.prefix += AS_POSTGRES
            environ = Upgrade().install(node, old)
            node.start(environ)
            node.worker = launch(WORKER, node.config_path, environ=environ, prefix=node.prefix)
        with cluster.wait_for_leader().client() as client:
            wait_for(lambda: len(client.programs.list().hosts) == 3, 60, "a worker is missing")
        change_through_upgrade(cluster, old, today, tmp_path / "url")


def change_through_upgrade(cluster: LocalCluster, old: Path, today: Path, file: Path) -> None:
    node = cluster.nodes[0]

    def muster(packages: Path, line: str, *more: str) -> str:
        argv = [*MUSTER, "--socket", node.socket, *line.split(), *more]
        environ = {**os.environ, **environment(packages)}
        done = subprocess.run(argv, env=environ, stdin=subprocess.DEVNULL, capture_output=True)
        assert done.returncode == 0, done
        return done.stdout.decode()

    def admits(url: str) -> bool:
        psql = *node.prefix, "psql", "-w", url, "-c", "SELECT"
        return subprocess.run(psql, capture_output=True).returncode == 0

    def change(packages: Path) -> None:
        before = file.read_text()
        muster(packages, "postgres add db shop --for web --new-password")
        wait_for(lambda: admits(file.read_text()), 60, "web lacks the new password")
        assert not admits(before)

    def sets_passwords() -> bool:
        with node.client() as client:
            (row,) = client.call("postgres.list").databases
        return row.is_writable and row.sets_passwords

    muster(old, "postgres create db")
    muster(old, "postgres add db shop --for web")
    script = f"cat $MUSTER_SECRETS/database-url >{file}; exec sleep 1d"
    muster(old, "run --name web -- sh -c", script)
    change(today)

    restart_one_by_one(cluster, environ=lambda each: Upgrade().install(each, today))
    change(today)
    muster(today, "upgrade --finish")
    change(today)
    assert not sets_passwords()
    file.write_text("")
    muster(today, "rollback web --to 1 --yes")
    assert admits(file.read_text()), "the first version has a password that 0.6.0 has revoked"

    muster(today, "restart db")
    wait_for(sets_passwords, 60, "the primary is still of 0.6.0")
    change(old)
