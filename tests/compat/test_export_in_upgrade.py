"""An export from a host that is not upgraded yet says what to do there."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import WORKER, LocalCluster, ask, launch, wait_for
from testkit.daemons import IN_TIME_S, muster
from testkit.releases import environment

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("compat")]


def test_an_older_daemon_or_worker_is_named(
    make_cluster: Callable[..., LocalCluster], previous: Path, tmp_path: Path
) -> None:
    new, half, old = make_cluster().nodes
    new.start_host()
    half.start()
    old.start(environment(previous))
    for node in (half, old):
        node.worker = launch(WORKER, node.config_path, environ=environment(previous))
    wait_for(
        lambda: (told := ask(new, "programs.list")) and len(told.hosts) == 3, IN_TIME_S, "no hosts"
    )
    for node, why in ((half, "its muster-worker is older"), (old, "its musterd is older")):
        data = ("--data", f"/srv/{node.name}", "--on", node.name)
        muster(new, "run", "--name", node.name, *data, "--once", "--", "true")
        said = muster(new, "data", "export", node.name, str(tmp_path / "x.tar"), code=1)
        assert said.startswith(f"muster: {node.name}: {why}")
    assert not (tmp_path / "x.tar").exists()
