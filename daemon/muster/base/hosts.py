"""Ask the kernel for the addresses of this host, and the resolver for those of names.

The kernel lists the addresses with their flags. Trying to bind an address would not do: with
`net.ipv4.ip_nonlocal_bind`, which keepalived and HAProxy need, every address can be bound.
"""

from __future__ import annotations

import os
import socket
import struct
import sys
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface
from typing import TYPE_CHECKING, Final

import msgspec

from muster_protocol.base.addresses import OwnHost, choose_host
from muster_protocol.types import Address

if TYPE_CHECKING:
    import trio

    from muster.base.endpoints import Network
    from muster_protocol.base.addresses import HostName


_ANYWHERE: Final = {"IPv4": "192.0.2.1", "IPv6": "2001:db8::1"}
"""Documentation addresses (RFC 5737, 3849), which any default route matches."""

_FAMILIES: Final = {"IPv4": socket.AF_INET, "IPv6": socket.AF_INET6}

# linux/if_addr.h
_TEMPORARY = 0x01
"""In IPv4, this flag marks a secondary address of the same network, which is permanent."""
_DAD_FAILED = 0x08
_DEPRECATED = 0x20
_TENTATIVE = 0x40

_ADDR_PREFERENCES = 72
_PREFER_PUBLIC = 0x02
"""IPV6_ADDR_PREFERENCES and IPV6_PREFER_SRC_PUBLIC from linux/in6.h (RFC 5014)."""


def reached_at(
    network: Network,
    bound: Address,
    joins: Sequence[Address],
    members: Sequence[Address] = (),
    present: Address | None = None,
    discovered: Sequence[Address] = (),
) -> Address | None:
    """The address at which others reach a node that listens on `bound`; None if this host has no
    suitable one now. The other arguments: see `choose_host`. Errors: OSError."""
    if not ip_address(bound.host).is_unspecified:
        return bound
    family = bound.family
    host = choose_host(
        network.own_hosts(family),
        joins=[address.host for address in joins if address.family == family],
        members=[address.host for address in members if address.family == family],
        route=lambda to: network.source_towards(to or _ANYWHERE[family]),
        present=present.host if present is not None else "",
        discovered=[address.host for address in discovered if address.family == family],
    )
    return Address(host, bound.port) if host is not None else None


def own_hosts(family: str) -> tuple[OwnHost, ...]:
    return tuple(
        OwnHost(str(address.interface.ip), _is_stable(address.flags, family))
        for address in addresses(_FAMILIES[family])
        # Such IPv6 addresses work on one link only.
        if address.interface.version == 4 or not address.interface.ip.is_link_local
    )


def is_own_host(host: str) -> bool:
    ip = ip_address(host)
    return ip.is_loopback or any(own.host == host for own in own_hosts(f"IPv{ip.version}"))


def source_towards(host: str) -> str | None:
    with socket.socket(_FAMILIES["IPv6" if ":" in host else "IPv4"], socket.SOCK_DGRAM) as probe:
        prefer_stable_address(probe)
        try:
            probe.connect((host, 1))  # chooses a route, sends nothing
        except OSError:
            return None
        return str(probe.getsockname()[0])


def prefer_stable_address(sock: socket.socket | trio.socket.SocketType) -> None:
    """Let a socket use no temporary IPv6 address of this host. Connections would end when the
    address expires, and other nodes would see an address that they do not know."""
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, _ADDR_PREFERENCES, _PREFER_PUBLIC)


def _is_stable(flags: int, family: str) -> bool:
    unfit = _DAD_FAILED | _DEPRECATED | _TENTATIVE | (_TEMPORARY if family == "IPv6" else 0)
    return not flags & unfit


# --- netlink --------------------------------------------------------------------------------------
# The addresses of this host, as the kernel lists and changes them by rtnetlink(7).
#
# `ip` would do the same with one more process for each query.

Interface = IPv4Interface | IPv6Interface

# linux/rtnetlink.h and linux/netlink.h: kinds of messages, and their flags
NEW = 20
DELETE = 21
GET = 22
ERROR = 2
DONE = 3
REQUEST_ACK = 0x005
REQUEST_ALL = 0x301
CREATE_REPLACE = 0x500

# linux/if_addr.h: attributes of an address; and a flag by which an IPv6 address works at once
ADDRESS = 1
LOCAL = 2
LIFETIME = 6
PROTOCOL = 11
NO_PROBE: Final = 0x02

