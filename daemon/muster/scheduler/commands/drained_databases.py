"""A step of `muster drain`: waits until the databases commit without the drained host.

The leader allows a drain by the servers' last reports. Another server may have failed since then,
so a drain that leaves a database without commits is undone.
"""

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
    """The databases that accept commits, and have a server on this host."""
    if not any(is_database(row.program) for row in listed.programs):
        return []
    return [row.name for row in _databases(context) if row.is_writable and host in _running(row)]


def until_committing(context: Context, host: str, names: list[str]) -> None:
    """Errors: NotDone, after an undrain, if one of these databases needs the host after all."""
    if not names:
        return
    context.terminal.note(f"{', '.join(names)}: waiting for commits without {host}")
    deadline = waiting.now() + REPLY_TIMEOUT_S
    while True:
        listed = waiting.call_with_retry(context, lambda _: _databases(context))
        rows = [row for row in listed if row.name in names and not row.is_stopped]
        is_late = waiting.now() > deadline
        for row in rows:
            if not row.is_writable and (is_late or len(_running(row) - {host}) < 2):
                waiting.call_with_retry(context, context.client.programs.undrain, host)
                raise waiting.NotDone(
                    f"the database {row.name} cannot commit without {host}, so the drain is undone",
                    f"keep {host} running, and see muster postgres status",
                )
        # The next step of the drain reports a server that does not leave.
        if is_late or all(row.is_writable and host not in _running(row) for row in rows):
            return
        time.sleep(POLL_INTERVAL_S)  # the list of databases has no watch


def _databases(context: Context) -> list[DatabaseRow]:
    rows: list[DatabaseRow] = context.client.call("postgres.list", name="").databases
    return rows


def _running(row: DatabaseRow) -> set[str]:
    return {each.node for each in row.servers if each.instance}
