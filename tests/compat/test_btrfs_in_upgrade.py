"""A volume of release 0.4.0 gets the btrfs engine, once all hosts are upgraded."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from compat.test_mixed_programs import hosts, replace_worker
from compat.test_mixed_releases import assert_nothing_was_skipped, version
from muster.entry_points import WORKER
from muster.node.commands.local_cluster import LocalCluster, launch, wait_for
from testkit.daemons import IN_TIME_S, muster
from testkit.engines import needs_btrfs
from testkit.releases import environment

pytestmark = [pytest.mark.integration, needs_btrfs]

RUN = ("run", "--name", "app", "--replace", "--data", "/srv/app")
BTRFS = ("--data-engine", "btrfs", "--data-size", "256M")
COMMAND = ("--", "sh", "-c", 'echo $MUSTER_NODE >>"$MUSTER_DATA/starts"; exec sleep 600')


def test_btrfs_waits_for_the_last_host_and_then_takes_its_volume(
    make_cluster: Callable[..., LocalCluster], before_blobs: Path
) -> None:
    cluster = make_cluster()
    new, other, old = cluster.nodes
    new.start_host()
    other.start_host()
    old.start(environment(before_blobs))
    old.worker = launch(WORKER, old.config_path, environ=environment(before_blobs))
    cluster.wait_for_leader()
    wait_for(lambda: hosts(new) == 3, IN_TIME_S, "not all hosts run programs")
    muster(new, *RUN, "--data-from", new.name, *COMMAND)
    muster(new, "move", "app", "--to", old.name)
    assert f"{old.name} runs an older release" in muster(new, *RUN, *BTRFS, *COMMAND, code=1)

    before = version(new)
    old.stop()
    old.start()
    wait_for(lambda: version(new) > before, 60.0, "the version was not raised")
    replace_worker(new, old, {})
    muster(new, *RUN, *BTRFS, *COMMAND)
    muster(new, "data", "verify", "app")
    data, *_ = filter(Path.is_mount, (each.directory / "data/srv/app" for each in cluster.nodes))
    assert (data / "starts").read_text().split()[:2] == [new.name, old.name]
    assert_nothing_was_skipped(cluster)
