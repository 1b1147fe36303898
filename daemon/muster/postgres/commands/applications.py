"""`muster postgres add`. The password goes from the daemon to the program, and never comes here.

One request begins the change of a password. The primary sets it (`server.passwords`), and the
leader gives it to the programs (`scheduler.database_urls`), also if this command is interrupted.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from muster.control.cli import render
from muster.control.cli.context import Context, Exit
from muster.postgres.commands import servers
from muster.postgres.commands.creating import declared_programs
from muster.postgres.server.place import PSQL
from muster.postgres.server.repairs import SET_LIMITS
from muster.scheduler.commands import retries, verdicts, waiting
from muster.scheduler.commands.declaring import declared, from_table
from muster.scheduler.commands.export_tables import mismatch, table_of
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.postgres import SQL_NAME, DatabaseRow, UserResult
from muster_protocol.control.verdicts import is_new
from muster_protocol.errors import UsageError
from muster_protocol.programs.plans import basis_of
from muster_protocol.programs.postgres.declaration import belongs_to_database
from muster_protocol.programs.records import NAME, Program
from muster_protocol.programs.worker_settings import DEFAULT_USER
from muster_protocol.programs.workloads import has_own_process, is_host_process

if TYPE_CHECKING:
    import argparse

SET_VERIFIER: Final = """
SET log_statement = none;
SET log_min_error_statement = panic;
ALTER ROLE "{name}" PASSWORD '{verifier}';
"""
"""For a cluster or a primary of release 0.6.0, which leave this to the command."""

CREATE: Final = """
SELECT 'CREATE ROLE "{name}" LOGIN; ALTER ROLE "{name}" SET muster.connection_limit = -1'
    WHERE to_regrole('"{name}"') IS NULL \\gexec
SELECT 'CREATE DATABASE "{name}" OWNER "{name}" {options}'
    WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = '{name}') \\gexec
REVOKE ALL ON DATABASE "{name}" FROM PUBLIC;
GRANT ALL ON DATABASE "{name}" TO "{name}";
"""
"""Repeating this changes nothing. The setting lets the primary limit the role's connections."""

CHECK_LOCALE: Final = """
\\set VERBOSITY terse
DO $$ BEGIN
    IF NOT EXISTS (SELECT FROM pg_collation WHERE collname = '{locale}-x-icu') THEN
        RAISE 'ICU has no locale {locale}';
    ELSIF EXISTS (SELECT FROM pg_database WHERE datname = '{name}'
            AND {column} IS DISTINCT FROM '{locale}') THEN
        RAISE 'the database {name} exists with another locale';
    END IF;
END $$;
"""
"""A locale of the C library could be missing on the next primary, which then accepts no client."""

FIRST_PG_WITH_ICU: Final = 15
FIRST_PG_WITH_DATLOCALE: Final = 17


def check_database_name(name: str) -> None:
    """Errors: UsageError."""
    if not re.match(SQL_NAME, name):
        rule = "use lowercase letters, digits and _, and none of PostgreSQL's own names"
        raise UsageError(f"{name!r} cannot name a database: {rule}")


def _check_options(args: argparse.Namespace, secret: str) -> None:
    if not args.programs and (args.new_password or args.replace or args.secret is not None):
        raise UsageError("--secret, --replace and --new-password have no effect without --for")
    if args.direct and not args.programs:
        raise UsageError("--direct has no effect without --for")
    check_database_name(args.database)
    for name in (*args.programs, secret):
        if not re.match(NAME, name):
            raise UsageError(f"{name!r} cannot name a program or a secret")
    if args.locale is not None and not re.fullmatch("[A-Za-z0-9-]+", args.locale):
        raise UsageError(f"--locale takes a language tag such as en-US, not {args.locale!r}")


def _check_owner(name: str, program: Program | None) -> None:
    if program is not None and not has_own_process(program.task):
        raise UsageError(f"{name} is a unit or an address, which cannot have secrets")
    if belongs_to_database(program):
        raise UsageError(f"{name} is part of a database, and no application")


def creation_script(name: str, locale: str | None, pg_major: int) -> str:
    """Errors: UsageError."""
    if locale is None:
        return CREATE.format(name=name, options="")
    if pg_major < FIRST_PG_WITH_ICU:
        raise UsageError(f"--locale needs PostgreSQL {FIRST_PG_WITH_ICU} or later")
    column = "daticulocale" if pg_major < FIRST_PG_WITH_DATLOCALE else "datlocale"
    check = CHECK_LOCALE.format(name=name, locale=locale, column=column)
    options = f'TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE "{locale}"'
    return check + CREATE.format(name=name, options=options)


