"""`muster exec`: run a command in an instance, with this terminal or these standard streams."""

from __future__ import annotations

import contextlib
import os
import stat
from typing import TYPE_CHECKING

from muster.control.cli.context import Command, Context
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.parser import Parser

EXAMPLES = """
muster exec shop/db -- psql -U postgres
muster exec shop/db -- pg_dump -U postgres shop > shop.sql
muster exec shop/db -- psql -U postgres shop < shop.sql
muster exec web --instance 1                  # a shell
"""


def arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME[/MEMBER]", help="a program, or a member of a group")
    parser.add_command(
        late_options=("--instance",), help="the command with its arguments (default: sh)"
    )
    parser.add_argument(
        "--instance", metavar="I", default="", help="see muster ps (default: the first healthy one)"
    )
    parser.add_argument(
        "-u", "--user", default="", help="in a container: run as this user, not as the program's"
    )
    terminal = parser.add_mutually_exclusive_group()
    terminal.add_argument(
        "-t",
        "--tty",
        action="count",
        default=0,
        help="give the command a terminal (default: if input, output and errors are terminals); "
        "if the input is a file or a pipe, that takes -tt",
    )
    terminal.add_argument("-T", "--no-tty", action="store_true", help="give it no terminal")
    stdin = parser.add_mutually_exclusive_group()
    stdin.add_argument(
        "-i", "--stdin", action="store_true", help="pass standard input on (the default)"
    )
    stdin.add_argument(
        "-n", "--no-stdin", action="store_true", help="do not read standard input, as in a loop"
    )
    parser.epilog = "The exit code is the command's, or 9 if the connection breaks before its end."


def run(args: argparse.Namespace, context: Context) -> int:
    from muster.client._exec import ExecSession
    from muster.client.calls import TIMEOUT_S
    from muster.scheduler.commands.exec_stdio import attach, window_size
    from muster_protocol.control.exec import ExecParams

    if context.as_json:
        raise UsageError("muster exec has no --json: it prints only what the command writes")
    has_tty = _gets_terminal(args, context)
    name, _, member = args.name.partition("/")
    params = ExecParams(
        name=name,
        argv=tuple(map(os.fsencode, args.command or ["sh"])),
        member=member,
        slot=args.instance,
        user=args.user,
        terminal=window_size() if has_tty else None,
        term=context.environ.get("TERM", "xterm") if has_tty else "",
    )
    session = ExecSession(context.target, params, timeout_s=args.timeout or TIMEOUT_S)
    with contextlib.closing(session):
        if session.first.note:
            context.terminal.note(session.first.note)
        ended = attach(session, params.terminal, has_input=not args.no_stdin)
    if ended.reason:
        context.terminal.error(ended.reason)
    return ended.code


def _gets_terminal(args: argparse.Namespace, context: Context) -> bool:
    """A terminal changes the bytes that pass through it, and many users type `-it` by habit."""
    from muster.scheduler.commands.exec_stdio import STDIN, STDOUT, STREAMS

    if not args.tty:
        return all(map(os.isatty, STREAMS)) and not (args.no_tty or args.no_stdin)
    if args.tty > 1:
        return True
    if _carries_data(STDIN) and not args.no_stdin:
        context.terminal.note(
            "-t is ignored, because a terminal would damage the input from a file or a pipe: "
            "-tt forces one"
        )
        return False
    if _carries_data(STDOUT):
        context.terminal.note(
            "with -t, the redirected output gets carriage returns and the command's errors: "
            "leave out -t for an exact copy"
        )
    return True


def _carries_data(stream: int) -> bool:
    """Whether it is a file, a pipe or a socket, and not a terminal or /dev/null."""
    return not stat.S_ISCHR(os.fstat(stream).st_mode)


EXEC = Command(run, EXAMPLES, arguments)
