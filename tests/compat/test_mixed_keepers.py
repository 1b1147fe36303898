"""A rolling upgrade from 0.5.0 and the way back. Keepers wait for the new version and worker."""

from __future__ import annotations

import time

import pytest

from compat.conftest import release
from compat.test_mixed_programs import Upgrade, hosts, replace_worker, today
from compat.test_mixed_releases import assert_nothing_was_skipped
from hostkit.beats import Beats
from integration.test_programs import muster
from muster.entry_points import WORKER
from muster.node.commands.local_cluster import launch, wait_for
from testkit.daemons import IN_TIME_S
from testkit.leases import is_kept
from testkit.rolling import is_back

__all__ = ["today"]

pytestmark = pytest.mark.integration

BEYOND_THE_LEASE_S = 10.0


def wait_for_line(ledger, after):
    def has_line():
        return any(run.last > after for run in ledger.runs())

    wait_for(has_line, IN_TIME_S + BEYOND_THE_LEASE_S, f"{ledger.path.name} does not run")


@pytest.mark.timeout(900)
def test_only_a_new_worker_in_an_upgraded_cluster_outlives_the_daemons(
    make_cluster, today, tmp_path, tmp_path_factory
):
    earlier = release("0.5.0", tmp_path_factory)
    cluster = make_cluster()
    upgrade = Upgrade()
    for node in cluster.nodes:
        environ = upgrade.install(node, earlier)
        node.start(environ)
        node.worker = launch(WORKER, node.config_path, environ=environ)
    cluster.wait_for_leader()
    first, second, _ = cluster.nodes
    wait_for(lambda: hosts(first) == 3, IN_TIME_S, "not all hosts run programs")

    def restart(node, packages, **environ):
        assert node.stop() == 0
        node.start_keeper()
        node.start(upgrade.install(node, packages) | environ)
        wait_for(lambda: is_back(node), IN_TIME_S, f"{node.name} is not back")

    def run(name, node):
        ledger = Beats(tmp_path / name)
        options = "--name", name, "--on", node.name, "--stop-after", "0.1s"
        muster(node, "run", *options, "--", *ledger.command)
        return ledger

    on_old_worker = run("old", second)
    for node in cluster.nodes:
        restart(node, today)
    replace_worker(second, first, upgrade.install(first, today))
    on_new_worker = run("new", first)
    assert not is_kept(first)

    for node in cluster.nodes:  # the way back, beside the new worker and the keepers
        restart(node, earlier)
    for node in cluster.nodes:
        restart(node, today, MUSTER_CLUSTER_AUTO_UPGRADE="true")
    wait_for(lambda: is_kept(first), IN_TIME_S, "no keepers grant the lease")
    assert not is_kept(second)
    assert_nothing_was_skipped(cluster)
    for ledger in (on_old_worker, on_new_worker):
        wait_for_line(ledger, time.monotonic())
        assert len(ledger.runs()) == 1

    for node in cluster.nodes:
        node.kill()
    lapsed = time.monotonic() + BEYOND_THE_LEASE_S
    wait_for_line(on_new_worker, lapsed + 1.0)
    assert on_old_worker.runs()[-1].last < lapsed