def add(args: argparse.Namespace, context: Context) -> int:
    """Returns the exit code."""
    secret = "database-url" if args.secret is None else args.secret
    _check_options(args, secret)
    context.require("postgres.user")
    programs = declared_programs(context)
    which = {"name": args.name, "database": args.database}
    for name in args.programs:
        _check_owner(name, programs.get(name))
        if not args.replace:
            context.client.call("postgres.give", program=name, secret=secret, dry_run=True, **which)
    row = servers.until(context, args.name, lambda each: each.is_writable)
    script = creation_script(args.database, args.locale, row.version) + SET_LIMITS
    script += f'ALTER ROLE "{args.database}" LOGIN;' if args.programs else ""
    servers.run_beside(context, row, row.primary, PSQL, pieces=[script.encode()])
    if not args.programs:
        return _show_without_password(context, row, args.database)

    def request() -> tuple[dict[str, Program], UserResult]:
        before = declared_programs(context)
        return before, context.client.call("postgres.user", is_new=args.new_password, **which)

    before, user = waiting.until_accepted(context, request)
    given = [(name, secret) for name in args.programs]
    if not _is_set_by_cluster(context, row, args.database):
        script = SET_VERIFIER.format(name=args.database, verifier=user.verifier)
        row = servers.until(context, args.name, lambda each: each.is_writable)
        servers.run_beside(context, row, row.primary, PSQL, pieces=[script.encode()])
        given += user.holders
    form = {}  # an earlier daemon knows neither field
    if row.proxy_url and not args.direct:
        form = {"through_proxy": True, "keeps_form": args.new_password}
    for name, each in dict.fromkeys(given):
        context.client.call("postgres.give", program=name, secret=each, **which, **form)
    programs = declared_programs(context)
    for name in dict.fromkeys(name for name, _ in given):
        if not _deploy_again(context, name, programs.get(name)):
            context.terminal.note(f"{name} gets the secret when you deploy it")
    _await_restarts(context, [*args.programs, *(name for name, _ in user.holders)], before)
    for warning in shared_users(programs, args.programs):
        context.terminal.note(warning)
    owners = ", ".join(args.programs)
    message = f"the URL of the database {args.database} is the secret {secret} of {owners}"
    context.show(DoneResult(message=message), render.done)
    return Exit.OK


def shared_users(programs: Mapping[str, Program], owners: Sequence[str]) -> Iterator[str]:
    """A warning for each owner whose secrets other programs can read. One that does not exist yet
    is expected to get the default user."""

    def users(program: Program) -> set[str]:
        tasks = filter(is_host_process, (program.task, *program.task.members))
        return {each.user or DEFAULT_USER for each in tasks}

    others = {x: each for x, each in programs.items() if x not in owners}
    for name in owners:
        own = users(programs[name]) if name in programs else {DEFAULT_USER}
        if readers := [x for x, each in others.items() if own & users(each)]:
            case = "runs" if name in programs else "would run without --user"
            yield (
                f"{name} {case} as the same Unix user as {', '.join(readers)}, which can then read "
                f"its password: give {name} a --user of its own, or run it in a container"
            )


def _is_set_by_cluster(context: Context, row: DatabaseRow, user: str) -> bool:
    """Wait for the change of this user's password. `row`: from before it. Errors: NotDone."""

    def is_over(each: DatabaseRow) -> bool:
        return user not in each.new_passwords or not each.sets_passwords

    if not row.sets_passwords:
        return False
    context.terminal.note(f"the cluster sets the password of {user}, also if you end this command")
    return servers.until(context, row.name, is_over).sets_passwords


def _await_restarts(context: Context, names: list[str], before: dict[str, Program]) -> None:
    """A program that fails is only a warning: its database may still have to be loaded."""
    starts = [
        verdicts.Start(name)
        for name, program in declared_programs(context).items()
        if name in names and name in before and program.version != before[name].version
        if program.is_wanted and not program.task.once
    ]
    for start in starts:
        context.terminal.note(f"{start.name} restarts with the secret")
    rows = verdicts.until_all_over(context, starts).programs if starts else []
    unfinished = [row.name for row in rows for x in row.copies if x.node and not is_new(row, x)]
    for start in starts:
        for line in str(start.error or "").splitlines():
            context.terminal.note(line)
        if start.error and (name := start.name) in unfinished:
            fix = f"until you deploy {name} again, or run muster rollback {name}"
            context.terminal.note(f"after a new password, its earlier version cannot connect {fix}")


def _show_without_password(context: Context, row: DatabaseRow, database: str) -> int:
    """For a client outside the cluster. psql asks for its password, and sends only a hash."""
    context.show(DoneResult(message=f"the database {database} and its owner exist"), render.done)
    command = f"muster postgres psql {row.name} -- -c '\\password {database}'"
    context.terminal.note(f"next: add --for PROGRAM, or choose a password with {command}")
    return Exit.OK


def _deploy_again(context: Context, name: str, program: Program | None) -> bool:
    """Apply a program's export. False if that would run a job, or change more than its secrets."""
    if program is None or (program.task.once and not program.has_schedule):
        return False
    table = table_of(name, program)
    if mismatch(name, program, table, context):
        return False
    fields = declared(name, from_table(table), context, directory=os.devnull)
    retries.put(context, replace=True, expected=basis_of(program), **fields)
    return True
