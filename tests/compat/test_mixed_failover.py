"""Fast failover in a cluster that is being upgraded: it waits for the new version and worker."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from compat.test_mixed_programs import Upgrade, hosts, replace_worker, today
from compat.test_mixed_releases import assert_nothing_was_skipped
from integration.test_programs import in_state, muster
from muster.entry_points import WORKER
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, launch, wait_for
from testkit.daemons import IN_TIME_S
from testkit.ledger import Ledger
from testkit.rolling import is_back

__all__ = ["today"]

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("compat")]


def wait_for_failover(node: LocalNode, timeout_s: float, fallback: str) -> None:
    def shows_it() -> bool:
        status = ask(node, "status")
        time = status.failover if status else None
        return time is not None and (time.timeout_s, time.fallback) == (timeout_s, fallback)

    wait_for(shows_it, 2 * IN_TIME_S, f"{node.name} does not show {timeout_s} s, {fallback!r}")


@pytest.mark.timeout(600)
def test_a_host_becomes_fast_when_the_cluster_and_its_worker_are_new(
    make_cluster: Callable[..., LocalCluster], previous: Path, today: Path, tmp_path: Path
) -> None:
    cluster = make_cluster()
    upgrade = Upgrade()
    for node in cluster.nodes:
        environ = upgrade.install(node, previous)
        node.start(environ)
        node.worker = launch(WORKER, node.config_path, environ=environ)
    cluster.wait_for_leader()
    first, second, third = cluster.nodes
    wait_for(lambda: hosts(first) == 3, IN_TIME_S, "not all hosts run programs")

    def upgrade_daemon(node: LocalNode) -> None:
        assert node.stop() == 0
        node.set("cluster", "failover", "fast")
        node.start(upgrade.install(node, today) | {"MUSTER_CLUSTER_AUTO_UPGRADE": "true"})
        wait_for(lambda: is_back(node), IN_TIME_S, f"{node.name} is not back")

    upgrade_daemon(first)
    wait_for_failover(first, 10.0, "old-worker")
    replace_worker(second, first, upgrade.install(first, today))
    wait_for_failover(first, 10.0, "old-cluster")
    ledger = Ledger(tmp_path / "app")
    options = "--name", "app", "--prefer", first.name, "--stop-after", "0.1s"
    muster(second, "run", *options, "--", *ledger.command)

    upgrade_daemon(second)
    upgrade_daemon(third)
    wait_for_failover(first, 2.5, "")
    wait_for_failover(second, 10.0, "old-worker")
    assert in_state(second, "running").node == first.name
    starts = len(ledger.runs())

    first.signal(signal.SIGSTOP)  # a worker of the earlier release takes over
    wait_for(lambda: len(ledger.runs()) > starts, IN_TIME_S, "it runs nowhere")
    first.signal(signal.SIGCONT)
    assert "no voter has acknowledged this host's heartbeats" in first.log()
    assert ledger.overlaps() == []
    assert_nothing_was_skipped(cluster)
