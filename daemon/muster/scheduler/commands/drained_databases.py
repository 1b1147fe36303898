"""A step of `muster drain`: waits until the databases commit without the drained host."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from muster.scheduler.commands import waiting
from muster.scheduler.commands.progress import REPLY_TIMEOUT_S
from muster_protocol.programs.postgres.declaration import is_database

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.control.postgres import DatabaseRow
    from muster_protocol.control.programs import ProgramsResult

POLL_INTERVAL_S: Final = 0.5


def committing_on(context: Context, host: str, listed: ProgramsResult) -> list[str]:
    """The databases whose commits go through this host."""
    if not any(is_database(row.program) for row in listed.programs):
        return []
    return [row.name for row in _databases(context) if row.is_writable and _needs(row, host)]


def until_committing(context: Context, host: str, names: list[str]) -> None:
    """Errors: NotDone if one of these databases does not accept commits again in time."""
    deadline = waiting.now() + REPLY_TIMEOUT_S
    while names:
        rows = waiting.call_with_retry(context, lambda _: _databases(context))
        wanted = (row for row in rows if row.name in names and not row.is_stopped)
        if not (names := [row.name for row in wanted if not row.is_writable or _needs(row, host)]):
            return
        if waiting.now() > deadline:
            raise waiting.NotDone(
                f"these databases have left {host}, but accept no commits yet: {', '.join(names)}",
                f"see muster postgres status; muster undrain {host} starts their servers again",
            )
        time.sleep(POLL_INTERVAL_S)  # the list of databases has no watch


def _databases(context: Context) -> list[DatabaseRow]:
    rows: list[DatabaseRow] = context.client.call("postgres.list", name="").databases
    return rows


def _needs(row: DatabaseRow, host: str) -> bool:
    synchronous = (each.node for each in row.servers if each.replication == "synchronous")
    return host in (row.primary, *synchronous)
