"""`muster import-compose`: writes a file for `muster apply` from a compose file."""

from __future__ import annotations

from typing import TYPE_CHECKING

from muster.control.cli.context import Command, Exit
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster.control.cli.parser import Parser

EXAMPLES = """
muster import-compose compose.yaml > stack.toml   # read its head, then: muster apply stack.toml
muster import-compose compose.yaml compose.prod.yaml --env-file prod.env --name shop > shop.toml
"""

HELP = """
The services become the members of one group. The head of the output lists what differs from
Compose, what the hosts have to allow, and how to copy the existing volumes. If something
cannot be taken over, the command names it, prints no output, and ends with exit code 2.
"""


def arguments(parser: Parser) -> None:
    parser.add_argument(
        "files", nargs="+", metavar="FILE", help="a compose file; later ones override it"
    )
    parser.add_argument("--name", metavar="NAME", help="of the group (default: the project's)")
    parser.add_argument("--data", metavar="DIR", help="its volume (default: /srv/NAME)")
    parser.add_argument(
        "--env-file", action="append", default=[], metavar="FILE", help="read it instead of .env"
    )
    parser.add_argument(
        "--profile",
        action="append",
        default=[],
        metavar="P",
        help="include the services of this Compose profile",
    )
    parser.epilog = HELP


def run(args: argparse.Namespace, context: Context) -> int:
    from muster.compose.project import load
    from muster.compose.report import Report, TooLarge
    from muster.compose.stack import stack_of
    from muster.compose.stack_file import ALWAYS, stack_text

    if args.data is not None and not args.data.startswith("/"):
        raise UsageError("--data: give the whole path, because any host may run the group")
    report = Report()
    try:
        project = load(args.files, args.env_file, context.environ, report)
        name = project.name if args.name is None else args.name
        stack = stack_of(project, context, report, name=name, data=args.data, profiles=args.profile)
    except TooLarge as error:
        raise UsageError(f"{args.files[0]}: {error}") from error
    if args.data and "data" not in stack.table:
        raise UsageError("--data has no effect: no service has a volume")
    notes = [*report.notes, *ALWAYS]
    try:
        output = stack_text(stack, project, notes).encode()
    except UnicodeEncodeError as error:
        raise UsageError("a variable of the shell or a path is not UTF-8 text") from error
    context.terminal.write_bytes(output)
    for note in notes:
        context.terminal.note(note)
    count = len(stack.table["members"])
    context.terminal.note(
        f"{name} has {count} member{'s' * (count > 1)}: read the head of the output"
    )
    return Exit.OK


IMPORT_COMPOSE = Command(run, EXAMPLES, arguments, asks_daemon=False)
