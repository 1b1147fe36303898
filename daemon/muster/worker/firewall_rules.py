"""The worker's packet filter rules, for nftables or else for iptables. All of them drop new IPv4
connections, so they hold whatever netavark or the host's own firewall accepts.

They are in the table `ip muster`, or in the chains `MUSTER-*` of the table `mangle`. Both come
before destination NAT, and each change replaces all rules in one transaction.
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Sequence
from typing import Final, NamedTuple

from muster_protocol.errors import LocalError

HOOKS: Final = ("prerouting", "forward", "output")

CHECK_TTL: Final = 255
"""Health checks send with this TTL. Unlike a packet mark, it cannot affect policy routing."""

TIMEOUT_S: Final = 10.0
"""For each command. It usually takes 10 ms, but may wait for netavark's lock."""


class Drop(NamedTuple):
    """The packets to drop at a hook, in both syntaxes."""

    hook: str
    nft: str
    iptables: str


def isolating(bridge: str) -> list[Drop]:
    """Other networks reach this bridge only by published ports, but not by those on loopback."""
    nft = f'oifname "{bridge}" iifname != "{bridge}"'
    iptables = f"-o {bridge} ! -i {bridge} -m conntrack"
    return [
        Drop("forward", f"{nft} ct status & dnat == 0", f"{iptables} ! --ctstate DNAT"),
        Drop(
            "forward",
            f"{nft} ct original ip daddr 127.0.0.0/8",
            f"{iptables} --ctorigdst 127.0.0.0/8",
        ),
    ]


def hiding(address: str, protocol: str, ports: range) -> list[Drop]:
    """Nobody reaches these ports at this address."""
    nft = f"ip daddr {address} {protocol} dport >= {ports[0]} {protocol} dport <= {ports[-1]}"
    iptables = f"-d {address} -p {protocol} --dport {ports[0]}:{ports[-1]}"
    return [Drop(hook, nft, iptables) for hook in ("prerouting", "output")]


def closing(address: str) -> list[Drop]:
    """Only this host's health checks reach this address."""
    nft = f"ip daddr {address}"
    iptables = f"-d {address}"
    return [
        Drop("prerouting", f'{nft} iifname != "lo"', f"{iptables} ! -i lo"),
        Drop("output", f"{nft} ip ttl < {CHECK_TTL}", f"{iptables} -m ttl --ttl-lt {CHECK_TTL}"),
    ]


def install(rules: Sequence[Drop]) -> None:
    """Replace all rules. Without any, nothing of muster is left. Blocks. Errors: LocalError."""
    has_nft = shutil.which("nft") is not None
    if has_nft:
        _run("nft", "--file", "-", text=_nft_script(rules))
    if shutil.which("iptables"):  # it has the earlier rules if nftables was installed since
        _install_iptables(() if has_nft else rules)
    elif rules and not has_nft:
        raise LocalError("there is no packet filter: apt install nftables")


def _nft_script(rules: Sequence[Drop]) -> str:
    lines = ["add table ip muster", "delete table ip muster"]
    if rules:
        lines.append("add table ip muster")
        for hook in HOOKS:
            lines += [
                f"add chain ip muster {hook} {{ type filter hook {hook} priority mangle; }}",
                f"add rule ip muster {hook} ct state established,related accept",
            ]
        lines += [f"add rule ip muster {rule.hook} {rule.nft} drop" for rule in rules]
    return "\n".join([*lines, ""])


def _install_iptables(rules: Sequence[Drop]) -> None:
    present = _run("iptables-save").split("\n")
    lines = []
    for hook in HOOKS:
        chain = f"MUSTER-{hook.upper()}"
        jump = f"{hook.upper()} -j {chain}"
        has_jump = f"-A {jump}" in present
        if rules:
            lines.append(f":{chain} - [0:0]")  # creates the chain, or empties it
            lines += [] if has_jump else [f"-I {jump}"]
            lines.append(f"-A {chain} -m conntrack --ctstate ESTABLISHED,RELATED -j RETURN")
            lines += [f"-A {chain} {rule.iptables} -j DROP" for rule in rules if rule.hook == hook]
        elif has_jump:
            lines += [f"-D {jump}", f"-F {chain}", f"-X {chain}"]
    if lines:
        script = "\n".join(["*mangle", *lines, "COMMIT", ""])
        _run("iptables-restore", "--wait", "--noflush", text=script)


def _run(*argv: str, text: str = "") -> str:
    """The output of a command that reads `text`. Errors: LocalError."""
    try:
        done = subprocess.run(  # noqa: S603 (our own argv)
            argv, input=text, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LocalError(f"{argv[0]} fails: {error}") from error
    if done.returncode:
        first_line = done.stderr.strip().partition("\n")[0]
        raise LocalError(f"{argv[0]} fails: {first_line}")
    return done.stdout
