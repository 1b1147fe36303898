"""Programs run on while the daemons below them are upgraded host by host, and while they go back.

An upgrade replaces the files of a host. Its worker runs on with the old code, and has only the new
files to start programs. So each host has a folder `installed` here, as others have /usr/lib/muster.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from compat.test_mixed_releases import assert_nothing_was_skipped
from integration.test_programs import in_state, muster
from muster.entry_points import WORKER
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, launch, wait_for
from testkit.daemons import IN_TIME_S
from testkit.releases import ROOT, environment, rewrite
from testkit.rolling import restart_one_by_one
from testkit.steady_load import SteadyLoad

pytestmark = pytest.mark.integration

QUICK_S = 3.0
"""A daemon that starts so fast is back long before the lease of its programs ends."""

ALONE = """
exec 9> {0}/lock
flock --nonblock 9 || echo twice >> {0}/told
echo started | tee --append {0}/told
exec sleep 1000
"""
"""A program that reports if another instance of it runs."""

COUNTER = """
import msgspec
import muster

class Count(msgspec.Struct):
    sum: int = 0

@muster.action(name="Add")
def add(state: Count, params: None, context: muster.ActionContext) -> object:
    return Count(state.sum + 1), (context.reply(state.sum + 1),)

class Counter(muster.Agent):
    state_schema = Count
    actions = (add,)
"""


def may_be_importing(node: LocalNode) -> bool:
    """A child of the worker that is just starting would load modules of two releases, and fail."""
    if node.worker is None or node.worker.poll() is not None:
        return False
    busy = psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP
    try:
        children = psutil.Process(node.worker.pid).children(recursive=True)
        return any(child.status() in busy for child in children)
    except psutil.NoSuchProcess:
        return True


class Upgrade:
    """Installs releases, and counts the daemons that were away for long: their programs may have
    moved."""

    def __init__(self) -> None:
        self.slow = 0
        self._began = 0.0

    def install(self, node: LocalNode, packages: Path) -> dict[str, str]:
        """Replace the host's files. Returns the environment of what starts from now on."""
        installed = node.directory / "installed"
        new = node.directory / "new"
        new.symlink_to(packages)
        wait_for(lambda: not may_be_importing(node), IN_TIME_S, "the worker's children stay busy")
        self._began = time.monotonic()
        os.replace(new, installed)
        # An earlier release could not come back after today's has raised the version.
        raises = str(packages.name != "today").lower()
        return {**environment(installed), "MUSTER_CLUSTER_AUTO_UPGRADE": raises}

    def is_back(self, _: LocalNode) -> None:
        self.slow += time.monotonic() - self._began > QUICK_S

    def run(self, cluster: LocalCluster, packages: Path) -> None:
        """Go from host to host, while clients write and read."""
        with SteadyLoad(cluster.nodes) as load:
            restart_one_by_one(
                cluster,
                environ=lambda node: self.install(node, packages),
                after_each=self.is_back,
            )
        assert load.outcome.failed == []
        assert load.outcome.lost == []


@pytest.fixture
def today(tmp_path: Path) -> Path:
    """The packages of this release in one folder."""
    packages = tmp_path / "today"
    packages.mkdir()
    (packages / "muster").symlink_to(ROOT / "daemon" / "muster")
    (packages / "muster_protocol").symlink_to(ROOT / "protocol" / "muster_protocol")
    return packages


@pytest.mark.timeout(600)
def test_programs_run_on_through_an_upgrade_and_the_way_back(
    make_cluster: Callable[..., LocalCluster], before_volumes: Path, today: Path, tmp_path: Path
) -> None:
    cluster = make_cluster()
    upgrade = Upgrade()
    for node in cluster.nodes:
        rewrite(node.config_path, r"data = .*\ndata_below = .*\n", "")  # it knows no such settings
        environ = upgrade.install(node, before_volumes)
        node.start(environ)
        node.worker = launch("muster.worker", node.config_path, environ=environ)
    cluster.wait_for_leader()
    first = cluster.nodes[0]
    wait_for(lambda: hosts(first) == 3, IN_TIME_S, "not all hosts run programs")
    muster(first, "run", "--name", "app", "--", "sh", "-c", ALONE.format(tmp_path))
    (tmp_path / "counter.py").write_text(COUNTER)
    muster(first, "run", str(tmp_path / "counter.py"))
    assert muster(first, "call", "counter", "Add") == "1\n"

    upgrade.run(cluster, today)
    assert muster(first, "call", "counter", "Add") == "2\n", "it has its state"
    muster(first, "run", "--name", "late", "--", "sleep", "1000")  # by an old worker

    host = next(node for node in cluster.nodes if node.name == in_state(first, "running").node)
    replace_worker(first, host, upgrade.install(host, today))
    muster(first, "move", "app", "--to", host.name)
    moved = in_state(first, "running")
    assert moved.node == host.name

    def shows_all() -> bool:
        shown = muster(first, "logs", "app", "--quiet")
        return shown.count("started") == (tmp_path / "told").read_text().count("started") > 1

    wait_for(shows_all, IN_TIME_S, "the new worker does not show what the old one has kept")

    upgrade.run(cluster, before_volumes)
    assert muster(first, "call", "counter", "Add") == "3\n", "it has its state"
    back = in_state(first, "running")
    starts = (tmp_path / "told").read_text().split()
    assert set(starts) == {"started"}, "it runs once at a time"
    assert len(starts) <= 3 + upgrade.slow, "two moves have ended it, and daemons that took long"
    assert upgrade.slow or back.epoch == moved.epoch
    assert_nothing_was_skipped(cluster)


def test_logs_since_shows_more_than_the_newest_lines_of_an_older_daemon(
    make_cluster: Callable[..., LocalCluster], before_keepers: Path
) -> None:
    cluster = make_cluster(1)
    (node,) = cluster.nodes
    node.start(environment(before_keepers))
    node.worker = launch(WORKER, node.config_path, environ=environment(before_keepers))
    cluster.wait_for_leader()
    muster(node, "run", "--name", "app", "--", "sh", "-c", "seq 300; exec sleep 1000")
    assert len(muster(node, "logs", "app", "--quiet", "--since", "1h").split()) == 300
    assert "release 0.7" in muster(node, "logs", "app", "--grep", "7", code=2)


def hosts(node: LocalNode) -> int:
    """How many hosts run programs."""
    listing = ask(node, "programs.list")
    return len(listing.hosts) if listing is not None else 0


def replace_worker(asked: LocalNode, node: LocalNode, environ: dict[str, str]) -> None:
    """Start the new worker as docs/operating/worker.md says."""
    assert node.worker is not None
    muster(asked, "drain", node.name)
    node.worker.terminate()
    assert node.worker.wait(IN_TIME_S) == 0
    node.worker = launch(WORKER, node.config_path, environ=environ)
    muster(asked, "undrain", node.name)
    wait_for(lambda: hosts(asked) == 3, IN_TIME_S, "the new worker does not take part")
