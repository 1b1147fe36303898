"""The address that the health check of a routed container dials.

Users write the port inside the container, as for the route, but the check runs on the host.
"""

from __future__ import annotations

import ipaddress
import urllib.parse

from muster_protocol.programs.host_ports import parsed
from muster_protocol.programs.records import Task
from muster_protocol.types import Address


def routed_target(task: Task, host: str) -> Address | None:
    """The address that takes the place of the check's target; None if the target stays. `host`: the
    IP at which this host reaches the routed ports. A port that the container publishes on loopback
    stays, because such a check has always worked, even if it leads to another port inside."""
    if task.container is None or task.health is None:
        return None
    port = _loopback_port(task.health.target)
    for each in parsed(task.container.publish):
        is_local = each.address in ("", "0.0.0.0", "::") or _is_loopback(each.address)  # noqa: S104
        if is_local and each.protocol == "tcp" and port in each.outside:
            return None
    outside = dict(task.container.routed).get(port)
    return Address(host, outside) if outside else None


def _loopback_port(target: str) -> int:
    """The port of a URL or of HOST:PORT; 0 if it is not on loopback."""
    try:
        url = urllib.parse.urlsplit(target if "://" in target else f"tcp://{target}")
        port = url.port or {"http": 80, "https": 443}.get(url.scheme, 0)
    except ValueError:  # the check reports that
        return 0
    return port if _is_loopback(url.hostname or "") else 0


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
