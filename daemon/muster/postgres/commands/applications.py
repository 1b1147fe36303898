"""`muster postgres add`. The password goes from the daemon to the program, and never comes here."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final

from muster.control.cli import render
from muster.control.cli.context import Context, Exit
from muster.postgres.commands import servers
from muster.postgres.commands.creating import declared_programs
from muster.postgres.server.place import PSQL
from muster.scheduler.commands import retries
from muster.scheduler.commands.declaring import declared, from_table
from muster.scheduler.commands.export_tables import mismatch, table_of
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.postgres import SQL_NAME
from muster_protocol.errors import UsageError
from muster_protocol.programs.records import NAME, Program
from muster_protocol.programs.workloads import has_own_process

if TYPE_CHECKING:
    import argparse

CREATE: Final = """
SET log_statement = none;
SET log_min_error_statement = panic;
SELECT 'CREATE ROLE "{name}"' WHERE to_regrole('"{name}"') IS NULL \\gexec
ALTER ROLE "{name}" LOGIN PASSWORD '{verifier}';
SELECT 'CREATE DATABASE "{name}" OWNER "{name}"'
    WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = '{name}') \\gexec
REVOKE ALL ON DATABASE "{name}" FROM PUBLIC;
GRANT ALL ON DATABASE "{name}" TO "{name}";
"""
"""Repeating this changes nothing."""


def add(args: argparse.Namespace, context: Context) -> int:
    """Returns the exit code."""
    if not args.programs:
        raise UsageError("name the program that gets the URL with --for")
    if not re.match(SQL_NAME, args.database):
        rule = "use lowercase letters, digits and _, and none of PostgreSQL's own names"
        raise UsageError(f"{args.database!r} cannot name a database: {rule}")
    for name in (*args.programs, args.secret):
        if not re.match(NAME, name):
            raise UsageError(f"{name!r} cannot name a program or a secret")
    context.require("postgres.user")
    programs = declared_programs(context)
    for name in args.programs:
        if name in programs and not has_own_process(programs[name].task):
            raise UsageError(f"{name} is a unit or an address, which cannot have secrets")
    row = servers.until(context, args.name, lambda each: each.is_writable)
    which = {"name": args.name, "database": args.database}
    user = context.client.call("postgres.user", is_new=args.new_password, **which)
    script = CREATE.format(name=args.database, verifier=user.verifier).encode()
    servers.run_beside(context, row, row.primary, PSQL, pieces=[script])
    programs = declared_programs(context)
    for name in args.programs:
        context.client.call("postgres.give", program=name, secret=args.secret, **which)
        if not _deploy_again(context, name, programs.get(name)):
            context.terminal.note(f"{name} gets the secret when you deploy it")
    owners = ", ".join(args.programs)
    message = f"the URL of the database {args.database} is the secret {args.secret} of {owners}"
    context.show(DoneResult(message=message), render.done)
    return Exit.OK


def _deploy_again(context: Context, name: str, program: Program | None) -> bool:
    """Apply a program's export. False if that would run a job, or change more than its secrets."""
    if program is None or (program.task.once and not program.has_schedule):
        return False
    table = table_of(name, program)
    if mismatch(name, program, table, context):
        return False
    fields = declared(name, from_table(table), context, directory=os.devnull)
    if retries.put(context, replace=True, **fields).restarts:
        context.terminal.note(f"{name} restarts with the secret")
    return True
