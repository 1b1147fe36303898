"""`muster postgres status`, `psql`, `ctl` and `recover`. They return exit codes."""

from __future__ import annotations

import argparse
import time

from muster.control.cli.context import Context, Exit
from muster.control.cli.render import Block, Styled, Table
from muster.postgres.commands import servers
from muster.scheduler.commands import exec as exec_command
from muster_protocol.control.postgres import ArchiveRow, DatabaseRow, DatabasesResult
from muster_protocol.programs.postgres.archives import Span


def status(args: argparse.Namespace, context: Context) -> int:
    if args.timeout is None:  # it outlasts an election, and a restart of the daemon
        result = servers.databases(context, args.name or "")
    else:
        result = context.client.call("postgres.list", name=args.name or "")
    context.show(result, _view)
    return Exit.OK if all(map(_is_usable, result.databases)) else Exit.FAILED


def _is_usable(row: DatabaseRow) -> bool:
    """Whether a new client can commit."""
    primaries = (each for each in row.servers if each.node == row.primary)
    return row.is_writable and all(each.fault != "refuses-all" for each in primaries)


def show(context: Context, row: DatabaseRow) -> int:
    context.show(DatabasesResult(databases=[row]), _view)
    return Exit.OK


def _view(result: DatabasesResult) -> list[Block]:
    blocks: list[Block] = []
    for row in result.databases:
        lack = "accepts no new connections" if row.is_writable else "accepts no commits"
        state = "accepts commits" if _is_usable(row) else lack
        title = f"{row.name} (PostgreSQL {row.version}) {'is stopped' if row.is_stopped else state}"
        cells = [
            [each.node, each.role, each.replication or "-", str(each.timeline or "-"), each.note]
            for each in row.servers
        ]
        blocks += [
            Styled(title, "good" if _is_usable(row) else "bad"),
            Table(["HOST", "ROLE", "REPLICATION", "TIMELINE", "NOTE"], cells),
            *(_archive_lines(row.archive) if row.archive else ()),
            *(line for text, fix in row.problems.items() for line in (text, f"  next: {fix}")),
            *([row.proxy_url, f"with --direct: {row.url}"] if row.proxy_url else [row.url]),
        ]
    return blocks or ["there is no database: muster postgres create NAME makes one"]


def _archive_lines(archive: ArchiveRow) -> list[str]:
    schedule = f"a base backup every {archive.interval_s / 3_600:.3g} h"
    lines = [f"archive: {archive.repository or '?'}, kept for {archive.keep_days} d, {schedule}"]
    if archive.restorable:
        lines += (f"  restorable: {span_text(each)}" for each in archive.restorable)
    else:
        lines.append(f"  restorable: {'unknown' if archive.restorable is None else 'nothing yet'}")
    if archive.backup_at or archive.is_backing_up:
        newest = "under way" if archive.is_backing_up else zoned_time(archive.backup_at)
        lines.append(f"  newest base backup: {newest}")
    return lines


def span_text(span: Span) -> str:
    return f"{zoned_time(span.since)} to {'now' if span.until is None else zoned_time(span.until)}"


def zoned_time(wall: float) -> str:
    """In the local zone, and in a form that `--at` reads. A zone's name could be ambiguous."""
    return time.strftime("%Y-%m-%d %H:%M:%S %z", time.localtime(wall))


def attach(args: argparse.Namespace, context: Context) -> int:
    context.require("exec.start")
    row = servers.database(context, args.name)
    host = row.primary
    if args.verb == "ctl" and not host:
        host = next((x.node for x in row.servers if x.role in ("standby", "starting")), "")
    options = argparse.Namespace(
        name=row.name,
        command=["psql" if args.verb == "psql" else "patronictl", *args.command],
        instance=servers.server(row, host).instance,
        timeout=args.timeout,
        user="",
        tty=0,
        no_tty=False,
        no_stdin=False,
    )
    return exec_command.run(options, context)


def recover(args: argparse.Namespace, context: Context) -> int:
    context.require("postgres.found")
    row = servers.database(context, args.name)
    running = (each.node for each in row.servers if each.instance)
    host = servers.server(row, args.node or next(running, "any host")).node
    loss = "all its data" if args.empty else f"the commits that {host} lacks"
    question = f"Go on without {loss}? The hosts keep their former data aside."
    if not args.yes and not context.is_confirmed(question):
        return Exit.FAILED
    source = "empty" if args.empty else ""
    context.client.call("postgres.found", name=row.name, node=host, source=source)
    return show(context, servers.until(context, row.name, lambda each: each.primary))
