"""The verbs of `muster state` that work on all agents: `list`, `export`, `import` and `migrate`."""

from __future__ import annotations

import argparse
import contextlib
import functools
import itertools
import time
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from muster.control.cli.context import Context, Exit
from muster.control.cli.parser import pair
from muster.control.cli.render import Block, Table, value_text
from muster_protocol.errors import LocalError, MusterError, UsageError
from muster_protocol.units import format_size, short_size

if TYPE_CHECKING:
    from muster.control.cli.parser import Verbs
    from muster_protocol.control.programs import AgentsResult
    from muster_protocol.control.states import (
        FoundStates,
        MigrationResult,
        ProgramUsage,
        UsageResult,
    )

A_CLASS: Final = "a class with keys, such as cart"

KEYS_SHOWN: Final = 10
"""How many failed or skipped keys the text names. The JSON has all."""


def add_verbs(verbs: Verbs) -> None:
    """Add the arguments of these verbs."""
    listing = verbs.add("list", "list programs, or the agents of a keyed class, largest first")
    listing.add_argument("name", metavar="NAME", nargs="?", default="", help=A_CLASS)
    listing.add_argument("--failed", action="store_true", help="list only those with a problem")
    listing.add_argument(
        "--where",
        metavar="FIELD=VALUE",
        type=_condition,
        action="append",
        default=[],
        help="show the states in which this field has this value; repeat it to match several",
    )
    listing.add_argument(
        "--default",
        metavar="FIELD=VALUE",
        type=pair,
        action="append",
        default=[],
        help="with --where: the value that counts for states without this field",
    )
    export = verbs.add("export", "print all agents of a keyed class as JSON lines")
    export.add_argument("name", metavar="NAME", help=A_CLASS)
    export.add_argument(
        "--backup",
        metavar="DIR",
        help="read this backup, or the newest complete one in DIR, in place of the cluster",
    )
    export.add_argument(
        "--key", action="append", help="with --backup: only this agent (may be repeated)"
    )
    importing = verbs.add("import", "restore exported agents into a keyed class")
    importing.add_argument("name", metavar="NAME", help=A_CLASS)
    importing.add_argument("file", metavar="FILE", help="the export; - for standard input")
    importing.add_argument(
        "--replace",
        action="store_true",
        help="overwrite agents that exist, also while the class runs",
    )
    migrate = verbs.add(
        "migrate", "convert the states and entries of all keys for the present code"
    )
    migrate.add_argument("name", metavar="NAME", help=A_CLASS)


def date(wall: float) -> str:
    """A wall time in the local zone."""
    from muster_protocol.agents.state import NEVER

    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(min(wall, NEVER)))


def _condition(text: str) -> tuple[str, str]:
    """`FIELD=VALUE`. Another operator would be taken for a part of the field or the value."""
    field, _, value = text.partition("=")
    if set(field) & set("!<>~") or value.startswith("="):
        raise argparse.ArgumentTypeError(f"only = is supported, as in status=open, not {text!r}")
    return pair(text)


def _agents(count: int) -> str:
    return "1 agent" if count == 1 else f"{count} agents"


def _list(args: argparse.Namespace, context: Context) -> int:
    from muster_protocol.control.programs import AgentsResult

    if args.where or args.default:
        return _query(args, context)
    if not args.name:
        if args.failed:
            raise UsageError("--failed needs the name of a class")
        context.show(context.client.states.usage(), _usage_view)
        return Exit.OK
    rows = [row for row in context.client.states.sizes(args.name) if row.trouble or not args.failed]
    rows.sort(key=lambda row: (not row.is_incomplete, not row.trouble))
    context.show(AgentsResult(agents=rows), functools.partial(_agents_view, args.name))
    return Exit.OK


def _query(args: argparse.Namespace, context: Context) -> int:
    if not args.name or args.failed:
        raise UsageError("--where needs the name of a class, and cannot be combined with --failed")
    if len(where := dict(args.where)) < len(args.where):
        raise UsageError("all conditions must hold, so each field can have only one --where")
    context.require("states.query", args.name)
    states = context.client.states
    found = states._query(args.name, where, dict(args.default), is_text=True)  # noqa: SLF001 (words)
    context.show(found, functools.partial(_found_view, args.name))
    return Exit.OK


def _found_view(name: str, found: FoundStates) -> list[Block]:
    count = f"{len(found)} of {_agents(found.total)}"
    if found.outdated:
        count += f"; {found.outdated} last saved by other code: muster state migrate {name}"
    rows = [[f"{name}/{each.key}", date(each.wall), value_text(each.state)] for each in found]
    return [count, Table(["AGENT", "SAVED", "STATE"], rows)] if rows else [count]


def _usage_view(result: UsageResult) -> list[Block]:
    rows = [
        [
            row.name,
            short_size(row.stored_bytes),
            short_size(row.quota_bytes) if row.quota_bytes else "-",
            _note(row),
        ]
        for row in result.programs
    ]
    shown = 4 if any(row[-1] for row in rows) else 3
    headings = ["PROGRAM", "SIZE", "QUOTA", "NOTE"][:shown]
    table = Table(headings, [row[:shown] for row in rows], ["SIZE", "QUOTA"])
    limit = format_size(result.store_bytes_max)
    used = f"the store has {short_size(result.store_bytes)} of {limit}"
    return [used, table] if rows else [used]


