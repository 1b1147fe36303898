"""`muster postgres switchover`: waits for a successor, and lets Patroni promote it."""

from __future__ import annotations

import argparse
from typing import Final

from muster.client.errors import Forbidden
from muster.control.cli.context import Context
from muster.postgres.commands import operating, servers
from muster.postgres.server.gate import WITHDRAWN
from muster.scheduler.commands import waiting
from muster.scheduler.commands.waiting import NotDone
from muster_protocol.control.postgres import DatabaseRow
from muster_protocol.errors import LocalError, MusterError
from muster_protocol.programs.postgres.servers import NEEDS_SYNCHRONOUS

REPORT_DELAY_S: Final = 15.0
"""By then, the primary has reported what patronictl has changed or requested."""

RETURN_TIMEOUT_S: Final = 30.0
"""While the former primary restarts, the database has problems that need no repair."""


def switchover(args: argparse.Namespace, context: Context) -> int:
    """Returns the exit code."""
    context.require("exec.start")
    first = servers.database(context, args.name)
    row = _await_successor(context, first)
    if row.primary == first.primary:
        try:
            row = _hand_over(context, row, _successor(row))
        except KeyboardInterrupt:
            context.terminal.note(f"the switchover may go on: muster postgres status {row.name}")
            raise
    else:  # another switchover could bring the primary back to the host that it has just left
        context.terminal.note(f"{row.primary} has taken over meanwhile")
    shown_at = waiting.now() + RETURN_TIMEOUT_S

    def is_settled(each: DatabaseRow) -> bool:
        return each.problems.keys() <= first.problems.keys() or waiting.now() > shown_at

    return operating.show(context, servers.until(context, row.name, is_settled))


def _successor(row: DatabaseRow) -> str:
    """The synchronous standby, unless it would serve clients worse than the primary; or ""."""
    primary = servers.server(row, row.primary)
    for each in row.servers:
        is_reachable = not each.has_closed_port or primary.has_closed_port
        if each.replication == "synchronous" and each.fault in ("", primary.fault) and is_reachable:
            return each.node
    return ""


def _is_asynchronous(row: DatabaseRow) -> bool:
    states = {each.replication for each in row.servers}
    return row.is_writable and "streaming" in states and "synchronous" not in states


def _await_successor(context: Context, first: DatabaseRow) -> DatabaseRow:
    """Returns once there is one, or once the primary has changed. Errors: NotDone."""
    refused_at = waiting.now() + REPORT_DELAY_S

    def is_decided(each: DatabaseRow) -> bool:
        if not each.is_writable or each.is_switching:
            return False
        is_refused = _is_asynchronous(each) and waiting.now() > refused_at
        return each.primary != first.primary or bool(_successor(each)) or is_refused

    name = first.name
    if first.is_stopped:
        raise NotDone(f"the database {name} is stopped", f"muster start {name}")
    if not first.primary:
        raise NotDone(f"the database {name} has no primary", f"muster postgres status {name}")
    if sum(bool(each.instance) for each in first.servers) < 2:
        reason = f"{name} has no synchronous standby yet that could take over"
        raise NotDone(reason, f"muster postgres status {name}")
    row = first
    if not is_decided(first):
        lack = "has ended its switchover" if first.is_switching else "has a standby that is ready"
        context.terminal.note(f"waiting until {name} {lack}")
        row = servers.until(context, name, is_decided)
    if row.primary == first.primary and not _successor(row):
        raise NotDone(f"{name} {NEEDS_SYNCHRONOUS.format(name)}", f"muster postgres status {name}")
    return row


def _hand_over(context: Context, row: DatabaseRow, successor: str) -> DatabaseRow:
    """Errors: MusterError."""
    for host, role in ((successor, "successor"), (row.primary, "primary")):
        _require_daemon(context, row, host, role)
    output = _request(context, row, successor)
    refused_at = waiting.now() + REPORT_DELAY_S

    def is_decided(each: DatabaseRow) -> bool:
        is_refused = not each.is_switching and waiting.now() > refused_at
        return each.is_writable and (each.primary == successor or is_refused)

    try:
        after = servers.until(context, row.name, is_decided)
    except NotDone as error:
        reason = f"the switchover to {successor} has not ended yet: {error}"
        raise NotDone(reason, error.hint) from error
    if after.primary != successor:
        raise NotDone(
            f"{successor} has not taken over, and {after.primary} is the primary:\n{output}",
            f"muster postgres status {row.name}",
        )
    return after


def _require_daemon(context: Context, row: DatabaseRow, host: str, role: str) -> None:
    """A server's report outlives its daemon. Without that, a successor cannot take the leader key,
    so commits would stop. Errors: NotDone, Forbidden."""
    try:
        servers.run_beside(context, row, host, ["true"])
    except Forbidden:
        raise
    except MusterError as error:
        reason = f"the {role} of {row.name} does not answer, so no switchover has begun: {error}"
        raise NotDone(reason, "muster status") from error


def _request(context: Context, row: DatabaseRow, successor: str) -> str:
    """Returns what patronictl says, whose exit code does not tell the outcome. The checkpoint comes
    first, because new connections wait afterwards, and patronictl does not wait for a long one."""
    script = f'psql -Xqc CHECKPOINT && exec {WITHDRAWN if row.proxy_url else ""} "$@"'
    hosts = ["--leader", row.primary, "--candidate", successor]
    argv = ["sh", "-c", script, "sh", "patronictl", "switchover", "--force", *hosts]
    output = bytearray()
    try:
        servers.run_beside(context, row, row.primary, argv, write=output.extend)
    except LocalError as error:  # another command or a failover may have been faster
        return str(error)
    return output.decode(errors="replace").strip()
