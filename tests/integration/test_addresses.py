"""Hosts whose addresses change, and hosts with addresses that must not be advertised."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostkit.network import Lan, can_make_namespaces, ip, lan, nodes_on
from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from muster_protocol.control.methods import JoinParams
from testkit.daemons import IN_TIME_S, answer_of, verdict

pytestmark = [
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.xdist_group("namespaces"),
    pytest.mark.skipif(not can_make_namespaces(), reason="needs root and network namespaces"),
]

FINDS_OUT = {
    "node": {"bind": "0.0.0.0"},
    "cluster": {"join": ["203.0.113.9", "10.77.0.1", "10.77.0.2", "10.77.0.3"]},
}
"""Nodes that find out their addresses. Their hosts have no default route, so no way to the first
one."""


@pytest.fixture
def network() -> Iterator[Lan]:
    with lan(f"muster-{os.getpid()}", 3) as made:
        yield made


@pytest.fixture
def hosts(network: Lan, tmp_path: Path) -> Iterator[LocalCluster]:
    with nodes_on(network, tmp_path, FINDS_OUT) as cluster:
        cluster.start()
        all_healthy(cluster)
        yield cluster


def all_healthy(cluster: LocalCluster) -> None:
    def is_it() -> bool:
        return all(verdict(node) == "HEALTHY" for node in cluster.nodes)

    wait_for(is_it, IN_TIME_S, "the cluster does not get healthy")


def addresses(node: LocalNode) -> list[str]:
    return [row.address for row in answer_of(node, "members").members]


def test_the_others_learn_the_new_address_of_a_running_node(
    hosts: LocalCluster, network: Lan
) -> None:
    first, *_, moved = hosts.nodes
    assert addresses(first) == [f"10.77.0.{number}:7411" for number in (1, 2, 3)]
    network.move(3, "10.77.0.103")
    wait_for(lambda: "10.77.0.103:7411" in addresses(first), IN_TIME_S, "the others do not know")
    all_healthy(hosts)
    assert answer_of(moved, "status").address == "10.77.0.103:7411"


def test_all_hosts_get_new_addresses_while_they_are_off(hosts: LocalCluster, network: Lan) -> None:
    for node in hosts.nodes:
        node.kill()
    for number, node in enumerate(hosts.nodes, start=1):
        network.move(number, f"10.77.0.{100 + number}")
        node.start()
    first = hosts.nodes[0]
    wait_for(lambda: verdict(first) == "NOT QUORATE", IN_TIME_S, "no verdict")
    assert "muster join ADDRESS" in answer_of(first, "status").problems[0].next
    with first.client() as client:
        client.call("join", JoinParams(addresses=["10.77.0.102", "10.77.0.103"]))
    all_healthy(hosts)


@pytest.mark.parametrize("source", ["mdns", "multicast"])
def test_hosts_with_new_addresses_find_each_other_again(
    network: Lan, tmp_path: Path, source: str
) -> None:
    """No setting names an address, and those that the nodes remember are wrong."""
    settings = {"node": {"bind": ""}, "cluster": {"join": []}, "discovery": {source: True}}
    with nodes_on(network, tmp_path, settings) as cluster:
        cluster.start()
        all_healthy(cluster)
        for number, node in enumerate(cluster.nodes, start=1):
            node.kill()
            network.move(number, f"10.77.0.{100 + number}")
        cluster.start()
        all_healthy(cluster)


def on_host(network: Lan, code: str) -> str:
    """What Python prints on the first host."""
    command = [
        *network.prefix(1),
        sys.executable,
        "-c",
        f"from muster.base.hosts import *; {code}",
    ]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def test_a_temporary_address_is_neither_announced_nor_used(network: Lan) -> None:
    host = network.prefix(1)[-1]
    for name, value in (("use_tempaddr", "2"), ("accept_dad", "0"), ("dad_transmits", "0")):
        setting = f"net.ipv6.conf.eth0.{name}={value}"
        subprocess.run([*network.prefix(1), "sysctl", "-qw", setting], check=True)
    ip("-n", host, "addr", "add", "2001:db8::1/64", "dev", "eth0", "mngtmpaddr")

    def own() -> str:
        return on_host(network, "print(*(h.is_stable for h in own_hosts('IPv6')))")

    wait_for(lambda: sorted(own().split()) == ["False", "True", "True"], IN_TIME_S, "none is made")
    assert on_host(network, "print(source_towards('2001:db8::2'))") == "2001:db8::1"


def test_only_own_addresses_count_where_every_address_can_be_bound(network: Lan) -> None:
    """keepalived and HAProxy need that."""
    setting = "net.ipv4.ip_nonlocal_bind=1"
    subprocess.run([*network.prefix(1), "sysctl", "-qw", setting], check=True)
    asked = ["10.77.0.1", "10.77.0.2", "127.0.0.9"]
    assert on_host(network, f"print(*map(is_own_host, {asked}))") == "True False True"
