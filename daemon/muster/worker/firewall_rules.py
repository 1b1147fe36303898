"""The worker's packet filter rules, which `firewall_tables` installs. Drops concern only new
connections."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from muster.base.netfilter.ruleset import FAMILIES
from muster_protocol.programs.ports import Published

Network = ipaddress.IPv4Network | ipaddress.IPv6Network

CHECK_TTL: Final = 255
"""Health checks send with this TTL. Unlike a packet mark, it cannot affect policy routing."""

BRIDGE_PREFIXES: Final = ("podman", "cni-podman")
"""The names of the bridges of Podman begin so."""


class Drop(NamedTuple):
    """The packets to drop at a hook, in both syntaxes. `spared`: exceptions that one rule of
    iptables cannot express."""

    hook: str
    nft: str
    iptables: str
    spared: tuple[str, ...] = ()


class Accept(NamedTuple):
    """The packets to accept in spite of the policy of an iptables chain."""

    chain: str
    iptables: str


Rule = Drop | Accept


class Bridge(NamedTuple):
    """The interface of a Podman network."""

    name: str
    subnets: tuple[Network, ...]
    has_dns: bool
    is_default: bool = False

    @property
    def versions(self) -> list[int]:
        return [subnet.version for subnet in self.subnets]


class Attachment(NamedTuple):
    """The bridges of a container, and the host's ports that lead to it."""

    bridges: Sequence[Bridge]
    routed: Sequence[int] = ()
    published: Sequence[Published] = ()

    @property
    def ports(self) -> list[tuple[str, int]]:
        """The protocol and the number of its IPv4 ports; of a range, only the first."""
        published = [(x.protocol, x.outside[0]) for x in self.published if ":" not in x.address]
        return [*(("tcp", port) for port in self.routed), *published]


def isolating(bridge: str, version: int = 4) -> Iterator[Drop]:
    """Other networks reach this bridge only by published ports, but not by those on loopback."""
    nft = f'oifname "{bridge}" iifname != "{bridge}"'
    iptables = f"-o {bridge} ! -i {bridge} -m conntrack"
    yield Drop("forward", f"{nft} ct status & dnat == 0", f"{iptables} ! --ctstate DNAT")
    if version == 4:
        nft += " ct original ip daddr 127.0.0.0/8"
        yield Drop("forward", nft, f"{iptables} --ctorigdst 127.0.0.0/8")


def enclosing(bridge: str, address: str) -> Drop:
    """The container with this address connects to nothing beyond its bridge and its host."""
    nft = f'iifname "{bridge}" oifname != "{bridge}" ip saddr {address}'
    return Drop("forward", nft, f"-i {bridge} ! -o {bridge} -s {address}")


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


def deferring(address: str, version: int) -> list[Drop]:
    """New TCP connections to this address get no reply, so their clients try again."""
    nft = f"{FAMILIES[version]} daddr {address} tcp flags & (syn | ack) == syn"
    return [Drop("input", nft, f"-d {address} -p tcp --syn")]


def confining(address: str, port: int) -> Iterator[Rule]:
    """Only this host's processes and containers reach this port of a local address. The sender's
    address would prove nothing, so the interface decides."""
    others = " ".join(f'iifname != "{each}*"' for each in BRIDGE_PREFIXES)
    match = f"-d {address} -p tcp --dport {port}"
    yield Drop(
        "input",
        f'ip daddr {address} tcp dport {port} iifname != "lo" {others}',
        f"{match} ! -i lo",
        spared=tuple(f"{match} -i {each}+" for each in BRIDGE_PREFIXES),
    )
    for each in BRIDGE_PREFIXES:
        yield Accept("INPUT", f"{match} -i {each}+")


def guarding(attachment: Attachment, sources: Sequence[Network], version: int) -> Iterator[Drop]:
    """Only this host and the `sources`, which must not overlap, reach the routed ports."""
    listed = ", ".join(map(str, sources))
    nft = f" {FAMILIES[version]} saddr != {{ {listed} }}" if sources else ""
    iptables = "".join(f" -m iprange ! --src-range {each[0]}-{each[-1]}" for each in sources)
    for port in attachment.routed:
        yield Drop(
            "prerouting",
            f'tcp dport {port} iifname != "lo" fib daddr type local{nft}',
            f"! -i lo -p tcp --dport {port} -m addrtype --dst-type LOCAL{iptables}",
        )
        if attachment.bridges:  # without NAT, a connection would hang at Podman's own socket
            yield Drop("input", f"tcp dport {port}", f"-p tcp --dport {port}")
        for bridge in attachment.bridges:
            if bridge.is_default:
                yield from isolating(bridge.name, version)


def connecting(bridge: Bridge, version: int) -> Iterator[Accept]:
    """Containers reach other hosts, each other, and their DNS server. Podman allows this too, but
    its own nftables table cannot override a policy of iptables."""
    yield Accept("FORWARD", f"-o {bridge.name} -m conntrack --ctstate ESTABLISHED,RELATED")
    for subnet in (each for each in bridge.subnets if each.version == version):
        outgoing = f"-i {bridge.name} -s {subnet}"
        yield Accept("FORWARD", outgoing)
        for protocol in ("udp", "tcp") if bridge.has_dns else ():
            yield Accept("INPUT", f"{outgoing} -d {subnet} -p {protocol} --dport 53")


def opening_routed(bridge: Bridge, port: int, sources: Sequence[Network]) -> Iterator[Accept]:
    """The `sources` reach this routed port."""
    for source in sources:
        yield Accept("FORWARD", f"-s {source} {_translated(bridge, 'tcp', range(port, port + 1))}")


def opening_published(bridge: Bridge, port: Published, version: int) -> Iterator[Accept]:
    """Everybody reaches this port at its declared address, unless that is on loopback."""
    match = _translated(bridge, port.protocol, port.outside)
    if port.address:
        address = ipaddress.ip_address(port.address)
        if address.is_loopback or address.version != version:
            return
        match += "" if address.is_unspecified else f" --ctorigdst {address}"
    yield Accept("FORWARD", match)


def _translated(bridge: Bridge, protocol: str, ports: range) -> str:
    original = f"--ctorigdstport {ports[0]}" + (f":{ports[-1]}" if len(ports) > 1 else "")
    return f"-o {bridge.name} -p {protocol} -m conntrack --ctstate DNAT {original}"
