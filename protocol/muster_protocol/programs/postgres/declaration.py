"""The declaration of a database.

A database is a program with one instance on each of its hosts. These go on without a quorum, so
that Patroni's failsafe mode can work. A second program holds the floating address. Neither has
secret files, so an export is complete.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable
from typing import Annotated, Final

import msgspec

from muster_protocol.errors import UsageError
from muster_protocol.programs.postgres.proxies import is_proxy, proxy_name
from muster_protocol.programs.records import ConfigFile, PortNumber, Program, Record, Task
from muster_protocol.programs.rules.broken import first_broken
from muster_protocol.programs.workloads import POSTGRES_COMMAND, Postgres, workload_of

USER: Final = "postgres"
DIRECTORY: Final = "/var/lib/postgresql/muster"
SETTINGS_FILE: Final = "postgres.json"

PRIMARY_LOCK: Final = "primary.lock"
"""In a database's directory. A server locks it while it is the primary."""

MARKER: Final = "muster-generation"
"""In the data directory, so that clones inherit it."""

SERVERS_MIN: Final = 3
"""With two servers, strict synchronous replication stops all commits when either one fails."""

STOP_TIMEOUT_S: Final = 120.0
"""PostgreSQL writes a checkpoint when it stops."""


class Settings(Record, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of `muster postgres create`. `version`: PostgreSQL's major version."""

    directory: str
    version: Annotated[int, msgspec.Meta(ge=13, le=99)]
    port: PortNumber = 5432
    patroni_port: PortNumber = 8008
    address: str = ""
    allow: tuple[str, ...] = ()
    """The networks that may connect, besides the cluster's hosts."""

    @property
    def floating_ip(self) -> str:
        return self.address.partition("/")[0]


def is_database(program: Program | None) -> bool:
    return program is not None and isinstance(workload_of(program.task), Postgres)


def address_name(name: str) -> str:
    """The name of the program that holds a database's floating address."""
    return f"{name}-address"


def is_database_address(program: Program | None) -> bool:
    return program is not None and any(PRIMARY_LOCK in word for word in program.task.where)


def companion_kinds(name: str) -> dict[str, Callable[[Program | None], bool]]:
    """The names of a database's address and proxies, each with the test for such a program."""
    return {address_name(name): is_database_address, proxy_name(name): is_proxy}


def belongs_to_database(program: Program | None) -> bool:
    return is_database(program) or is_database_address(program) or is_proxy(program)


def settings_of(task: Task) -> Settings:
    """Errors: UsageError, but not for a stored task."""
    content = next((file.content for file in task.files if file.path == SETTINGS_FILE), b"{}")
    try:
        settings = msgspec.json.decode(content, type=Settings)
        for network in settings.allow:
            ipaddress.ip_network(network.replace("%", " "))  # a zone may be any text
        if settings.address:
            ipaddress.ip_interface(settings.address.replace("%", " "))
    except (msgspec.DecodeError, ValueError) as error:
        raise UsageError(f"the options of the database: {error}") from error
    if settings.port == settings.patroni_port:
        raise UsageError("PostgreSQL and Patroni need different ports")
    if not re.fullmatch(r"(/\w[\w.@-]*)+", settings.directory):
        raise UsageError(f"{settings.directory!r} is no plain absolute path such as /srv/db")
    return settings


def check_database(name: str, program: Program) -> None:
    """Errors: UsageError if this program is a database that cannot work."""
    task = program.task
    if all(each.command != POSTGRES_COMMAND or each.container for each in (task, *task.members)):
        return
    reason = first_broken(
        (
            task.members or task.once or task.health or not (program.everywhere and task.may),
            "declare a database with: muster postgres create",
        ),
        (
            not re.fullmatch(r"[a-z][a-z0-9_-]{0,29}", name),
            "the name of a database has up to 30 lowercase letters, digits, - and _",
        ),
        (
            len(set(program.on)) < SERVERS_MIN,
            f"a database needs {SERVERS_MIN} hosts: with two, commits stop when either one fails",
        ),
    )
    if reason:
        raise UsageError(reason)
    settings_of(task)


def declarations(
    name: str, settings: Settings, *, user: str, on: tuple[str, ...]
) -> dict[str, Program]:
    """The programs of `muster postgres create`, by name."""
    task = Task(
        command=POSTGRES_COMMAND,
        user=user,
        directory="/",
        may=(f"view:{name}",),
        files=(ConfigFile(path=SETTINGS_FILE, content=msgspec.json.encode(settings)),),
        stop_within_s=STOP_TIMEOUT_S,
    )
    programs = {name: Program(task=task, on=on, everywhere=True, on_failure="pause")}
    if settings.address:
        lock = f"{settings.directory}/{PRIMARY_LOCK}"
        check = f"exec flock -E 0 -ns {lock} -c 'echo it is not the primary; exit 1'"
        holder = Task(address=settings.address, user=user, where=("/bin/sh", "-c", check))
        programs[address_name(name)] = Program(task=holder, on=on)
    return programs
