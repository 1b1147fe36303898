"""What a killed Podman leaves in nftables is removed. nft is real, in a network namespace."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from hostkit.network import can_make_namespaces

pytestmark = [
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="needs root and network namespaces"),
    pytest.mark.skipif(shutil.which("nft") is None, reason="needs nftables"),
]

NETWORK = {"name": "stale", "network_interface": "podman1", "subnets": [{"subnet": "10.89.1.0/24"}]}
REMOVE = "from muster.worker.network_removal import remove_networks; remove_networks()"


def rules_of(number: int) -> str:
    """An excerpt of what netavark 1.14 adds for a network that publishes a port."""
    subnet = f"10.89.{number}.0/24"
    chain = f"nv_{number:08x}_10_89_{number}_0_nm24"
    return f"""table inet netavark {{
        chain {chain} {{ ip daddr {subnet} accept; ip daddr != 224.0.0.0/4 masquerade; }}
        chain {chain}_dnat {{ tcp dport 8080 dnat ip to 10.89.{number}.2:80; }}
        chain FORWARD {{ ip daddr {subnet} ct state established,related accept; }}
        chain POSTROUTING {{ ip saddr {subnet} jump {chain}; }}
        chain NETAVARK-HOSTPORT-DNAT {{ tcp dport 8080 jump {chain}_dnat; }}
        chain NETAVARK-ISOLATION-2 {{ oifname "podman{number}" drop; }}
    }}
    """


def state_after(script: str, *, rules: str) -> str:
    """The rules and bridges of a new namespace after a script, which must print no error."""
    whole = f"nft --file -; {script}; nft list ruleset; ip link show type bridge"
    argv = ["unshare", "--net", "sh", "-ec", whole]
    done = subprocess.run(argv, input=rules, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def removal(path: Path, *programs: str) -> str:
    """A script that removes NETWORK on a host that has only these programs and a fake Podman."""
    (path / "podman").write_text(f"#!/bin/sh\necho '{json.dumps([NETWORK])}'\n")
    (path / "podman").chmod(0o755)
    for program in programs:
        (path / program).symlink_to(shutil.which(program) or pytest.skip(f"needs {program}"))
    return f"ip link add podman1 type bridge; PATH={path} {sys.executable} -c '{REMOVE}'"


@pytest.mark.parametrize("programs", [("nft", "iptables"), ("nft",)], ids="+".join)
def test_removal_deletes_the_rules_and_chains_of_its_network_only(
    tmp_path: Path, programs: tuple[str, ...]
) -> None:
    others = rules_of(10) + rules_of(1).replace("inet netavark", "inet firewall")
    left = state_after(removal(tmp_path, "ip", *programs), rules=others + rules_of(1))
    assert left == state_after("true", rules=others)


@pytest.mark.parametrize("firewall", ["nft", "iptables"])
def test_removal_is_silent_without_the_table_or_nft(tmp_path: Path, firewall: str) -> None:
    assert state_after(removal(tmp_path, "ip", firewall), rules="") == ""
