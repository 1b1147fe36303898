"""A cluster over WireGuard, with the files of docs/operating/wireguard.md."""

import contextlib
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from hostkit.network import can_make_namespaces, lan
from integration.test_doctor import all_well, doctor_finds, healthy
from muster.node.commands.local_cluster import LocalCluster, wait_for
from testkit.daemons import IN_TIME_S, answer_of, muster, with_workers

pytestmark = [
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.xdist_group("namespaces"),
    pytest.mark.skipif(not can_make_namespaces(), reason="needs root and network namespaces"),
    pytest.mark.skipif(
        not (shutil.which("wg-quick") and shutil.which("wireguard-go")),
        reason="needs wireguard-tools, and wireguard-go for a kernel without the module",
    ),
]

PAGE = Path(__file__).parents[2] / "docs/operating/wireguard.md"
HOSTS = (1, 2, 3)


def output(*command, text=""):
    return subprocess.check_output(command, input=text, text=True).strip()


def tunnel_settings(number, keys):
    """The page's file, in which web1 and this host have changed places."""
    (text,) = re.findall(r"```ini\n(.*?)```", PAGE.read_text(), re.DOTALL)
    swapped = {"1": str(number), str(number): "1"}
    text = re.sub(r"(WEB|74\.0\.|0\.2\.)(\d)", lambda at: at[1] + swapped.get(at[2], at[2]), text)
    for host, key in keys.items():
        text = text.replace(f"PRIVATE_KEY_OF_WEB{host}", key)
        text = text.replace(f"PUBLIC_KEY_OF_WEB{host}", output("wg", "pubkey", text=key))
    return text


@pytest.fixture
def cluster(tmp_path):
    keys = {number: output("wg", "genkey") for number in HOSTS}
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(lan(f"muster-{os.getpid()}", 3, network="192.0.2"))
        for number in HOSTS:
            file = tmp_path / f"wg{os.getpid()}-{number}.conf"  # wireguard-go needs unique names
            file.touch(0o600)
            file.write_text(tunnel_settings(number, keys))
            quick = (*network.prefix(number), "wg-quick")
            subprocess.run([*quick, "up", file], check=True)
            stack.callback(subprocess.run, [*quick, "down", file], check=True)
        made = stack.enter_context(LocalCluster(tmp_path, 3, network="10.74.0"))
        for number, node in zip(HOSTS, made.nodes, strict=True):
            node.prefix = network.prefix(number)
        yield made


def test_a_volume_moves_through_the_tunnel_and_no_packet_is_fragmented(cluster):
    first = with_workers(cluster)
    healthy(cluster)
    wait_for(lambda: answer_of(first, "status").lease == "keepers", IN_TIME_S, "no keepers")
    doctor_finds(first, all_well, prefix=first.prefix)
    script = 'cd "$MUSTER_DATA"; test -e blob || head -c 3M /dev/urandom >blob; exec sleep 1000'
    options = ("--name", "app", "--prefer", "n1", "--data", "/srv/app")
    muster(first, "run", *options, "--", "sh", "-c", script)
    muster(first, "move", "app", "--to", "n2")
    before, after = (node.directory / "data/srv/app/blob" for node in cluster.nodes[:2])
    assert after.stat().st_size == 3 * 2**20
    assert after.read_bytes() == before.read_bytes()
    for node in cluster.nodes:
        names, values, *_ = output(*node.prefix, "cat", "/proc/net/snmp").splitlines()
        counters = dict(zip(names.split(), values.split(), strict=True))
        assert (counters["FragCreates"], counters["FragFails"]) == ("0", "0")
