"""The typed view of a `Task`: which kind of workload it runs.

The stored `Task` has one field for each kind, of which a valid task sets one. Code that treats
the kinds differently matches on `workload_of(task)` without a default case. So when a kind is added
to `Workload`, mypy names each place that has to handle it.
"""

from __future__ import annotations

from typing import Final

import msgspec

from muster_protocol.programs.records import INGRESS_COMMAND, AgentCode, Container, Task

POSTGRES_COMMAND: Final = ("muster-postgres",)
PROXY_COMMAND: Final = "muster-postgres-proxy"
"""Each worker replaces these with the modules of its own installation."""


class Command(msgspec.Struct, frozen=True):
    """A command of the host."""

    argv: tuple[str, ...]


class Postgres(Command, frozen=True):
    """A server of `muster postgres`. Without a case of its own, it counts as a command."""


class PostgresProxy(Command, frozen=True):
    """An entry of `muster postgres create --proxy`. It counts as a command, too."""


class Unit(msgspec.Struct, frozen=True):
    """An existing systemd unit."""

    name: str


class Agent(msgspec.Struct, frozen=True):
    """A Python agent, or a keyed class of them."""

    code: AgentCode


class Group(msgspec.Struct, frozen=True):
    """Commands, units and containers that run on one host."""

    members: tuple[Task, ...]


class Address(msgspec.Struct, frozen=True):
    """A floating address without a process, for the host on which the command `where` succeeds."""

    where: tuple[str, ...]


class Ingress(msgspec.Struct, frozen=True):
    """muster's own reverse proxy."""


Workload = Command | Unit | Container | Agent | Group | Address | Ingress


def workload_of(task: Task) -> Workload:
    if task.members:
        return Group(task.members)
    if task.unit:
        return Unit(task.unit)
    if task.where:
        return Address(task.where)
    if task.agent is not None:
        return Agent(task.agent)
    if task.container is not None:
        return task.container
    if task.command == POSTGRES_COMMAND:
        return Postgres(task.command)
    if task.command[:1] == (PROXY_COMMAND,):
        return PostgresProxy(task.command)
    return Ingress() if task.command == INGRESS_COMMAND else Command(task.command)


def is_agent(task: Task) -> bool:
    return isinstance(workload_of(task), Agent)


def is_address(task: Task) -> bool:
    return isinstance(workload_of(task), Address)


def is_group(task: Task) -> bool:
    return isinstance(workload_of(task), Group)


def is_host_process(task: Task) -> bool:
    """Whether the worker starts it as a user of the host, among the host's files."""
    match workload_of(task):
        case Command() | Agent() | Ingress():
            return True
        case Unit() | Container() | Group() | Address():
            return False


def has_own_process(task: Task) -> bool:
    """Whether the worker starts a process for it, or for a member. systemd starts a unit's."""
    match workload_of(task):
        case Command() | Container() | Agent() | Ingress():
            return True
        case Group(members):
            return any(map(has_own_process, members))
        case Unit() | Address():
            return False
