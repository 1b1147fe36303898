"""What an operator does and sees while programs outlive daemons, with real keepers and workers."""

from __future__ import annotations

import json
import time
from pathlib import Path

import psutil
import pytest

from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster_protocol.programs.failover import EXTENDED_TIMEOUT_S
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S
from testkit.commandline import Outcome, muster
from testkit.daemons import recover, with_workers

pytestmark = pytest.mark.integration

TIMEOUT_S = 90.0


def at(node: LocalNode, *argv: str) -> Outcome:
    return muster(*argv, environ={"MUSTER_SOCKET": str(Path(node.directory, "muster.sock"))})


def until_shown(node: LocalNode, command: str, text: str) -> None:
    wait_for(lambda: text in at(node, command).out, TIMEOUT_S, f"{command} does not say: {text}")


def sleepers(node: LocalNode) -> list[psutil.Process]:
    assert node.worker is not None
    below = {each.pid for each in psutil.Process(node.worker.pid).children(recursive=True)}
    found = psutil.process_iter(["cmdline"])
    return [
        each for each in found if each.pid in below and each.info["cmdline"] == ["sleep", "999"]
    ]


def start_web(cluster: LocalCluster, *placement: str) -> list[psutil.Process]:
    """Run a program on n3, under a lease from the keepers. Returns its processes."""
    with_workers(cluster)
    host = cluster.nodes[2]
    outcome = at(host, "run", "--name", "web", *placement, "--", "sleep", "999")
    assert outcome.code == 0, outcome.stderr
    for node in cluster.nodes:
        until_shown(node, "status", "from the keepers")
    return wait_for(lambda: sleepers(host), TIMEOUT_S, "web does not run on n3")


def test_a_pause_outlasts_the_quorum_and_a_dead_host_is_confirmed(cluster: LocalCluster) -> None:
    n1, n2, n3 = cluster.nodes
    web = start_web(cluster, "--prefer", "n3")
    paused = at(n1, "failover", "pause", "--for", "30m", "--json")
    assert (paused.code, [row["is_paused"] for row in paused.json["hosts"]]) == (0, [True] * 3)
    until_shown(n1, "events", "operator: failover pause")
    assert "first muster failover resume" in at(n3, "leave", "--yes").stderr

    for node in (n1, n2):
        node.kill()
        node.kill_keeper()
    time.sleep(EXPIRY_TIMEOUT_S)  # an ordinary lease ends in this time
    until_shown(n3, "status", "Its programs run on while failover is paused")
    until_shown(n3, "status", "failover is paused until")
    assert sleepers(n3) == web

    n3.kill_host()
    for node in (n1, n2):
        node.start()
        node.start_keeper()
    until_shown(n1, "ps", "its host is silent, and failover is paused for it")
    until_shown(n1, "status", "muster fence --confirmed n3")
    resumed = at(n1, "failover", "resume", "--wait", "1")
    assert (resumed.code, "muster fence --confirmed n3" in resumed.stderr) == (7, True)
    assert not sleepers(n1) + sleepers(n2)
    wait_for(lambda: at(n1, "fence", "--confirmed", "n3").code == 0, TIMEOUT_S, "it is refused")
    wait_for(lambda: sleepers(n1) + sleepers(n2), TIMEOUT_S, "web has not moved")
    assert at(n1, "failover", "resume").code == 0


def test_programs_outlive_all_daemons_and_hold_a_recovered_cluster_back(
    cluster: LocalCluster,
) -> None:
    n1, n2, n3 = cluster.nodes
    web = start_web(cluster, "--prefer", "n3")
    assert at(n1, "kv", "put", "n1-has", "the log so far").code == 0
    for node in cluster.nodes:
        node.kill()
    status = at(n3, "status")
    assert (status.code, "this host's programs still run: web." in status.stderr) == (3, True)
    assert "still run" not in at(n1, "status").stderr

    survey = json.loads(recover(n1, "--inspect", "--json")[1])
    as_of = f"{survey['last_term']}/{survey['last_index']}"
    new = json.loads(recover(n1, "--yes", "--as-of", as_of, "--json")[1])["cluster"]
    n1.start()
    until_shown(n1, "ps", "a worker of the former cluster runs on")
    resumed = at(n1, "resume")
    assert (resumed.code, "a worker of the former cluster" in resumed.stderr) == (0, True)
    time.sleep(EXTENDED_TIMEOUT_S + 2.0)  # without those workers, the hold would end in this time
    assert (sleepers(n1), sleepers(n3)) == ([], web)
    until_shown(n1, "ps", "former cluster runs on n2, n3;")
    assert "a keeper has just heard its worker" in at(n1, "fence", "--confirmed", "n3").stderr

    for node in (n2, n3):
        assert recover(node, "--rejoin", new, "--yes")[0] == 0
        node.start()
    wait_for(lambda: not web[0].is_running(), TIMEOUT_S, "the old instance runs on")
    wait_for(lambda: any(map(sleepers, cluster.nodes)), TIMEOUT_S, "web does not start again")


def test_a_host_that_leaves_ends_a_program_that_cannot_move(cluster: LocalCluster) -> None:
    n1, _, n3 = cluster.nodes
    start_web(cluster, "--on", "n3")
    assert at(n3, "leave", "--yes").code == 0
    wait_for(lambda: not sleepers(n3), TIMEOUT_S, "web runs on")

    def has_no_lease() -> bool:
        result = ask(n1, "failover")
        return result is not None and [row.name for row in result.hosts] == ["n1", "n2"]

    wait_for(has_no_lease, TIMEOUT_S, "n3 keeps its lease")
