"""Three hosts on a bridge, with real interfaces: one is killed, stopped or isolated."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostkit.network import Lan, can_make_namespaces, cluster_on, lan, nodes_on
from muster.client.errors import NotQuorate
from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from muster.node.commands.tour import state_of
from muster_protocol.control.programs import Declared, DeclaredTask
from muster_protocol.control.store import KvGetParams, KvPutParams
from muster_protocol.errors import MusterError
from testkit.daemons import IN_TIME_S, answer_of

pytestmark = [
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.xdist_group("namespaces"),
    pytest.mark.skipif(not can_make_namespaces(), reason="needs root and network namespaces"),
]


@pytest.fixture
def network() -> Iterator[Lan]:
    with lan(f"muster-{os.getpid()}", 3) as made:
        yield made


@pytest.fixture
def hosts(network: Lan, tmp_path: Path) -> Iterator[LocalCluster]:
    with cluster_on(network, tmp_path) as cluster:
        yield cluster


def put(node: LocalNode, key: str, value: bytes) -> None:
    with node.client() as client:
        client.call("kv.put", KvPutParams(key=key, value=value))


def get(node: LocalNode, key: str) -> bytes:
    with node.client() as client:
        entry = client.call("kv.get", KvGetParams(key=key)).entry
    assert entry is not None
    return entry.value


def others_of(cluster: LocalCluster, node: LocalNode) -> list[LocalNode]:
    return [other for other in cluster.nodes if other is not node]


def test_a_killed_leader_is_replaced_detected_and_comes_back(hosts: LocalCluster) -> None:
    leader = hosts.wait_for_leader()
    others = others_of(hosts, leader)
    put(leader, "k", b"1")
    leader.kill()
    wait_for(lambda: hosts.leader(others), IN_TIME_S, "no new leader")
    assert get(others[0], "k") == b"1"
    put(others[1], "k", b"2")
    wait_for(
        lambda: all(state_of(node, leader.name) == "failed" for node in others),
        IN_TIME_S,
        "not shown as failed",
    )
    leader.start()
    wait_for(lambda: hosts.leader(), IN_TIME_S, "it does not come back")
    assert get(leader, "k") == b"2"


def test_a_stopped_node_is_shown_as_stopped_and_comes_back(hosts: LocalCluster) -> None:
    node = others_of(hosts, hosts.wait_for_leader())[0]
    others = others_of(hosts, node)
    assert node.stop() == 0
    wait_for(
        lambda: all(state_of(other, node.name) == "stopped" for other in others),
        IN_TIME_S,
        "not shown as stopped",
    )
    node.start()
    wait_for(
        lambda: all(state_of(other, node.name) == "alive" for other in others),
        IN_TIME_S,
        "not shown as alive again",
    )


def test_a_leader_that_is_cut_off_is_fenced_and_the_others_go_on(
    hosts: LocalCluster, network: Lan
) -> None:
    leader = hosts.wait_for_leader()
    others = others_of(hosts, leader)
    put(leader, "k", b"old")
    network.cut(hosts.nodes.index(leader) + 1)
    wait_for(lambda: hosts.leader(others), IN_TIME_S, "the majority elects nobody")
    put(others[0], "k", b"new")
    wait_for(lambda: answer_of(leader, "partition").standing == "minority", IN_TIME_S, "not fenced")
    started = time.monotonic()
    with pytest.raises(NotQuorate):
        put(leader, "k", b"must not be")
    assert time.monotonic() - started < 9.0, "a minority does not wait 10 s for a quorum"
    assert answer_of(leader, "status").verdict == "NOT QUORATE"
    with pytest.raises(NotQuorate):
        get(leader, "k")
    network.heal(hosts.nodes.index(leader) + 1)

    def reads_again() -> bytes:
        try:
            return get(leader, "k")
        except MusterError:
            return b""

    assert wait_for(reads_again, IN_TIME_S, "it does not come back") == b"new"
    wait_for(
        lambda: all(state_of(node, leader.name) == "alive" for node in others),
        IN_TIME_S,
        "the views do not converge",
    )


def test_an_agent_counts_on_both_sides_of_a_partition(
    hosts: LocalCluster, network: Lan, tmp_path: Path
) -> None:
    for node in hosts.nodes:
        node.start_worker()
    first = hosts.wait_for_leader()
    page = (Path(__file__).parents[2] / "docs/python/agent-failures.md").read_text()
    _, _, rest = page.partition("`votes.py`:\n\n```python\n")
    (tmp_path / "votes.py").write_text(rest.partition("```")[0])

    def muster(node: LocalNode, *argv: str) -> str:
        done = subprocess.run(
            [sys.executable, "-m", "muster.control.cli.main", "--socket", str(node.socket), *argv],
            cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=60,
            check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout
        return done.stdout.strip()

    muster(first, "run", "votes.py", "--when-alone", "keep")
    assert muster(first, "call", "votes", "vote") == "1"
    place = muster(first, "where", "votes")
    host = next(node for node in hosts.nodes if place.startswith(f"{node.name} "))
    other = others_of(hosts, host)[0]
    network.cut(hosts.nodes.index(host) + 1)
    assert muster(host, "call", "votes", "vote") == "2"
    assert muster(host, "call", "votes", "vote") == "3"
    assert muster(other, "call", "votes", "vote") == "2"
    network.heal(hosts.nodes.index(host) + 1)
    wait_for(
        lambda: "and what it did there is merged" in muster(other, "events"),
        IN_TIME_S,
        "nothing is merged",
    )
    assert muster(host, "call", "votes", "vote") == "5"
    assert re.search(r"yes +3\b", muster(other, "state", "show", "votes", "--apart"))


def test_operators_are_alerted_to_a_program_whose_address_another_machine_has(
    network: Lan, tmp_path: Path
) -> None:
    moving = "10.77.0.50/24"
    subprocess.run([*network.prefix(2), "ip", "address", "add", moving, "dev", "eth0"], check=True)
    with nodes_on(network, tmp_path, settings={"worker": {"addresses": [moving]}}) as hosts:
        hosts.start()
        hosts.wait_for_leader()
        node, _, third = hosts.nodes
        node.start_worker()
        third.start_worker()
        task = DeclaredTask(command=("sleep", "1000"), address=moving)
        with node.client() as client:
            client.call("programs.put", name="web", program=Declared(task=task))

            def is_reported() -> bool:
                (row,) = client.call("programs.list").programs
                return any(
                    "another machine has its address" in instance.note for instance in row.copies
                )

            wait_for(is_reported, IN_TIME_S, "it is not reported")
