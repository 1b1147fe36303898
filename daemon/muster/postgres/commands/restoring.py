"""`muster postgres restore`. The work is done on a server's host: see `server.restoring`."""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from muster.control.cli import render
from muster.control.cli.context import Context, Exit
from muster.postgres.commands import repositories, servers
from muster.postgres.commands.applications import check_database_name
from muster.postgres.commands.operating import span_text, zoned_time
from muster.postgres.server.place import PSQL
from muster.scheduler.commands.waiting import NotDone
from muster.store.commands import manifest as m
from muster_protocol.control.postgres import DatabaseRow, PatroniValue, RepositoryResult
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.programs.postgres import restores as r
from muster_protocol.programs.postgres.archives import Archive, Repository
from muster_protocol.units import format_size

if TYPE_CHECKING:
    import argparse

REPEAT_INTERVAL_S: Final = 30.0
"""Without a terminal, the progress of a step is printed so often."""

FREE_BYTES: Final = ("sh", "-c", 'df --block-size=1 --output=avail "${PGDATA%/*}" | tail -n 1')

DATABASES: Final = b"""
SELECT string_agg(datname, ', ' ORDER BY datname) FROM pg_database
    WHERE NOT datistemplate AND datname <> 'postgres'
"""


class RestoreResult(msgspec.Struct, frozen=True, kw_only=True):
    """`database`: the new one; "" if all were restored. `wall`: the time of its data. `new_roles`:
    those that the server lacked, which cannot log in yet. `errors`: about objects that it lacks."""

    schema: str = "muster.postgres-restore/1"
    name: str
    database: str
    wall: float
    new_roles: tuple[str, ...] = ()
    errors: tuple[str, ...] = ()


def restore(args: argparse.Namespace, context: Context) -> int:
    """Returns the exit code."""
    _check_options(args)
    stored = repositories.stored_repository(context, args.name, "muster postgres restore")
    repository = None if args.backup else _repository(args, context, stored.repository)
    lineage = stored.archive.stanzas if stored.archive and args.source is None else None
    request = r.Request(
        repository=repository, lineage=lineage, stanza=args.stanza or "", at=args.at
    )
    if args.database is None:
        return _restore_all(args, context, request, stored)
    row = servers.until(context, args.name, lambda each: each.is_writable)
    request = replace(
        request,
        database=args.database,
        copy=args.copy or args.database,
        standbys=_free_bytes(context, row, row.primary),
    )
    if repository is not None:
        done = _run(context, row, row.primary, request)
    else:
        path, part = _saved(args, context)
        request = replace(request, tar_bytes=part.bytes)
        done = _run(context, row, row.primary, request, m.verified(path, part))
        done = replace(done, wall=part.wall)
    summary = f"{done.copy} has the data of {args.database} as of {zoned_time(done.wall)}"
    lines = [
        render.Styled(f"{summary}, except:", "bad")
        if done.errors
        else render.Styled(summary, "good"),
        *done.errors,
        *(f"the role {each} was gone, and is back without a login" for each in done.new_roles),
        f"next: muster postgres psql {args.name} -- {done.copy}",
    ]
    result = RestoreResult(
        name=args.name,
        database=done.copy,
        wall=done.wall,
        new_roles=done.new_roles,
        errors=done.errors,
    )
    context.show(result, lambda _: lines)
    return Exit.FAILED if done.errors else Exit.OK


def _check_options(args: argparse.Namespace) -> None:
    if args.source is None:
        unused = "passphrase_file", "stanza", *repositories.S3_OPTIONS
        repositories.refuse_unused(args, unused, "without --from")
    if args.at is not None and args.at > time.time():
        raise UsageError(f"{zoned_time(args.at)} is in the future: add the date or the time zone")
    if args.database is None:
        if args.backup is not None:
            raise UsageError(f"name a database, or run: muster restore DIR --only {args.name}")
        if args.copy is not None or not (args.source or args.at):
            raise UsageError("name the database after the servers, as in: restore db shop --at 10m")
        return
    repositories.refuse_unused(args, ("yes",), "for one database, which replaces nothing")
    if not args.database:
        raise UsageError("the name of the database to restore is empty")
    check_database_name(args.database if args.copy is None else args.copy)
    if not (args.at or args.backup or args.source):
        raise UsageError("name the time with --at, or a backup with --backup")


def _repository(
    args: argparse.Namespace, context: Context, stored: Repository | None
) -> Repository:
    if args.source is None and stored is None:
        raise UsageError(f"{args.name} has no archive: name one with --from, or use --backup DIR")
    repository = repositories.named_repository(args, context, args.source, stored)
    if args.passphrase_file is not None:
        passphrase = repositories.read_passphrase(Path(args.passphrase_file))
        return replace(repository, passphrase=passphrase)
    if not repository.passphrase:
        raise UsageError("name the file with the repository's passphrase: --passphrase-file")
    return repository


def _saved(args: argparse.Namespace, context: Context) -> tuple[Path, m.Part]:
    """The newest base backup of these servers that is no later than `--at`. One of another cluster
    counts only if this one has none, as after a recovery."""
    directory = Path(args.backup)
    m.newest_in(directory)
    cluster = context.client.status().cluster
    newest_first = reversed(m.backups_in(directory))
    for backup in sorted(newest_first, key=lambda each: not m.is_of(each, cluster)):
        part = m.read_manifest(backup).databases.get(args.name)
        if part is not None and math.floor(part.wall) <= (args.at or math.inf):
            for warning in m.other_clusters(directory, backup):
                context.terminal.note(warning)
            return backup / m.database_file(args.name), part
    limit = f" from before {zoned_time(args.at)}" if args.at else ""
    raise LocalError(f"{directory} has no backup of {args.name}{limit}")


