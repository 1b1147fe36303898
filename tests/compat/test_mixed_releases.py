"""This release and earlier ones work in one cluster: upgrades, downgrades, and their limits."""

from __future__ import annotations

import functools
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from integration.test_doctor import Diagnosis, doctor_finds
from muster.client.errors import RequestError
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster_protocol.control.store import KvDeletePrefixParams
from muster_protocol.store.versions import NEWEST
from testkit.daemons import IN_TIME_S, answer_of, get, put
from testkit.releases import UNKNOWN, environment
from testkit.rolling import all_healthy, is_back, restart_one_by_one
from testkit.steady_load import SteadyLoad

pytestmark = pytest.mark.integration

MakeCluster = Callable[..., LocalCluster]
HELD_BACK = {"MUSTER_CLUSTER_AUTO_UPGRADE": "false"}

EACH_MEETS = 30
"""The number of writes after each restart. They go to all nodes."""


def built(node: LocalNode) -> str:
    status = ask(node, "status")
    return str(status.build) if status is not None else ""


def version(node: LocalNode) -> int:
    """The cluster's version, as this node knows it."""
    return int(answer_of(node, "upgrade").version)


def delete_all(node: LocalNode, prefix: str) -> int:
    with node.client() as client:
        keys: int = client.call("kv.delete-prefix", KvDeletePrefixParams(prefix=prefix)).keys
        return keys


def refusal(node: LocalNode) -> str:
    """The error for a request that the cluster's version does not support yet."""
    with pytest.raises(RequestError) as refused:
        delete_all(node, "before/")
    return str(refused.value)


def start_with(cluster: LocalCluster, environ: dict[str, str]) -> None:
    for node in cluster.nodes:
        node.start(environ)
    cluster.wait_for_leader()


def assert_nothing_was_skipped(cluster: LocalCluster) -> None:
    for node in cluster.nodes:
        for bad in ("raft.entry.skipped", "raft.state.diverged", "Traceback"):
            assert bad not in node.log(), f"{node.name}: {bad}"


@pytest.mark.timeout(600)
def test_a_rolling_upgrade_loses_nothing(make_cluster: MakeCluster, oldest: Path) -> None:
    cluster = make_cluster(settings=UNKNOWN)
    start_with(cluster, dict(environment(oldest)))
    old = built(cluster.nodes[0])
    put(cluster.nodes[0], "before/1")

    def is_new(node: LocalNode) -> None:
        load.wait_for_writes(EACH_MEETS)
        assert built(node) != old

    load = SteadyLoad(cluster.nodes)
    with load:
        restart_one_by_one(cluster, after_each=is_new)
    assert load.outcome.failed == []
    assert load.outcome.lost == []
    assert get(cluster.nodes[1], "before/1") == b"before/1"
    wait_for(lambda: version(cluster.nodes[2]) == NEWEST, 60.0, "the version was not raised")
    assert delete_all(cluster.nodes[2], "before/") == 1
    assert_nothing_was_skipped(cluster)


@pytest.mark.timeout(600)
def test_a_cluster_goes_back_while_its_version_is_held(
    make_cluster: MakeCluster, oldest: Path
) -> None:
    cluster = make_cluster(settings=UNKNOWN)
    start_with(cluster, HELD_BACK)
    put(cluster.nodes[0], "made/by/the/new")
    new = built(cluster.nodes[0])
    with SteadyLoad(cluster.nodes) as load:
        restart_one_by_one(
            cluster,
            environ=lambda _: environment(oldest),
            after_each=lambda _: load.wait_for_writes(EACH_MEETS),
        )
    assert load.outcome.failed == []
    assert load.outcome.lost == []
    assert all(built(node) != new for node in cluster.nodes)
    for node in cluster.nodes:
        assert get(node, "made/by/the/new") == b"made/by/the/new"
    assert_nothing_was_skipped(cluster)


@pytest.mark.timeout(600)
def test_both_releases_found_a_cluster_together_and_either_may_lead(
    make_cluster: MakeCluster, oldest: Path
) -> None:
    cluster = make_cluster(settings=UNKNOWN)
    one, two, three = cluster.nodes
    runs = {one: environment(oldest), two: {}, three: {}}
    for node in cluster.nodes:
        node.start(runs[node])
    cluster.wait_for_leader()
    for leader, third in ((one, three), (two, three), (three, one), (one, two)):
        wait_for(lambda: all_healthy(cluster), 60.0, "not healthy")
        third.stop()  # so that the leader can hand over to only one node
        wait_for(lambda leader=leader: lead(cluster, leader), 60.0, f"{leader.name} does not lead")
        put(leader, f"while/{leader.name}/led")
        third.start(runs[third])
    wait_for(lambda: all_healthy(cluster), 60.0, "not healthy")
    for node in cluster.nodes:
        assert get(node, "while/n2/led") == b"while/n2/led"
        with node.client() as client:  # the older daemon does not know local reads
            found = client.kv.get("while/n2/led", local=True)
            assert found is not None
            assert found.value == b"while/n2/led"
    assert_nothing_was_skipped(cluster)


