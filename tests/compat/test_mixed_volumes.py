"""A volume moves between this release and 0.3.0, which cannot verify it."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from compat.test_mixed_programs import hosts
from compat.test_mixed_releases import assert_nothing_was_skipped, lead
from muster.entry_points import WORKER
from muster.node.commands.local_cluster import LocalCluster, LocalNode, launch, wait_for
from testkit.daemons import IN_TIME_S, muster
from testkit.releases import SHELL, environment

pytestmark = pytest.mark.integration

WRITER = """
cd "$MUSTER_DATA"
mkdir -p "run $MUSTER_EPOCH/empty"
head -c 300000 /dev/urandom >"run $MUSTER_EPOCH/random"
ln -sfn "run $MUSTER_EPOCH" newest
trap 'echo $MUSTER_NODE >>ends; cp -a . "$ENDED/$MUSTER_NODE"; exit' TERM
touch "$READY/$MUSTER_NODE"
while :; do sleep 0.1; done
"""
FOUND = 'cp -a "$MUSTER_DATA" "$FOUND/$MUSTER_NODE"'
"""The program saves its files as it finds them, and as it leaves them."""


def test_a_volume_moves_to_release_0_3_and_back(
    make_cluster: Callable[..., LocalCluster], before_roles: Path, tmp_path: Path
) -> None:
    cluster = make_cluster()
    new, other, old = cluster.nodes
    new.start_host()
    other.start()
    old.start(environment(before_roles))
    old.worker = launch(WORKER, old.config_path, environ=environment(before_roles))
    cluster.wait_for_leader()
    other.stop()  # so that the leader can hand over to only one node
    wait_for(lambda: lead(cluster, new), IN_TIME_S, "this release does not lead")
    other.start_host()
    wait_for(lambda: hosts(new) == 3, IN_TIME_S, "not all hosts run programs")
    found, ready, ended = (tmp_path / name for name in ("found", "ready", "ended"))
    run = ["run", "--name", "app", "--data", "/srv/app"]
    for folder in (found, ready, ended):
        folder.mkdir()
        run.append(f"-e{folder.name.upper()}={folder}")

    def wait_until_ready(node: LocalNode) -> None:
        wait_for((ready / node.name).exists, IN_TIME_S, f"app does not start on {node.name}")
        (ready / node.name).unlink()

    refused = muster(new, *run, "--data", "/srv/more", "--", "true", code=1)
    assert f"{old.name} runs an older release" in refused
    muster(new, *run, "--data-from", new.name, "--", SHELL, "-c", FOUND + WRITER)
    wait_until_ready(new)
    (found / new.name).rmdir()  # it began empty

    for source, target in ((new, old), (old, new)):
        muster(new, "move", "app", "--to", target.name)
        wait_until_ready(target)
        assert (found / target.name / "ends").read_text().split()[-1] == source.name
        compare = ["diff", "-r", "--no-dereference", ended / source.name, found / target.name]
        subprocess.run(compare, check=True)
    assert muster(new, "events").count("not verified") == 2
    assert_nothing_was_skipped(cluster)
