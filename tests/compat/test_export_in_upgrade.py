"""Export and import while some hosts have an older daemon or worker."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from muster.entry_points import WORKER
from muster.node.commands.local_cluster import LocalCluster, ask, launch, wait_for
from testkit.daemons import IN_TIME_S, muster
from testkit.releases import environment

pytestmark = pytest.mark.integration


def test_an_older_host_is_named_and_its_own_commands_keep_working(
    make_cluster: Callable[..., LocalCluster], before_roles: Path, tmp_path: Path
) -> None:
    new, half, old = make_cluster().nodes
    new.start_host()
    half.start()
    old.start(environment(before_roles))
    for node in (half, old):
        node.worker = launch(WORKER, node.config_path, environ=environment(before_roles))
    wait_for(
        lambda: (listing := ask(new, "programs.list")) and len(listing.hosts) == 3,
        IN_TIME_S,
        "no hosts",
    )
    for node, why in ((half, "its muster-worker is older"), (old, "its musterd is older")):
        data = ("--data", f"/srv/{node.name}", "--on", node.name)
        muster(new, "run", "--name", node.name, *data, "--once", "--", "true")
        output = muster(new, "data", "export", node.name, str(tmp_path / "x.tar"), code=1)
        assert output.startswith(f"muster: {node.name}: {why}")
    assert not (tmp_path / "x.tar").exists()

    archive = str(tmp_path / "app.tar")
    where = ("--on", "n2,n3", "--prefer", "n3")
    muster(new, "run", "--name", "app", "--data", "/srv/app", *where, "--", "sleep", "600")
    (old.directory / "data/srv/app/db").write_text("just written")
    assert "from n2" in muster(half, "data", "export", "app", archive)
    assert subprocess.check_output(["tar", "-xOf", archive, "./db"]) == b"just written"
    (old.directory / "data/srv/app/db").write_text("a mistake")
    muster(new, "stop", "app")
    assert "app runs on n2" in muster(half, "data", "import", "app", archive)
    assert (half.directory / "data/srv/app/db").read_text() == "just written"