@pytest.mark.timeout(600)
def test_what_a_version_adds_waits_for_the_last_member_and_then_shuts_older_releases_out(
    make_cluster: MakeCluster, outdated: Path
) -> None:
    cluster = make_cluster(4, founders=3, settings=UNKNOWN)
    *founders, late = cluster.nodes
    first, _, behind = founders
    for node in founders:
        node.start(environment(outdated) if node is behind else {})
    cluster.wait_for_leader()
    mixed = "runs an older release, which supports version 0"
    wait_for(lambda: mixed in refusal(first), IN_TIME_S, "it is refused for another reason")
    assert behind.stop() == 0
    behind.start()
    wait_for(lambda: version(first) == NEWEST, 60.0, "the version was not raised")
    assert delete_all(first, "before/") == 0
    wait_for(lambda: min(map(version, founders)) == NEWEST, 60.0, "not all know the version")
    late.start(environment(outdated))
    # It logs only its first refusal at once, and the wording depends on which side has dialled.
    wait_for(lambda: f"1.{NEWEST} to 1.{NEWEST}" in late.log(), 60.0, "nobody refused it")
    assert behind.stop() == 0
    behind.start(environment(outdated))
    put(first, "goes/on")
    assert not is_back(behind), "a node that went back has no part in it"
    late.kill()
    behind.kill()
    behind.start()
    wait_for(lambda: is_back(behind), 60.0, "it does not come back with the right release")
    assert get(behind, "goes/on") == b"goes/on"


def test_the_status_of_each_node_is_read_by_the_earlier_releases(
    make_cluster: MakeCluster,
    oldest: Path,
    before_volumes: Path,
    before_roles: Path,
    before_blobs: Path,
    before_keepers: Path,
    previous: Path,
) -> None:
    """Their command `muster` reads the status with the same client as other programs. One of the
    nodes has no seat."""
    cluster = make_cluster(4, founders=3, settings=UNKNOWN)
    cluster.start()
    cluster.wait_for_leader()
    releases = oldest, before_volumes, before_roles, before_blobs, before_keepers, previous
    for node in cluster.nodes:
        for release in releases:
            wait_for(functools.partial(reads_status, node, release), IN_TIME_S, "it is not read")


def reads_status(node: LocalNode, release: Path) -> bool:
    """Whether the release's `muster status` succeeds. It exits with 4 while the node knows no
    leader."""
    main = "muster.cli.main" if (release / "muster/cli").exists() else "muster.control.cli.main"
    done = subprocess.run(
        [sys.executable, "-m", main, "--socket", str(node.socket), "status"],
        env={**os.environ, **environment(release)},
        capture_output=True, text=True, timeout=90, check=False,
    )  # fmt: skip
    assert done.returncode not in (1, 2), done
    return done.returncode == 0


def lead(cluster: LocalCluster, wanted: LocalNode) -> bool:
    """Whether `wanted` leads. If not, this tells the leader to hand over."""
    leader = cluster.leader()
    if leader is not None and leader is not wanted:
        ask(leader, "raft.transfer")
    return leader is wanted


def test_muster_doctor_checks_all_releases_from_each(
    make_cluster: MakeCluster, oldest: Path, before_volumes: Path
) -> None:
    cluster = make_cluster(settings=UNKNOWN)
    for node, environ in zip(
        cluster.nodes, (environment(oldest), environment(before_volumes), {}), strict=True
    ):
        node.start(environ)
    cluster.wait_for_leader()
    wait_for(lambda: all_healthy(cluster), IN_TIME_S, "not healthy")

    def is_well(found: Diagnosis) -> None:
        assert found.code == 0, found.report
        assert {check for check, _ in found.ill("WARN")} == {"release"}
        assert {check for check, _ in found.ill("SKIP")} <= {"fast-failover"}

    for node in cluster.nodes:
        doctor_finds(node, is_well)


@pytest.mark.thorough
def test_an_older_release_abstains_and_drains_without_a_vote(
    make_cluster: MakeCluster, before_volumes: Path
) -> None:
    cluster = make_cluster(settings=UNKNOWN)
    first, second, old = cluster.nodes
    first.start()
    second.start()
    old.start(dict(environment(before_volumes)))
    cluster.wait_for_leader()
    with first.client(IN_TIME_S) as client:
        result = wait_for(lambda: client.vote("restart", need=0), IN_TIME_S, "no result")
    assert result.accepted
    votes = {answer.voter: (answer.vote, answer.reason) for answer in result.answers}
    assert votes[old.name] == ("abstain", "it does not know this question")
    with old.client(IN_TIME_S) as client:
        client.programs.drain("n1", vote=False)
    assert_nothing_was_skipped(cluster)
