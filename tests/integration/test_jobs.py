"""Jobs, health checks and new versions on three real hosts."""

from __future__ import annotations

import pytest

from muster.node.commands.local_cluster import LocalCluster, LocalNode
from muster_protocol.control.programs import InstanceRow
from testkit.daemons import answer_of, muster

pytestmark = [pytest.mark.integration, pytest.mark.thorough]


@pytest.fixture
def first(shared_hosts: LocalCluster) -> LocalNode:
    """The first of three nodes with workers."""
    return shared_hosts.nodes[0]


def copies(node: LocalNode, name: str) -> list[InstanceRow]:
    """The instances of a program, in the order of their slots."""
    (row,) = [row for row in answer_of(node, "programs.list").programs if row.name == name]
    return list(row.copies)


def test_a_job_ends_at_its_limit_and_a_held_schedule_says_so(first: LocalNode) -> None:
    job = ("run", "--name", "dump", "--once", "--time-limit", "1s", "--", "sleep", "1000")
    muster(first, *job, code=128 + 15)
    (instance,) = copies(first, "dump")
    assert instance.ended.why == "it ran for longer than its time limit of 1 s"
    nightly = ("run", "--name", "nightly", "--cron", "@daily", "--random-delay", "1h")
    assert "next run" in muster(first, *nightly, "--", "true")
    muster(first, "hold", "nightly")
    assert "its schedule is held: muster resume nightly" in muster(first, "ps")
    muster(first, "start", "nightly")
    muster(first, "resume", "nightly")
    assert "next run" in muster(first, "ps")


def test_a_new_health_check_restarts_nothing_whether_it_fails_or_not(first: LocalNode) -> None:
    def declare(check: str, code: int = 0) -> str:
        argv = ("--replace", "--health", check, "--health-interval", "1s", "--", "sleep", "1000")
        return muster(first, "run", "--name", "web", *argv, code=code)

    declare("true")
    (before,) = copies(first, "web")
    declare("false", code=1)
    (refused,) = copies(first, "web")
    why = "it keeps its earlier health check: the new check fails: exit code 1"
    assert (refused.epoch, refused.note) == (before.epoch, why)
    declare("test -d /")
    (after,) = copies(first, "web")
    assert (after.epoch, after.note) == (before.epoch, "")
    assert after.version > before.version


def test_a_version_that_crashes_replaces_one_instance_and_the_earlier_one_comes_back(
    first: LocalNode,
) -> None:
    def declare(*command: str, code: int = 0) -> str:
        argv = ("run", "--name", "site", "--replicas", "3", "--replace", "--", *command)
        return muster(first, *argv, code=code)

    declare("sleep", "1000")
    before = {instance.epoch for instance in copies(first, "site")}
    declare("sh", "-c", "sleep 2; exit 3", code=1)
    kept = [instance for instance in copies(first, "site") if instance.epoch in before]
    assert len(kept) == 2
    assert all("keeps the earlier version" in instance.note for instance in kept)
    declare("sleep", "1000")
    assert [instance.state for instance in copies(first, "site")] == ["running"] * 3
