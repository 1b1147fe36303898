"""New versions, their verdicts and rollbacks, as the commands report them on real hosts."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest

from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from testkit.daemons import muster, with_workers
from testkit.engines import needs_btrfs

pytestmark = [pytest.mark.integration, pytest.mark.thorough]

GOOD = "exec sleep 1000"
CRASHING = "echo no such table; exit 3"


@pytest.fixture
def host(shared_host: LocalNode) -> LocalNode:
    return shared_host


def declare(host: LocalNode, script: str, *options: str, name: str = "web", code: int = 0) -> str:
    argv = ("run", "--name", name, "--replace", *options, "--", "sh", "-c", script)
    return muster(host, *argv, code=code)


def results(host: LocalNode, name: str = "web") -> tuple[int, list[str]]:
    """The present version, and how each one has ended."""
    history = json.loads(muster(host, "history", name, "--json"))
    return history["current"], [each["state"] for each in history["declarations"]]


def test_a_version_that_crashes_stays_until_somebody_rolls_it_back(host: LocalNode) -> None:
    assert declare(host, GOOD).endswith(f"web runs on {host.name}\n")
    said = declare(host, CRASHING, code=1)
    for part in ("exit code 3", "no such table", "muster rollback web returns to version 1"):
        assert part in said
    assert "version 2 has failed" in muster(host, "ps")
    muster(host, "rollback", "web")
    assert "running" in muster(host, "ps")
    assert results(host) == (1, ["healthy", "failed"])
    assert f"'{GOOD}' -> sh -c '{CRASHING}'" in muster(host, "history", "web", "2")


def test_the_leader_rolls_back_a_version_that_crashes_or_never_gets_healthy(
    host: LocalNode,
) -> None:
    declare(host, GOOD, name="shop")
    crashed = declare(host, CRASHING, "--on-failure", "rollback", name="shop", code=1)
    options = ("--on-failure", "rollback", "--health", "false", "--healthy-within", "2s")
    late = declare(host, f"echo still migrating; {GOOD}", *options, name="shop", code=1)
    assert "no such table" in crashed
    assert "not healthy within 2 s" in late
    assert "still migrating" in late
    for said in (crashed, late):
        assert f"shop runs version 1 again on {host.name}" in said
    assert results(host, "shop") == (1, ["healthy", "rolled-back", "rolled-back"])
    assert "agent.failed" not in muster(host, "events"), "the alert must not crash the scheduler"


def test_a_schedule_runs_its_earlier_command_after_a_rollback(host: LocalNode) -> None:
    for word in ("first", "second"):
        # With --like-cron, the daemon waits for the cluster version that has a history.
        declare(host, f"echo {word}", "--cron", "@daily", "--like-cron", name="report")
    muster(host, "rollback", "report")
    muster(host, "start", "report")
    logged = wait_for(lambda: muster(host, "logs", "-q", "report"), 20.0, "no run")
    assert logged == "first\n"


@needs_btrfs
def test_a_rollback_undoes_a_migration_on_btrfs(make_cluster: Callable[..., LocalCluster]) -> None:
    cluster = make_cluster(2)
    first = with_workers(cluster)
    volume = "--data", "/srv/web", "--data-engine", "btrfs", "--data-size", "512M"
    options = *volume, "--on-failure", "rollback"
    declare(first, f"echo old >>$MUSTER_DATA/rows; {GOOD}", *options)
    muster(first, "data", "sync", "web")
    said = declare(first, f"echo migrated >$MUSTER_DATA/rows; {CRASHING}", *options, code=1)
    (node,) = (each for each in cluster.nodes if f"version 1 again on {each.name}" in said)
    assert (node.directory / "data/srv/web/rows").read_text() == "old\nold\n"
    muster(first, "data", "sync", "web")
    aside = cluster.directory.glob("*/data/run/muster-volumes/*/aside-*/data/rows")
    assert {each.read_text() for each in aside} == {"migrated\n"}


def test_a_trial_begins_although_the_host_dies_while_the_old_version_stops(
    make_cluster: Callable[..., LocalCluster],
) -> None:
    """No final snapshot exists then, so the trial needs a copy of the newest replica."""
    cluster = make_cluster()
    first = with_workers(cluster)
    stopping = cluster.directory / "stopping"
    options = "--data", "/srv/web", "--on-failure", "rollback", "--stop-after", "60s"
    old = f"echo old >$MUSTER_DATA/rows; trap 'echo $MUSTER_NODE >{stopping}' TERM"
    declare(first, f"{old}; while :; do sleep 1; done", *options)
    muster(first, "data", "sync", "web")
    new = f"grep old $MUSTER_DATA/rows && {GOOD}"
    declare(first, new, *options, "--detach")
    name = wait_for(lambda: stopping.exists() and stopping.read_text().strip(), 60.0, "no stop")
    assert all((node.directory / "data/srv/web/rows").exists() for node in cluster.nodes)
    next(node for node in cluster.nodes if node.name == name).kill_host()
    survivor = wait_for(cluster.leader, 60.0, "no leader")
    declare(survivor, new, *options)
    assert results(survivor) == (2, ["healthy", "healthy"])