MESSAGE: Final = struct.Struct("=IHHII")
"""Length, kind, flags, number, sender."""
SUBJECT: Final = struct.Struct("=BBBBI")
"""Family, length of the prefix, flags, scope, number of the device."""
ATTRIBUTE: Final = struct.Struct("=HH")
"""Length and kind."""


class HostAddress(msgspec.Struct, frozen=True):
    """An address of this host. `flags`: IFA_F_ in linux/if_addr.h. `device`: its number."""

    interface: Interface
    flags: int
    device: int
    protocol: int
    """A number that shows who has set the address. The kernel uses 0 to 3."""


def addresses(family: int = socket.AF_UNSPEC) -> Iterator[HostAddress]:
    """All addresses of this host. Errors: OSError."""
    for body in _request(GET, REQUEST_ALL, SUBJECT.pack(family, 0, 0, 0, 0)):
        _, prefix, flags, _, device = SUBJECT.unpack_from(body)
        attributes = dict(_attributes(body[SUBJECT.size :]))
        # On a point-to-point link, `ADDRESS` is the peer's.
        interface = ip_interface((ip_address(attributes.get(LOCAL) or attributes[ADDRESS]), prefix))
        yield HostAddress(interface, flags, device, attributes.get(PROTOCOL, b"\0")[0])


def hold(
    interface: Interface, device: int, *, lifetime_s: int, protocol: int, scope: int = 0
) -> None:
    """Add or renew an address. Errors: OSError."""
    # It is "preferred" for 0 s: the host uses it for no connections of its own.
    lifetime = _attribute(LIFETIME, struct.pack("=IIII", 0, lifetime_s, 0, 0))
    body = _subject(interface, device, scope) + lifetime + _attribute(PROTOCOL, bytes([protocol]))
    _execute(NEW, REQUEST_ACK | CREATE_REPLACE, body)


def delete(interface: Interface, device: int) -> None:
    """Delete an address. Errors: OSError."""
    _execute(DELETE, REQUEST_ACK, _subject(interface, device))


def _subject(interface: Interface, device: int, scope: int = 0) -> bytes:
    is_v6 = interface.version == 6
    prefix = interface.network.prefixlen
    family = socket.AF_INET6 if is_v6 else socket.AF_INET
    head = SUBJECT.pack(family, prefix, NO_PROBE if is_v6 else 0, scope, device)
    return head + _attribute(LOCAL, interface.packed) + _attribute(ADDRESS, interface.packed)


def _execute(kind: int, flags: int, body: bytes) -> None:
    for _ in _request(kind, flags, body):
        pass  # there is only the error code


def _request(kind: int, flags: int, body: bytes) -> Iterator[bytes]:
    """Send a request to the kernel. Returns the bodies of its replies. Errors: OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.send(MESSAGE.pack(MESSAGE.size + len(body), kind, flags, 1, 0) + body)
        while True:
            data = kernel.recv(1 << 16)
            while data:
                length, reply_kind, *_ = MESSAGE.unpack_from(data)
                content = data[MESSAGE.size : length]
                data = data[_padded(length) :]
                if reply_kind == DONE:
                    return
                if reply_kind == ERROR:  # the kernel also reports success so, with the code 0
                    _check(content)
                    return
                yield content


def _check(content: bytes) -> None:
    code = -int.from_bytes(content[:4], sys.byteorder, signed=True)
    if code:
        raise OSError(code, os.strerror(code))


def _attribute(kind: int, value: bytes) -> bytes:
    length = ATTRIBUTE.size + len(value)
    return ATTRIBUTE.pack(length, kind) + value.ljust(_padded(length) - ATTRIBUTE.size, b"\0")


def _attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    while data:
        length, kind = ATTRIBUTE.unpack_from(data)
        yield kind, data[ATTRIBUTE.size : length]
        data = data[_padded(length) :]


def _padded(length: int) -> int:
    return (length + 3) & ~3


# --- names ----------------------------------------------------------------------------------------
# Resolves host names with this host's resolver: /etc/hosts, the DNS and others (nsswitch.conf).


def addresses_of(host: HostName) -> list[Address]:
    """The present addresses of a host. Blocks, for up to half a minute if no server answers.

    Errors: OSError, with the reason as `strerror`.
    """
    results = socket.getaddrinfo(host.name, host.port, type=socket.SOCK_DGRAM)
    # An address with a zone, such as fe80::1%eth0, is only good on one link of this host.
    texts = [str(where[0]) for *_, where in results]
    return [Address(text, host.port) for text in texts if "%" not in text]
