"""Addresses and host names of nodes, and the choice of a node's own address.

**An endpoint** of a node is an IP address, or a host name, whose addresses may change.

**A node's own address.** Choose the address that a node advertises to the others, if no
setting names one.

A host may have several: of its LAN, of an uplink, a VPN, and of bridges for containers. What the
node knows of the others shows which one they reach. The most reliable comes first:

1. an own address that `cluster.join` lists;
2. the address from which this host sends to a member that is at an address of `cluster.join`;
   then to a discovered address, if a source has discovered this own one, too; then to any
   member; then to an address of `cluster.join` where nobody answers yet;
3. the address that it uses towards the internet;
4. any own address. On a LAN without a router, nodes may still find each other by multicast.

In 2, the present address stays if it is among several, because members come and go.

The choice is repeated periodically. After a power cut, the uplink may be up before the LAN is.
"""

from __future__ import annotations

import base64
import ipaddress
import re
import urllib.parse
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from muster_protocol.errors import UsageError
from muster_protocol.types import Address, parse_address

DISCOVERED_MAX: Final = 100
"""The most addresses that count of one source, as many as `cluster.join` may hold. One member that
answers is enough, and a source that lies must not crowd out the others."""

_LABEL: Final = r"[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_NAME: Final = re.compile(rf"(?:{_LABEL}\.)*(?![0-9]+\.?\Z){_LABEL}\.?")
"""The last label is no number, because such a text is a mistyped IP address (RFC 3696, 2)."""

_NAME_CHARS_MAX: Final = 253


class HostName(msgspec.Struct, frozen=True):
    """A host by its name."""

    name: str
    port: int

    def __str__(self) -> str:
        return f"{self.name}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        """Whether this name always means this host (RFC 6761)."""
        return f".{self.name.rstrip('.')}".endswith(".localhost")


def parse_endpoint(text: str, *, default_port: int) -> Address | HostName:
    """Parse an address, as `parse_address` does, or `web1.example.org` with an optional port.

    Errors: UsageError.
    """
    name, _, port = text.partition(":")
    is_name = text.count(":") < 2 and len(name) <= _NAME_CHARS_MAX and _NAME.fullmatch(name)
    if not is_name:
        return parse_address(text, default_port=default_port)
    if port and not (re.fullmatch(r"[0-9]{1,5}", port) and 0 < int(port) < 2**16):
        raise UsageError(f"address {text!r}: the port must be between 1 and 65535")
    return HostName(name.lower(), int(port) if port else default_port)


def parse_url(url: str) -> tuple[str, str]:
    """The server of a URL, such as `https://example.org:8443`, and its path with the query.

    Errors: UsageError, which does not quote the URL, because that may be a secret.
    """
    try:
        parts = urllib.parse.urlsplit(url)
        port = parts.port or 443
    except ValueError as error:
        raise UsageError(f"this is no URL: {error}") from error
    if not re.fullmatch("https?://[!-~]+", url):
        raise UsageError("this is no URL that begins with https:// or http://")
    parse_endpoint(parts.hostname or "", default_port=port)
    target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    return f"{parts.scheme}://{parts.netloc}", target


def basic_auth_of(url: urllib.parse.SplitResult) -> str:
    """The value of the header Authorization for a URL with `user:password@`, else ""."""
    if url.username is None:
        return ""
    user = urllib.parse.unquote(url.username)
    password = urllib.parse.unquote(url.password or "")
    return f"Basic {base64.b64encode(f'{user}:{password}'.encode()).decode()}"


def why_no_peer(address: Address, own: Address) -> str:
    """Why no other node can be at `address`, if this one is at `own`; "" if one can."""
    if not is_destination(address):
        return "this is not the address of a single host"
    if address == own:
        return "this is the node's own address"
    if address.family != own.family:
        return f"this node listens on {own.family} only; see node.bind"
    if own.is_loopback and not address.is_loopback:
        return f"this node cannot reach it from {own.host}; set node.bind first"
    return ""


def is_destination(address: Address) -> bool:
    """Whether this is the address of a single host, with a port."""
    ip = ipaddress.ip_address(address.host)
    return address.port != 0 and not ip.is_unspecified and not ip.is_multicast


def bracketed(text: str, *, port: int) -> str:
    """What somebody probably meant who wrote an IPv6 address and `port` without brackets; "" if
    `text` is clear."""
    host, _, last = text.rpartition(":")
    try:
        is_unclear = last == str(port) and ipaddress.ip_address(host).version == 6
    except ValueError:
        return ""
    return f"[{host}]:{port}" if is_unclear and not text.startswith("[") else ""


def usable_addresses(
    discovered: Iterable[Address], own: Address
) -> tuple[tuple[Address, ...], str]:
    """Filter the addresses that a source has found: the result has those at which a node may be,
    including this one. If there are none, the text gives the reason.

    A loopback address means this host, unless the node itself is at one: Debian gives each host's
    own name 127.0.1.1.
    """
    candidates = [
        address
        for address in dict.fromkeys(discovered)
        if own.is_loopback or not address.is_loopback
    ]
    useful = [address for address in candidates if address == own or not why_no_peer(address, own)]
    if candidates and not useful:
        return (), f"{candidates[0]}: {why_no_peer(candidates[0], own)}"
    return tuple(useful[:DISCOVERED_MAX]), ""


Route = Callable[[str | None], str | None]
"""Returns the address from which this host sends to another one, or to the internet (None). It
returns None if there is no route."""


class OwnHost(msgspec.Struct, frozen=True):
    """An address of this host."""

    host: str
    is_stable: bool = True
    """False for an address that this node must not advertise: a temporary one of IPv6 (RFC 8981), a
    deprecated one, and one that the kernel still compares with the neighbours' ("tentative").
    Addresses that muster moves from host to host are deprecated ones."""


def choose_host(
    own: Iterable[OwnHost],
    *,
    joins: Sequence[str],
    members: Sequence[str],
    route: Route,
    present: str = "",
    discovered: Sequence[str] = (),
) -> str | None:
    """The host's address to advertise; None if it has no stable one. All addresses are of one IP
    version. `joins`: from `cluster.join`. `members`: of the live members. `present`: the
    address that the others know. `discovered`: what the sources of discovery have found."""
    stable = [each.host for each in own if each.is_stable]
    # A loopback address among others is a mistake: other hosts cannot use it.
    if not all(map(_is_loopback, (*joins, *members))):
        joins = [host for host in joins if not _is_loopback(host)]
    for host in joins:
        if host in stable:
            return host
    joined = [host for host in joins if host in members]
    # An inventory may also list addresses that lead nowhere, such as those of bridges.
    listed = [host for host in discovered if host in stable]
    others = [host for host in discovered if host not in stable] if listed else []
    rules = (joined, stable), (others, listed), (members, stable), (joins, stable), ([None], stable)
    for targets, usable in rules:
        sources = (source for source in map(route, targets) if source in usable)
        first = next(sources, None)
        if first is not None:
            is_present_usable = bool(present) and first != present and present in sources
            return present if is_present_usable else first
    return next((host for host in stable if not _is_loopback(host)), None)


def _is_loopback(host: str) -> bool:
    return ipaddress.ip_address(host).is_loopback