def _free_bytes(context: Context, row: DatabaseRow, host: str) -> dict[str, int]:
    """On the other running servers."""
    others = (each.node for each in row.servers if each.instance and each.node != host)
    return {each: int(servers.run_beside(context, row, each, FREE_BYTES)) for each in others}


def _run(
    context: Context, row: DatabaseRow, host: str, request: r.Request, tar: Iterable[bytes] = ()
) -> r.Restored:
    """Errors: MusterError, OSError."""
    output = _Output(context)
    pieces = itertools.chain(
        [msgspec.json.encode(request) + b"\n"], output.counted(tar, request.tar_bytes)
    )
    try:
        servers.run_beside(
            context, row, host, servers.tool("restore"), pieces=pieces, write=output.write
        )
    finally:
        context.terminal.progress("")
    if isinstance(output.last, r.Uncovered):
        wanted = zoned_time(request.at) if request.at else "anything"
        spans = ", and ".join(map(span_text, output.last.spans))
        hint = f"it can restore {spans}" if spans else "it has no complete base backup"
        raise NotDone(f"the archive cannot restore {wanted}", hint)
    if isinstance(output.last, r.Ambiguous):
        ends = output.last.ends.items()
        listed = (f"{x} ({f'until {zoned_time(end)}' if end else 'damaged'})" for x, end in ends)
        reason = f"the repository has these archives of {row.name}: {', '.join(listed)}"
        raise NotDone(reason, "choose one with --stanza")
    assert isinstance(output.last, r.Restored)
    return output.last


class _Output:
    """Shows the progress of the tool, and keeps its last line."""

    def __init__(self, context: Context) -> None:
        self._terminal = context.terminal
        self._rest = b""
        self._step = ""
        self._noted_at = -math.inf
        self.last: r.Line | None = None

    def write(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            self.last = msgspec.json.decode(line, type=r.Line)
            if isinstance(self.last, r.Progress):
                self._show(self.last)

    def counted(self, pieces: Iterable[bytes], total: int) -> Iterator[bytes]:
        sent = 0
        for piece in pieces:
            detail = f"{format_size(sent)} of {format_size(total)}"
            self._show(r.Progress("sending the backup", detail))
            sent += len(piece)
            yield piece

    def _show(self, progress: r.Progress) -> None:
        text = f"{progress.step}: {progress.detail}" if progress.detail else progress.step
        now = time.monotonic()
        if self._terminal.is_terminal:
            self._terminal.progress(text)
        elif progress.step != self._step or now > self._noted_at + REPEAT_INTERVAL_S:
            self._terminal.note(text)
            self._step, self._noted_at = progress.step, now


def _restore_all(
    args: argparse.Namespace, context: Context, request: r.Request, stored: RepositoryResult
) -> int:
    """The present servers run on until the restored data are complete. Returns the exit code."""
    name = args.name

    def waiting(row: DatabaseRow) -> list[str]:
        return [each.node for each in row.servers if each.role == "waiting"]

    def running(row: DatabaseRow) -> list[str]:
        return [each.node for each in row.servers if each.instance]

    row = servers.until(context, name, running)
    host = row.primary or running(row)[0]
    request = replace(request, standbys=_free_bytes(context, row, host))
    planned = _run(context, row, host, replace(request, is_dry_run=True))
    present = "its present data"
    if row.primary:
        present = servers.run_beside(context, row, host, PSQL, pieces=[DATABASES])
    question = f"Replace {present} with all databases as of {zoned_time(planned.wall)}?"
    if present and not args.yes and not context.is_confirmed(question):
        return Exit.FAILED
    done = _run(context, row, host, request)
    config = msgspec.json.encode(PatroniValue(done.config))
    context.client.call("postgres.await-backup", name=name, config=config, holds_programs=False)
    row = servers.until(context, name, lambda each: host in waiting(each))
    servers.run_beside(context, row, host, servers.tool("take-restored"))
    context.client.call("postgres.found", name=name, node=host, source="backup")
    assert request.repository is not None
    _remember(context, name, request.repository, done.archive, stored)
    context.terminal.note(f"the standbys clone {host}; all hosts keep their former data aside")
    servers.until(context, name, lambda each: each.is_writable)
    lines = [
        render.Styled(
            f"{name} is restored as of {zoned_time(done.wall)}, and accepts commits", "good"
        ),
        f"next: archiving is off; unless this is a rehearsal, run muster postgres archive {name}",
        f"next: on a new cluster, repeat each muster postgres add {name} DATABASE --for PROGRAM",
    ]
    context.show(RestoreResult(name=name, database="", wall=done.wall), lambda _: lines)
    return Exit.OK


def _remember(
    context: Context, name: str, used: Repository, theirs: Archive, stored: RepositoryResult
) -> None:
    """Let `muster postgres archive` go on with this repository, unless the servers have another."""
    if stored.repository is None or stored.repository.location == used.location:
        own = stored.archive if stored.repository and stored.archive else theirs
        archive = replace(own, location=used.location).with_stanzas(*theirs.stanzas)
        keys = stored.repository or used
        context.client.call("postgres.archive", name=name, archive=archive, repository=keys)
