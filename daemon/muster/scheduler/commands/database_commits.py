"""The last step of `muster drain` and `muster restart`: wait until the databases commit again.

The leader confirms or undoes a drain (`scheduler.drains`). In a cluster that lacks
`features.CHECKED_DRAINS`, the command applies the same rule in its place.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from muster.scheduler.commands import waiting
from muster_protocol.programs.postgres.declaration import is_database
from muster_protocol.scheduler.drains import COMMITS_TIMEOUT_S, Servers, needing, why_undone

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.control.programs import ProgramsResult


def committing_on(context: Context, host: str, listed: ProgramsResult) -> list[str]:
    """The databases that accept commits, and have a server on this host."""
    if not any(is_database(row.program) for row in listed.programs):
        return []
    return [name for name, x in _databases(context).items() if x.is_writable and host in x.hosts]


def is_committing(context: Context, name: str, *, is_stored: bool) -> bool:
    """`is_stored`: as in `waiting.call_with_retry`."""
    listed = waiting.call_with_retry(context, lambda _: _databases(context), is_stored=is_stored)
    return name in listed and listed[name].is_writable


def until_restarted(context: Context, name: str) -> None:
    """A server counts as up before Patroni has chosen the synchronous standby. Errors: NotDone."""
    deadline = waiting.now() + COMMITS_TIMEOUT_S
    while not is_committing(context, name, is_stored=True):
        if waiting.now() > deadline:
            raise waiting.NotDone(f"{name} accepts no commits", f"muster postgres status {name}")
        waiting.sleep(None)


def until_committing(context: Context, host: str, names: list[str], *, is_checked: bool) -> None:
    """`is_checked`: as in `DrainResult`. Errors: NotDone if the drain is undone."""
    if names:
        context.terminal.note(f"{', '.join(names)}: waiting for commits without {host}")
    if is_checked:
        stuck = _await_leader(context, host)
    else:
        stuck = _check_without_leader(context, host, names) if names else []
    if stuck:
        hint = f"keep {host} running, and see muster postgres status"
        raise waiting.NotDone(why_undone(host, stuck), hint)


def _await_leader(context: Context, host: str) -> list[str]:
    """Returns the databases for which it has undone the drain."""
    while True:
        listed = waiting.call_with_retry(context, context.client.programs.list)
        drain = next((each for each in listed.drains if each.node == host), None)
        if drain is None or drain.state == "undone":
            return drain.databases if drain else []
        waiting.sleep(listed)


def _check_without_leader(context: Context, host: str, names: list[str]) -> list[str]:
    deadline = waiting.now() + COMMITS_TIMEOUT_S
    while True:
        listed = waiting.call_with_retry(context, lambda _: _databases(context))
        databases = {name: listed[name] for name in names if name in listed}
        stuck = needing(host, databases, is_late=waiting.now() > deadline)
        if stuck:
            waiting.call_with_retry(context, context.client.programs.undrain, host)
        if stuck is not None:
            return stuck
        waiting.sleep(None)


def _databases(context: Context) -> dict[str, Servers]:
    return {
        row.name: Servers([each.node for each in row.servers if each.instance], row.is_writable)
        for row in context.client.call("postgres.list", name="").databases
        if not row.is_stopped
    }