def _note(row: ProgramUsage) -> str:
    if row.task:
        return f"its {row.task} is under way"
    if row.is_declared:
        return ""
    return f"left by a removed program: muster rm {row.name} deletes it"


def _agents_view(name: str, result: AgentsResult) -> list[Block]:
    agents = result.agents
    columns = {
        "AGENT": [f"{name}/{row.key}" for row in agents],
        "SAVED": [date(row.wall) for row in agents],
        "STATE": [short_size(row.size) for row in agents],
    }
    if all(row.stored_bytes is not None for row in agents):
        columns["ENTRIES"] = [str(row.entries) for row in agents]
        columns["SIZE"] = [short_size(row.stored_bytes or 0) for row in agents]
    numbers = list(columns)[2:]
    if any(row.trouble for row in agents):
        columns["PROBLEM"] = [row.trouble for row in agents]
    count = _agents(len(agents))
    if outdated := sum(row.is_outdated for row in agents):
        count += f", {outdated} last saved by other code: muster state migrate {name}"
    rows = [list(row) for row in zip(*columns.values(), strict=True)]
    return [count, Table(list(columns), rows, numbers)] if rows else [count]


def _export(args: argparse.Namespace, context: Context) -> int:
    if args.key:
        raise UsageError("--key needs --backup; muster state show prints a live agent")
    return print_export(context.client.states.export_lines(args.name), context)


def print_export(lines: Iterable[str], context: Context) -> int:
    """The end of each line goes out with the next one. So the last line is broken, and no import
    accepts the file, even if this process is killed."""
    from muster_protocol.agents.export_lines import INCOMPLETE, LINE_END

    count = 0
    held_back = ""
    try:
        for line in lines:
            context.terminal.write_bytes((held_back + line.removesuffix(LINE_END)).encode())
            held_back = LINE_END
            count += 1
    except (MusterError, KeyboardInterrupt):
        if count:
            incomplete = f"{INCOMPLETE}: it ends after {_agents(count)}"
            context.terminal.write_bytes(f"{held_back}{incomplete}\n".encode())
            context.terminal.note(incomplete)
        raise
    context.terminal.write_bytes(held_back.encode())
    context.terminal.note(f"exported {_agents(count)}")
    return Exit.OK


def _import(args: argparse.Namespace, context: Context) -> int:
    from muster_protocol.agents.export_lines import agents_in

    context.require("states.import")
    with contextlib.ExitStack() as stack:
        try:
            is_piped = args.file == "-"
            file = context.stdin if is_piped else stack.enter_context(Path(args.file).open("rb"))
        except OSError as error:
            raise LocalError(f"cannot read {args.file}: {error.strerror}") from error
        if file.seekable():  # find a bad line before anything has changed
            start = file.tell()
            for _ in agents_in(file):
                pass
            file.seek(start)
        try:
            result = context.client.states.import_lines(args.name, file, replace=args.replace)
        except UsageError as error:
            raise UsageError(f"{error}; earlier lines may have been imported") from error
    context.show(result, lambda _: [f"imported {_agents(result.imported)}"])
    if not (result.imported or result.skipped):
        source = "the standard input" if is_piped else args.file
        context.terminal.note(f"warning: {source} has no agents: check that its export succeeded")
        return Exit.OK
    if result.warning:
        fix = "import those of them that this file lacks, too"
        context.terminal.note(f"warning: {result.warning}, and were given up: {fix}")
    if result.skipped:
        keys = ", ".join(result.skipped[:KEYS_SHOWN])
        keys += ", ..." if len(result.skipped) > KEYS_SHOWN else ""
        message = f"skipped {_agents(len(result.skipped))} with a saved state: {keys}"
        context.terminal.error(message, "--replace overwrites them")
        return Exit.CONFLICT
    rows = context.client.programs.list(args.name).programs
    if not any(row.program is not None and row.program.is_wanted for row in rows):
        context.terminal.note(f"next: muster start {args.name}")
    return Exit.OK


def _migrate(args: argparse.Namespace, context: Context) -> int:
    context.require("states.migrate", args.name)
    terminal = context.terminal
    try:
        result = context.client.states.migrate(
            args.name, on_progress=lambda progress: terminal.progress(_progress(progress))
        )
    finally:
        terminal.progress("")
    context.show(result, lambda _: [_progress(result)])
    for key, reason in itertools.islice(result.failed.items(), KEYS_SHOWN):
        terminal.error(f"{args.name}/{key}: {reason}")
    return Exit.FAILED if result.remaining else Exit.OK


def _progress(result: MigrationResult) -> str:
    return f"{_agents(result.done)} up to date, {result.remaining} remaining"


VERBS: Final = {"list": _list, "export": _export, "import": _import, "migrate": _migrate}
