"""`muster doctor` on three hosts on a bridge: a firewall, and a link with a small MTU."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostkit.network import Lan, can_make_namespaces, cluster_on, lan
from integration.test_doctor import Check, Diagnosis, all_well, doctor_finds, healthy
from muster.base.files import DiskFiles
from muster.node.commands.local_cluster import LocalCluster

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
        healthy(cluster)
        yield cluster


def examined(hosts: LocalCluster, number: int, check: Check) -> Diagnosis:
    node = hosts.nodes[number - 1]
    return doctor_finds(node, check, prefix=node.prefix)


def verdicts(found: Diagnosis, check: str, about: str) -> list[str]:
    return sorted({finding["verdict"] for finding in found.of(check, about)})


def finds(**expected: list[str]) -> Check:
    """A failure, and of each `CHECK_NODE` these verdicts."""

    def check(found: Diagnosis) -> None:
        assert found.code == 1
        names = {key: key.replace("way_back", "way-back").split("_") for key in expected}
        seen = {key: verdicts(found, kind, about) for key, (kind, about) in names.items()}
        assert seen == expected, found.report

    return check


def test_hosts_on_a_lan_are_well(hosts: LocalCluster) -> None:
    examined(hosts, 1, all_well)


@pytest.mark.skipif(shutil.which("nft") is None, reason="needs nftables")
def test_a_firewall_that_drops_packets_is_seen_from_both_sides(
    hosts: LocalCluster, network: Lan
) -> None:
    network.drop_packets(2)
    examined(hosts, 1, finds(udp_n2=["FAIL"], tcp_n2=["OK"], udp_n3=["OK"]))
    fail = ["FAIL"]  # answers do not get here
    examined(hosts, 2, finds(udp_n1=fail, way_back_n1=fail, udp_n3=fail, way_back_n3=fail))


@pytest.mark.skipif(shutil.which("nft") is None, reason="needs nftables")
def test_a_firewall_is_seen_before_the_daemon_starts(hosts: LocalCluster, network: Lan) -> None:
    assert hosts.nodes[1].stop() == 0
    network.drop_packets(2)
    ok = ["OK"]
    fail = ["FAIL"]
    seen = finds(tcp_n1=ok, tcp_n3=ok, udp_n1=fail, udp_n3=fail, way_back_n1=fail, way_back_n3=fail)
    found = examined(hosts, 2, seen)
    for other in ("n1", "n3"):
        (back,) = found.of("way-back", other)
        assert "open UDP 7411 in this host's firewall" in back["fix"]


def test_an_mtu_of_1280_is_enough(hosts: LocalCluster, network: Lan) -> None:
    for number in (1, 2, 3):
        network.narrow(number, 1_280)
    examined(hosts, 1, all_well)


def test_a_small_mtu_is_reported_in_each_direction(hosts: LocalCluster, network: Lan) -> None:
    """Our own packets leave in fragments, since we know; the others' are lost, as they do not."""
    network.narrow(2, 1_200)
    ok = ["OK"]
    both = ["FAIL", "WARN"]
    examined(hosts, 2, finds(mtu_n1=both, mtu_n3=both, udp_n1=ok, udp_n3=ok))

    def towards(found: Diagnosis) -> None:
        assert "FAIL" in verdicts(found, "mtu", "n2")
        assert verdicts(found, "mtu", "n3") == ["OK"]

    examined(hosts, 1, towards)


def test_a_host_without_a_route_is_silent_and_reported_in_time(
    hosts: LocalCluster, network: Lan
) -> None:
    network.cut(3)
    examined(hosts, 1, finds(tcp_n3=["FAIL"], udp_n3=[]))  # one fault is reported once


def test_who_holds_a_state_directory_on_an_overlay_is_seen(tmp_path: Path) -> None:
    """Its files have another device for `stat` than for /proc/locks. The doctor took a directory in
    use for a free one, and checked what a daemon was writing."""
    code = (
        "import os, sys; from pathlib import Path\n"
        "from muster.health.doctor.state_directory import holder_of\n"
        "from muster.base.files import DiskFiles\n"
        "held = DiskFiles(Path(sys.argv[1])); print(holder_of(held.directory) == os.getpid())"
    )
    mounts = (
        "mkdir lower upper work all && mount -t tmpfs tmpfs lower && "
        "mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work all && "
        '"$1" -c "$2" all/state'
    )
    command = ["unshare", "--mount", "sh", "-c", mounts, "sh", sys.executable, code]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == ("True\n", "")


def test_who_holds_a_state_directory_outside_the_container_is_seen(tmp_path: Path) -> None:
    """/proc/locks does not show that there. The doctor took a directory in use for a free one."""
    held = DiskFiles(tmp_path / "held")
    free = DiskFiles(tmp_path / "free")
    free.close()
    code = (
        "import sys; from pathlib import Path\n"
        "from muster.health.doctor.state_directory import holder_of\n"
        "print(*(holder_of(Path(path)) for path in sys.argv[1:]))"
    )
    container = ["unshare", "--pid", "--fork", "--mount-proc", sys.executable, "-c", code]
    command = [*container, str(held.directory), str(free.directory)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    held.close()
    assert (done.stdout, done.stderr) == ("-1 0\n", "")
