"""The address that the health check of a routed container dials.

Users write the port inside the container, as for the route, but the check runs on the host.
"""

from __future__ import annotations

from muster_protocol.programs.host_ports import parsed
from muster_protocol.programs.ports import endpoint_of, is_loopback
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
        is_local = each.address in ("", "0.0.0.0", "::") or is_loopback(each.address)  # noqa: S104
        if is_local and each.protocol == "tcp" and port in each.outside:
            return None
    outside = dict(task.container.routed).get(port)
    return Address(host, outside) if outside else None


def own_target(task: Task, host: str) -> Address | None:
    """The same for a container that is dialled at its own IP `host`, without any published port."""
    if task.container is None or task.health is None or not task.health.target:
        return None
    _, port = endpoint_of(task.health.target)
    published = (each for each in parsed(task.container.publish) if port in each.outside)
    return Address(host, next((x.inside[x.outside.index(port)] for x in published), port))


def _loopback_port(target: str) -> int:
    """The port of a URL or of HOST:PORT; 0 if it is not on loopback."""
    host, port = endpoint_of(target)
    return port if is_loopback(host) else 0
