"""`muster postgres archive`. It tries the repository from each server before it stores anything."""

from __future__ import annotations

import secrets
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from muster.client.errors import Conflict
from muster.control.cli import render
from muster.control.cli.context import Context, Exit
from muster.postgres.commands import operating, repositories, servers
from muster.postgres.server.place import PSQL
from muster.scheduler.commands.verdicts import until_up
from muster.scheduler.commands.waiting import NotDone
from muster_protocol.control.postgres import DatabaseRow
from muster_protocol.errors import UsageError
from muster_protocol.programs.postgres import archives as a
from muster_protocol.programs.postgres.restores import Probed, Request

if TYPE_CHECKING:
    import argparse

OPTIONS: Final = ("to", "keep", "every", "passphrase_file", "replace", *repositories.S3_OPTIONS)

RESET: Final = b"""
SELECT format('ALTER SYSTEM RESET %I', name) FROM pg_settings
    WHERE name IN ('archive_mode', 'archive_command', 'archive_library', 'archive_timeout') \\gexec
SELECT pg_reload_conf();
"""
"""`ALTER SYSTEM` would override Patroni's settings."""


def archive(args: argparse.Namespace, context: Context) -> int:
    """Returns the exit code."""
    name = args.name
    if args.off:
        repositories.refuse_unused(args, OPTIONS, "with --off")
    if args.keep is not None and args.keep % a.DAY_S:
        raise UsageError("--keep takes whole days, such as 30d")
    if args.every is not None and args.every < a.INTERVAL_MIN_S:
        raise UsageError("--every takes a time of at least a minute, such as 6h")
    known = repositories.stored_repository(context, name, "muster postgres archive")
    stored = known.repository
    if args.off:
        context.show(context.client.call("postgres.archive", name=name), render.done)
        return Exit.OK
    if args.to is None and stored is None:
        raise UsageError(f"{name} has no repository yet: name one with --to")
    repository = repositories.named_repository(args, context, args.to, stored)
    if stored and stored.location != repository.location and not args.replace:
        raise Conflict(f"{name} has the repository {stored.location}", "add --replace to move it")
    row = servers.until(context, name, lambda each: each.primary)
    settings = _settings(args, known.archive or a.Archive(), repository.location)
    repository, file = _with_passphrase(args, repository)
    found = _try(context, row, repository, settings, replaces=args.replace)
    if not found[row.primary].has_stanza:
        adopted = [x for x in found[row.primary].stanzas if x not in settings.stanzas]
        for stanza in adopted:
            context.terminal.note(f"{name} takes the place of {stanza}, which will expire")
        settings = replace(settings, stanzas=(*adopted, *settings.stanzas))
    context.client.call(
        "postgres.archive", name=name, archive=settings, repository=repository, is_on=True
    )
    if file is not None or repository.location != (stored and stored.location):
        context.terminal.note(_what_to_keep(name, repository, file))
    if any(each.needs_restart for each in found.values()):
        context.terminal.note(f"{name} restarts in order to archive, the primary last")
        context.client.programs.restart(name)
        until_up(context, name)
    return operating.show(context, _await_backup(context, name, settings.request))


def _settings(args: argparse.Namespace, before: a.Archive, location: str) -> a.Archive:
    return a.Archive(
        location=location,
        keep_days=int(args.keep // a.DAY_S) if args.keep else before.keep_days,
        interval_s=int(args.every or before.interval_s),
        request=secrets.token_hex(8),
        stanzas=before.stanzas,
    )


def _with_passphrase(
    args: argparse.Namespace, repository: a.Repository
) -> tuple[a.Repository, Path | None]:
    """With the file that has it. That is written first, so no archive is without its passphrase."""
    if args.passphrase_file is None and repository.passphrase:
        return repository, None
    path = Path(args.passphrase_file or f"{args.name}.passphrase")
    if path.exists():
        passphrase = repositories.read_passphrase(path)
    else:
        passphrase = repositories.write_passphrase(path, repository.passphrase)
    return replace(repository, passphrase=passphrase), path.absolute()


def _try(
    context: Context,
    row: DatabaseRow,
    repository: a.Repository,
    settings: a.Archive,
    *,
    replaces: bool,
) -> dict[str, Probed]:
    """Create the stanza. Returns what each host has found before that. Errors: MusterError."""
    request = msgspec.json.encode(Request(repository=repository)) + b"\n"

    def probe(host: str, verb: str = "probe") -> Probed:
        output = bytearray()
        tool = servers.tool(verb)
        servers.run_beside(context, row, host, tool, pieces=[request], write=output.extend)
        return msgspec.json.decode(output, type=Probed)

    hosts = [each.node for each in row.servers if each.role in ("primary", "standby")]
    found = {host: probe(host) for host in hosts}
    if (own := max(each.own_command for each in found.values())) and not replaces:
        program = own.split()[0]  # its arguments may have a password
        raise Conflict(f"{row.name} archives its WAL with {program}", "add --replace to end that")
    seen = found[row.primary]
    if not (seen.has_stanza or replaces or set(seen.stanzas) <= set(settings.stanzas)):
        fix = f"restore it with muster postgres restore {row.name} --from, or choose another path; "
        fix += "with --replace, these servers take its place, and it expires"
        raise Conflict(
            f"{repository.location} has an archive of other servers named {row.name}", fix
        )
    probe(row.primary, "create-stanza")
    for host in hosts:
        if not (host == row.primary or found[host].has_stanza or probe(host).has_stanza):
            reason = f"{host} does not see the files of {row.primary} in {repository.location}"
            raise NotDone(reason, "mount the same directory on each host")
    for host in hosts:
        servers.run_beside(context, row, host, PSQL, pieces=[RESET])
    return found


def _what_to_keep(name: str, repository: a.Repository, file: Path | None) -> str:
    where = f"in {file}" if file else "that the cluster has had before"
    keys = ", the bucket's keys" if repository.key else ""
    endpoint = f" at {repository.endpoint}" if repository.endpoint else ""
    return (
        f"keep these outside the cluster: the passphrase {where}{keys}, the name {name}, and "
        f"{repository.location}{endpoint}. Without the passphrase, nobody can read the archive"
    )


def _await_backup(context: Context, name: str, request: str) -> DatabaseRow:
    """Errors: NotDone."""

    def is_under_way(row: DatabaseRow) -> bool:
        state = row.archive
        if state is None or state.request != request:
            return False
        if state.error and not (state.is_backing_up or state.is_request_done):
            raise NotDone(f"the base backup has failed: {state.error}", "muster postgres status")
        return state.is_backing_up or (state.is_request_done and state.restorable is not None)

    context.terminal.note(f"{name} takes a base backup, also if you end this command")
    while (row := servers.until(context, name, is_under_way)).archive and row.archive.is_backing_up:
        time.sleep(servers.POLL_INTERVAL_S)  # a backup may take hours, which is no stall
    return row
