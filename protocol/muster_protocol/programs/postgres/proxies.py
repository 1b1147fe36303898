"""The declaration of the proxies that give applications one plain URL.

    application ──▶ entry ══ mutual TLS ══▶ gate ──▶ PostgreSQL

Each host has an *entry*, which listens on the same address of its loopback device. The entries are
the program NAME-proxy. The *gate* runs beside the primary, and only there. Its server starts it as
soon as that program exists, so no server restarts for it. Both have the same port.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from muster_protocol.errors import UsageError
from muster_protocol.programs.records import Program, Task
from muster_protocol.programs.workloads import PROXY_COMMAND, PostgresProxy, workload_of
from muster_protocol.types import Address

SUFFIX: Final = "-proxy"

ENTRY_IP: Final = "169.254.54.32"
"""A container has its own 127.0.0.1, but sends this address to its host. No router passes it on."""

ENTRY: Final = r"(169\.254\.54\.32|127\.\d{1,3}\.\d{1,3}\.254):([1-9]\d{0,4})"
"""The second form is for hosts that share one machine, and may lack the right to add an address."""

PORT_OFFSET: Final = 1000
"""The default port is so much higher than PostgreSQL's."""

GRACE_S: Final = 3
"""Open sessions have so long to finish when a proxy is withdrawn. New connections wait."""


def proxy_name(database: str) -> str:
    return database + SUFFIX


def is_proxy(program: Program | None) -> bool:
    return program is not None and isinstance(workload_of(program.task), PostgresProxy)


def entry_of(task: Task) -> Address:
    """Errors: UsageError, but not for a stored task."""
    found = re.fullmatch(ENTRY, " ".join(task.command[1:]))
    if found is None or int(found[2]) >= 2**16:
        raise UsageError("declare the proxies of a database with: muster postgres create --proxy")
    return Address(found[1], int(found[2]))


def entry_in(programs: Mapping[str, Program], database: str) -> Address | None:
    """Where the entries of a database listen; None if it has none."""
    program = programs.get(proxy_name(database))
    return entry_of(program.task) if program and is_proxy(program) else None


def entry_ip(member: str) -> str:
    """The address of the entries in a cluster in which a member has this address."""
    return f"{member.rpartition('.')[0]}.254" if member.startswith("127.") else ENTRY_IP


def check_proxy(name: str, program: Program) -> None:
    """Errors: UsageError if this program is the entries of a database, and cannot work."""
    task = program.task
    if any(each.command[:1] == (PROXY_COMMAND,) for each in (task, *task.members)):
        is_whole = is_proxy(program) and program.everywhere and task.may and not task.once
        entry_of(task if is_whole and name.endswith(SUFFIX) else Task())


def declaration(database: str, entry: Address, *, user: str) -> Program:
    task = Task(
        command=(PROXY_COMMAND, str(entry)), user=user, directory="/", may=(f"view:{database}",)
    )
    return Program(task=task, everywhere=True, on_failure="pause")
