"""Ports that a container publishes on its host, as `Container.publish` has them."""

from __future__ import annotations

import ipaddress
import re
from typing import Final
from urllib.parse import urlsplit

import msgspec

PORT_MAX: Final = 65_535
ANY_IPV4: Final = "0.0.0.0"  # noqa: S104 (nothing is bound here)

PORTS: Final = r"[0-9]{1,5}(?:-[0-9]{1,5})?"
"""One port, or a range."""
ADDRESS: Final = r"[0-9]+(?:\.[0-9]+){3}|\[[0-9A-Fa-f:.]+\]"
PUBLISHED: Final = rf"(?:(?:({ADDRESS}):)?({PORTS})?:)?({PORTS})(?:/(tcp|udp|sctp))?"


class Published(msgspec.Struct, frozen=True):
    """`address`: "" for all of the host's. `outside`: the host's ports; empty if Podman chooses."""

    address: str
    outside: range
    inside: range
    protocol: str

    @property
    def is_plain(self) -> bool:
        """It is one TCP port on all addresses."""
        return self.protocol == "tcp" and not self.address and len(self.inside) == 1

    @property
    def is_wildcard(self) -> bool:
        """It is on all IPv4 addresses of the host."""
        return self.address in ("", ANY_IPV4)

    @property
    def is_service(self) -> bool:
        """Clients on other hosts can reach it by TCP, so the cluster's DNS names it."""
        is_local = bool(self.address) and ipaddress.ip_address(self.address).is_loopback
        return self.protocol == "tcp" and not is_local

    def common_ports(self, other: Published) -> range:
        """The ports of the host that both need."""
        start = max(self.outside.start, other.outside.start)
        common = range(start, min(self.outside.stop, other.outside.stop))
        is_same = common and self.protocol == other.protocol
        return common if is_same and _addresses_meet(self.address, other.address) else range(0)


def published(text: str) -> Published | None:
    """Parse `[[ADDRESS:][HOST]:]INSIDE[/PROTOCOL]`, as Podman does. None if it is wrong."""
    match = re.fullmatch(PUBLISHED, text)
    if match is None:
        return None
    try:
        address = str(ipaddress.ip_address(match[1].strip("[]"))) if match[1] else ""
    except ValueError:
        return None
    inside = _ports(match[3])
    is_chosen = match[2] not in (None, "0")
    outside = _ports(match[2]) if is_chosen else range(0)
    if not inside or (is_chosen and len(outside) != len(inside)):
        return None
    return Published(address, outside, inside, match[4] or "tcp")


def endpoint_of(target: str) -> tuple[str, int]:
    """The host and the port of a health check's URL or HOST:PORT; "" and 0 if it is malformed."""
    try:
        url = urlsplit(target if "://" in target else f"tcp://{target}")
        return url.hostname or "", url.port or {"http": 80, "https": 443}.get(url.scheme, 0)
    except ValueError:
        return "", 0


def is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _ports(text: str) -> range:
    """Empty if they are no ports."""
    first, _, last = text.partition("-")
    ports = range(int(first), int(last or first) + 1)
    return ports if ports and ports[0] > 0 and ports[-1] <= PORT_MAX else range(0)


def _addresses_meet(one: str, other: str) -> bool:
    """Both are normalized, as `published` gives them."""
    if not one or not other or one == other:
        return True
    has_wildcard = not {one, other}.isdisjoint((ANY_IPV4, "::"))
    return has_wildcard and (":" in one) == (":" in other)
