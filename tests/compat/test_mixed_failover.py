"""Fast failover in a cluster that is being upgraded: it waits for the new version and worker."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from compat.test_mixed_programs import Upgrade, hosts, replace_worker, today
from compat.test_mixed_releases import assert_nothing_was_skipped
from hostkit.beats import Beats
from integration.test_programs import in_state, muster
from muster.entry_points import WORKER
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, launch, wait_for
from testkit.daemons import IN_TIME_S
from testkit.rolling import is_back

__all__ = ["today"]

pytestmark = pytest.mark.integration

SHORT_LAPSE = "no voter has acknowledged this host's heartbeats"


def wait_for_failover(node: LocalNode, timeout_s: float, fallback: str) -> None:
    def shows_it() -> bool:
        status = ask(node, "status")
        time = status.failover if status else None
        return time is not None and (time.timeout_s, time.fallback) == (timeout_s, fallback)

    # A busy host becomes fast only after 10 s without a late heartbeat.
    wait_for(shows_it, 5 * IN_TIME_S, f"{node.name} does not show {timeout_s} s, {fallback!r}")


def lapses_fast(node: LocalNode, ledger: Beats) -> bool:
    """Pause the daemon of `node` until another host runs the program. Returns whether the short
    lease has ended it there."""
    node.restart_ended_worker()
    wait_for_failover(node, 2.5, "")
    if in_state(node, "running").node != node.name:  # it has moved during the upgrade
        muster(node, "move", "app", "--to", node.name)
    epoch = in_state(node, "running").epoch
    wait_for(lambda: any(run.epoch == epoch for run in ledger.runs()), IN_TIME_S, "it is silent")
    starts, logged = len(ledger.runs()), node.log().count(SHORT_LAPSE)
    wait_for_failover(node, 2.5, "")  # a heartbeat may have been late during the move
    node.signal(signal.SIGSTOP)
    wait_for(lambda: len(ledger.runs()) > starts, IN_TIME_S, "it runs nowhere")
    node.signal(signal.SIGCONT)
    return node.log().count(SHORT_LAPSE) > logged


@pytest.mark.timeout(900)
def test_a_host_becomes_fast_when_the_cluster_and_its_worker_are_new(
    make_cluster: Callable[..., LocalCluster], before_blobs: Path, today: Path, tmp_path: Path
) -> None:
    cluster = make_cluster()
    upgrade = Upgrade()
    for node in cluster.nodes:
        environ = upgrade.install(node, before_blobs)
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
    ledger = Beats(tmp_path / "app")
    options = "--name", "app", "--prefer", first.name, "--stop-after", "0.1s"
    muster(second, "run", *options, "--", *ledger.command)

    upgrade_daemon(second)
    upgrade_daemon(third)
    wait_for_failover(second, 10.0, "old-worker")
    assert lapses_fast(first, ledger)  # an earlier release takes over
    assert ledger.overlaps() == []
    assert_nothing_was_skipped(cluster)
