"""`muster export`: prints the declarations of programs, for `muster apply`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from muster.control.cli.context import Command, Exit
from muster_protocol.errors import UsageError
from muster_protocol.programs.records import DECODERS, PROGRAMS
from muster_protocol.text import toml_comment, toml_key

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster.control.cli.parser import Parser

EXAMPLES = """
muster export > programs.toml    # all programs that you may deploy
muster export web > web.toml     # edit it, then: muster apply web.toml
"""

HELP = """
The output includes environment variables and configuration files. Secrets, uploaded code and
artifacts stay in the cluster, and the output refers to them. If a file cannot express a program
exactly, the command says so and exits with 1.
"""


def arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", nargs="?", help="export only this program")
    parser.epilog = HELP


def run(args: argparse.Namespace, context: Context) -> int:
    from muster.control.cli.render import to_json
    from muster.scheduler.commands.export_tables import mismatch, remarks, table_of, unknown_fields
    from muster.scheduler.commands.table_text import entries

    if args.name == "":
        raise UsageError("the name is empty: leave it out to export all programs")
    tables = {}
    lines: list[str] = []
    code = Exit.OK
    for item in list(context.client.admin.export_programs(args.name or "")):
        name = item.name
        if not item.record:
            context.terminal.note(f"{name} is left out, because you may not deploy it")
            continue
        program = DECODERS[PROGRAMS].decode(item.record)
        tables[name] = table = table_of(name, program)
        lines += map(toml_comment, remarks(program))
        if reason := unknown_fields(item.record) or mismatch(name, program, table, context):
            warning = f"{name} is not exported exactly: {reason}"
            context.terminal.error(warning)
            lines.append(toml_comment(warning))
            code = Exit.FAILED
        lines += [f"[{toml_key(name)}]", *entries(table, toml_key(name)), ""]
    if not tables:
        context.terminal.note("there is no program to export")
    text = "\n".join(lines)
    if context.as_json:
        text = to_json({"schema": "muster.export/1", "programs": tables})
    context.terminal.write_bytes(text.encode())
    return code


EXPORT = Command(run, EXAMPLES, arguments)
