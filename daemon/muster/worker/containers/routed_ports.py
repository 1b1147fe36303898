"""Publishes the ports of a container that have routes."""

from __future__ import annotations

import contextlib
import ipaddress

from muster.base import hosts
from muster.worker.instances import CannotStart
from muster_protocol.programs.health_targets import routed_target
from muster_protocol.programs.records import Container, Task
from muster_protocol.types import Address


def routed_ports(container: Container, host_address: str) -> list[str]:
    """The options of `podman run`. They bind only the host's address in the cluster, so that no
    public or floating address bypasses the ingress. Behind NAT, the host does not have that
    address, and they bind all. Errors: CannotStart."""
    prefix = ""
    if container.routed and host_address and _is_here(host_address):
        prefix = f"[{host_address}]:" if ":" in host_address else f"{host_address}:"
    return [f"--publish={prefix}{outside}:{inside}" for inside, outside in container.routed]


def check_destination(task: Task, host_address: str) -> Address | None:
    """The address that the health check of this task dials; None for its own target."""
    host = "127.0.0.1"
    if task.container is not None and task.container.routed and host_address:
        with contextlib.suppress(CannotStart):  # the check then fails, and the container restarts
            host = host_address if _is_here(host_address) else host
    return routed_target(task, host)


def _is_here(text: str) -> bool:
    address = ipaddress.ip_address(text)
    try:
        present = [each.interface.ip for each in hosts.addresses()]
    except OSError as error:
        raise CannotStart(f"cannot list the host's addresses: {error.strerror}") from error
    return address.is_loopback or address in present
