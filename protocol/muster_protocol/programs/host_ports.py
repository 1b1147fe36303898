"""The ports of its host that a program needs, in the syntax of `Container.publish`."""

from __future__ import annotations

from collections.abc import Iterable

from muster_protocol.programs.ingress import CLUSTER_ADDRESS, is_ingress, is_issuer, settings_of
from muster_protocol.programs.ports import Published, published
from muster_protocol.programs.postgres import declaration as postgres
from muster_protocol.programs.postgres.proxies import entry_of, is_proxy
from muster_protocol.programs.records import Program, Task
from muster_protocol.programs.routes import routed_ports
from muster_protocol.types import Address, parse_interface


def claimed_ports(program: Program) -> tuple[str, ...]:
    """The ports that each instance certainly binds. No other program on its host can have them."""
    own = (*(f"{port}:{port}" for port in routed_ports(program)), *_ingress_ports(program.task))
    return (*published_ports(program.task), *own, *_database_ports(program))


def _database_ports(program: Program) -> list[str]:
    if is_proxy(program):  # on all addresses, because the gate has it, too
        return ["{0}:{0}".format(entry_of(program.task).port)]
    if not postgres.is_database(program):
        return []
    settings = postgres.settings_of(program.task)
    return [f"{port}:{port}" for port in (settings.port, settings.patroni_port)]


def _ingress_ports(task: Task) -> list[str]:
    if not is_ingress(task) or is_issuer(task):
        return []
    settings = settings_of(task)
    ports = settings.http_port, settings.https_port
    if settings.listen == CLUSTER_ADDRESS:
        return [f"{port}:{port}" for port in ports]
    hosts = settings.listen, *floating_ips(task)[1:]
    return [f"{Address(host, port)}:{port}" for host in hosts for port in ports]


def published_ports(task: Task) -> tuple[str, ...]:
    """The ports that Podman binds for a container, or for the members of a group."""
    containers = (each.container for each in (task, *task.members))
    return tuple(
        text for each in containers if each and each.has_own_ports for text in each.publish
    )


def announced_ports(program: Program) -> tuple[str, ...]:
    """The other ports of `--port`. The program binds them itself, on addresses of its choice."""
    if not program.ports or program.task.where:
        return ()
    claimed = [port.outside for port in parsed(claimed_ports(program)) if port.protocol == "tcp"]
    numbers = (each for each in program.ports.values() if not any(each in c for c in claimed))
    return tuple(f"{number}:{number}" for number in numbers)


def parsed(texts: Iterable[str]) -> list[Published]:
    """These ports, without those whose number Podman chooses."""
    return [port for port in map(published, texts) if port is not None and port.outside]


def floating_ip(task: Task) -> str:
    """The floating address as `Published.address` spells it; "" if there is none."""
    return str(parse_interface(task.address).ip) if task.address else ""


def floating_ips(task: Task) -> list[str]:
    """The same for all its addresses."""
    return [str(parse_interface(each).ip) for each in task.addresses]


def binds_its_address(task: Task) -> bool:
    """Whether a container publishes a port on the program's own floating IPv4 address."""
    ip = floating_ip(task)
    return "." in ip and any(port.address == ip for port in parsed(published_ports(task)))
