"""Removes the Podman networks of groups, once their containers are gone. All functions block.

netavark deletes a network's bridge and firewall rules with its last container. But if Podman was
killed while it connected a container, it has no record of that. The bridge then stays, and so may
aardvark-dns, and a rule that sends a published port nowhere. So what is left of them is deleted
first, while no other network can get this subnet. The rules are in iptables on Debian 12, and in
nftables on Debian 13.
"""

from __future__ import annotations

import fcntl
import ipaddress
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

TIMEOUT_S: Final = 10.0
"""For each command. On a busy disk, Podman usually takes 1 s."""

DNS: Final = Path("/run/containers/networks/aardvark-dns")
"""aardvark-dns serves the networks that have a file there. After SIGHUP, it ends if none has."""

TABLE: Final = "inet netavark"
"""netavark's table in nftables, which all networks share."""

Subnets = Sequence[ipaddress.IPv4Network | ipaddress.IPv6Network]


def remove_networks(*filters: str) -> None:
    """Remove the networks that match all these filters of Podman. Errors go to standard error."""
    listing = _run("podman", "network", "ls", "--format=json", *(f"--filter={x}" for x in filters))
    for network in json.loads(listing or "[]"):
        if _exists(network.get("network_interface", "")):
            _sweep(network)
        _forget_names(network["name"])
        _run("podman", "network", "rm", "--force", "--time=0", network["name"])


def _exists(interface: str) -> bool:
    try:
        socket.if_nametoindex(interface)
    except OSError:
        return False
    return True


def _sweep(network: dict[str, Any]) -> None:
    """Delete the rules of a network, and its bridge with all that is connected to it."""
    bridge = network["network_interface"]
    subnets = [ipaddress.ip_network(each["subnet"]) for each in network.get("subnets", ())]
    if shutil.which("iptables"):
        _sweep_iptables(network["name"], bridge=bridge, subnets=subnets)
    if shutil.which("nft") and f"table {TABLE}" in _run("nft", "list tables inet").split("\n"):
        _sweep_nftables(bridge, subnets)
    ports = json.loads(_run("ip", "-json", "link", "show", "master", bridge) or "[]")
    for interface in (*(port["ifname"] for port in ports if port), bridge):
        _run("ip", "link", "delete", interface)


def _sweep_iptables(name: str, *, bridge: str, subnets: Subnets) -> None:
    for table in ("nat", "filter"):
        iptables = ("iptables", "--wait", "--table", table)
        for rule in _run(*iptables, "--list-rules").split("\n"):
            if is_rule_of(rule, name, bridge, subnets):
                _run(*iptables, "--delete", *shlex.split(rule)[1:])


def _sweep_nftables(bridge: str, subnets: Subnets) -> None:
    """Delete a network's chains, and the rules that jump there or match its bridge or subnet."""
    listing = json.loads(_run("nft", "--json", f"list table {TABLE}") or "{}").get("nftables", ())
    names = (each["chain"]["name"] for each in listing if "chain" in each)
    chains = [name for name in names if _is_chain_of(name, subnets)]
    prefixes = [{"prefix": {"addr": str(x.network_address), "len": x.prefixlen}} for x in subnets]
    commands = [
        f"delete rule {TABLE} {rule['chain']} handle {rule['handle']}"
        for rule in (each["rule"] for each in listing if "rule" in each)
        if rule["chain"] not in chains and _refers_to(rule, (bridge, *chains, *prefixes))
    ]
    commands += [f"{verb} chain {TABLE} {name}" for verb in ("flush", "delete") for name in chains]
    if commands:
        _run("nft", *(f"{command};" for command in commands))  # one transaction


def _is_chain_of(chain: str, subnets: Subnets) -> bool:
    """The chains of 10.89.0.0/24 are `nv_<network id>_10_89_0_0_nm24`, and that with `_dnat`."""
    names = (str(x).replace(".", "_").replace(":", "-").replace("/", "_nm") for x in subnets)
    return any(re.fullmatch(f"nv_[0-9a-f]+_{name}(_dnat)?", chain) for name in names)


def _refers_to(rule: dict[str, Any], values: Sequence[object]) -> bool:
    """Whether a rule of `nft --json` matches one of these values, or jumps to it."""
    return any(
        each.get("match", {}).get("right") in values or each.get("jump", {}).get("target") in values
        for each in rule["expr"]
    )


def _forget_names(network: str) -> None:
    if not (DNS / network).exists():
        return
    try:
        with DNS.with_name("aardvark.lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # as netavark does
            (DNS / network).unlink()
            pid = int((DNS / "aardvark.pid").read_text())
            if Path(f"/proc/{pid}/comm").read_bytes() == b"aardvark-dns\n":
                os.kill(pid, signal.SIGHUP)
    except (FileNotFoundError, ProcessLookupError):
        return  # it does not run
    except (OSError, ValueError) as error:
        sys.stderr.write(f"aardvark-dns: {error}\n")


def is_rule_of(
    rule: str,
    name: str,
    bridge: str,
    subnets: Subnets,
) -> bool:
    """Whether netavark has made this line of `iptables --list-rules` for a network."""
    if re.match(r"-A (NETAVARK|POSTROUTING -s \S+ -j NETAVARK)", rule) is None:
        return False
    addresses = map(ipaddress.ip_address, re.findall(r"(?<= )\d+\.\d+\.\d+\.\d+(?=[/:]| |$)", rule))
    is_inside = any(address in subnet for address in addresses for subnet in subnets)
    return is_inside or bridge in rule.split() or f"name: {name} id: " in rule


def _run(*argv: str) -> str:
    """The output of a command; "" if it fails."""
    try:
        done = subprocess.run(  # noqa: S603 (our own argv)
            argv, capture_output=True, text=True, timeout=TIMEOUT_S, check=True
        )
    except (OSError, subprocess.SubprocessError) as error:
        reason = error.stderr.strip() if isinstance(error, subprocess.CalledProcessError) else error
        sys.stderr.write(f"{argv[0]}: {reason}\n")
        return ""
    return done.stdout
