"""`muster postgres load`. The dump travels as it is, so the client needs no tools of PostgreSQL."""

from __future__ import annotations

import contextlib
import functools
import os
from pathlib import Path
from typing import TYPE_CHECKING

from muster.control.cli import render
from muster.control.cli.context import Context, Exit
from muster.postgres.commands import servers
from muster.postgres.commands.applications import check_database_name
from muster_protocol.base import features
from muster_protocol.control.bases import DoneResult
from muster_protocol.errors import UsageError
from muster_protocol.worker.exec import CHUNK_BYTES

if TYPE_CHECKING:
    import argparse


def load(args: argparse.Namespace, context: Context) -> int:
    """Returns the exit code."""
    check_database_name(args.database)
    if args.file != "-" and Path(args.file).is_dir():
        command = f"muster postgres load {args.name} {args.database} -"
        raise UsageError(f"for a directory, run: pg_restore --create -f - {args.file} | {command}")
    with contextlib.ExitStack() as stack:
        file = context.stdin if args.file == "-" else stack.enter_context(open(args.file, "rb"))
        if file.isatty():
            raise UsageError("the dump cannot come from a terminal: name its file")
        context.require("exec.start")
        if not features.DUMP_LOADS.in_cluster(version := context.client.admin.upgrade().version):
            raise UsageError(features.DUMP_LOADS.refusal(version, "muster postgres load"))
        row = servers.until(context, args.name, lambda each: each.is_writable)
        # Without a buffer, the sending thread holds no lock that the process needs for its exit.
        pieces = iter(functools.partial(os.read, file.fileno(), CHUNK_BYTES), b"")
        tool = servers.tool(f"load {args.database}")
        warnings = servers.run_beside(context, row, row.primary, tool, pieces=pieces)
    for warning in warnings.splitlines():
        context.terminal.note(f"warning: {warning}")
    context.show(DoneResult(message=f"the dump is loaded into {args.database}"), render.done)
    return Exit.OK
