"""Three hosts with real firewalls share a ban list, and one of them is isolated."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostkit.network import Lan, can_make_namespaces, cluster_on, lan
from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for

BANLIST = Path(__file__).with_name("banlist.py")
BAN_TIMEOUT_S = 60.0

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.root,
    pytest.mark.xdist_group("namespaces"),
    pytest.mark.skipif(
        not can_make_namespaces() or shutil.which("nft") is None, reason="needs root and nftables"
    ),
]


@pytest.fixture(scope="module")
def network() -> Iterator[Lan]:
    with lan(f"bans-{os.getpid()}", 3) as made:
        yield made


@pytest.fixture(scope="module")
def cluster(network: Lan, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Each host keeps its firewall up to date."""
    with cluster_on(network, tmp_path_factory.mktemp("bans")) as made:
        watching = [
            subprocess.Popen([*command(node), "watch", "bans", "--", str(BANLIST)])
            for node in made.nodes
        ]
        yield made
        for process in watching:
            process.terminate()
            process.wait()


def command(node: LocalNode) -> list[str]:
    return [*node.prefix, "muster", "--socket", str(node.socket), "shared"]


def is_dropped(node: LocalNode, address: str) -> bool:
    """True if the firewall of this host drops packets from there."""
    name = "v6" if ":" in address else "v4"
    element = f"nft get element inet bans {name} {{ {address} }}".split()
    return not subprocess.run([*node.prefix, *element], capture_output=True, check=False).returncode


def test_a_ban_holds_on_its_host_at_once_and_on_the_others_after_a_partition(
    network: Lan, cluster: LocalCluster
) -> None:
    first, *others = cluster.nodes

    def wait_until_dropped(nodes: list[LocalNode], address: str) -> None:
        wait_for(
            lambda: all(is_dropped(n, address) for n in nodes), BAN_TIMEOUT_S, f"no ban: {address}"
        )

    subprocess.run([*command(first), "add", "bans", "192.0.2.7", "no address"], check=True)
    wait_until_dropped(cluster.nodes, "192.0.2.7")
    network.cut(1)
    subprocess.run([*command(first), "add", "bans", "198.51.100.0/24"], check=True)
    subprocess.run([*command(others[0]), "add", "bans", "2001:db8::7"], check=True)
    subprocess.run([*command(others[0]), "remove", "bans", "192.0.2.7"], check=True)
    wait_until_dropped([first], "198.51.100.9")
    wait_until_dropped(others, "2001:db8::7")
    assert not is_dropped(others[0], "198.51.100.9")
    network.heal(1)
    for address in ("198.51.100.9", "2001:db8::7"):
        wait_until_dropped(cluster.nodes, address)
    wait_for(lambda: not is_dropped(first, "192.0.2.7"), BAN_TIMEOUT_S, "the ban is not lifted")


def test_a_ban_of_all_hosts_can_be_lifted(cluster: LocalCluster) -> None:
    """It must not isolate the hosts from each other, also if they connect anew."""
    first, second, third = cluster.nodes
    subprocess.run([*command(first), "add", "bans", "10.0.0.0/8"], check=True)
    wait_for(
        lambda: all(is_dropped(n, "10.77.0.1") for n in cluster.nodes), BAN_TIMEOUT_S, "no ban"
    )
    second.stop()
    second.start()
    cluster.wait_for_leader()
    subprocess.run([*command(second), "remove", "bans", "10.0.0.0/8"], check=True)
    wait_for(lambda: not is_dropped(third, "10.77.0.1"), BAN_TIMEOUT_S, "the ban is not lifted")
