"""`muster exec`: run a command in an instance, with this terminal or these standard streams."""

from __future__ import annotations

import contextlib
import errno
import os
import select
import time
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from muster.control.cli.context import Command, Context
from muster_protocol.errors import UsageError
from muster_protocol.worker import exec as e

if TYPE_CHECKING:
    import argparse

    from muster.client._exec import ExecSession
    from muster.control.cli.parser import Parser

EXAMPLES = """
muster exec shop/db -- psql -U postgres
muster exec shop/db -- pg_dump -U postgres shop > shop.sql
muster exec shop/db -- psql -U postgres shop < shop.sql
muster exec web --instance 1                  # a shell
"""

STDIN, STDOUT, STDERR = STREAMS = (0, 1, 2)

TERMINAL_POLL_INTERVAL_S: Final = 0.2


def arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME[/MEMBER]", help="a program, or a member of a group")
    parser.add_command(help="the command with its arguments (default: sh)")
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
        action="store_true",
        help="give the command a terminal (default: if input, output and errors are terminals)",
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
    from muster_protocol.control.exec import ExecParams

    if context.as_json:
        raise UsageError("muster exec has no --json: it prints only what the command writes")
    has_tty = args.tty or (all(map(os.isatty, STREAMS)) and not (args.no_tty or args.no_stdin))
    name, _, member = args.name.partition("/")
    params = ExecParams(
        name=name,
        argv=tuple(map(os.fsencode, args.command or ["sh"])),
        member=member,
        slot=args.instance,
        user=args.user,
        terminal=_window_size() if has_tty else None,
        term=context.environ.get("TERM", "xterm") if has_tty else "",
    )
    session = ExecSession(context.target, params, timeout_s=args.timeout or TIMEOUT_S)
    with contextlib.closing(session), contextlib.ExitStack() as modes:
        if session.first.note:
            context.terminal.note(session.first.note)
        if args.no_stdin:
            session.send(e.Data(b""))
        else:
            if has_tty and os.isatty(STDIN):
                modes.enter_context(_raw_mode())
            session.start_thread(partial(_send_input, session))
        if params.terminal is not None:
            session.start_thread(partial(_send_sizes, session, params.terminal))
        session.start_thread(partial(_send_heartbeats, session))
        ended = session.wait(_write)
    if ended.reason:
        context.terminal.error(ended.reason)
    return ended.code


@contextlib.contextmanager
def _raw_mode() -> Iterator[None]:
    """Each key goes to the command's terminal, also Ctrl-C."""
    import termios
    import tty

    modes = termios.tcgetattr(STDIN)
    try:
        tty.setraw(STDIN, termios.TCSADRAIN)
        yield
    finally:
        with contextlib.suppress(termios.error):  # the terminal has hung up
            termios.tcsetattr(STDIN, termios.TCSADRAIN, modes)


def _window_size() -> e.Resize:
    for stream in filter(os.isatty, STREAMS):
        columns, rows = os.get_terminal_size(stream)
        return e.Resize(rows, columns)
    return e.Resize(24, 80)


def _send_sizes(session: ExecSession, size: e.Resize) -> None:
    while session.send(size):
        while _window_size() == size:
            time.sleep(TERMINAL_POLL_INTERVAL_S)
        size = _window_size()


def _send_heartbeats(session: ExecSession) -> None:
    while session.send(e.Ack()):
        time.sleep(e.HEARTBEAT_INTERVAL_S)


def _send_input(session: ExecSession) -> None:
    while data := _read():
        if not session.send(e.Data(data)):
            return
    session.send(e.Data(b""))


def _read() -> bytes:
    while True:
        try:
            return os.read(STDIN, e.CHUNK_BYTES)
        except BlockingIOError:
            select.select([STDIN], [], [])
        except OSError as error:
            if error.errno == errno.EBADF:  # nohup opens it for writing only
                return b""
            if error.errno != errno.EIO or not os.isatty(STDIN):
                raise
            time.sleep(TERMINAL_POLL_INTERVAL_S)  # this is a background job of the shell


def _write(chunk: e.Data) -> None:
    stream = STDERR if chunk.is_stderr else STDOUT
    left = memoryview(chunk.data)
    while left:
        try:
            left = left[os.write(stream, left) :]
        except BlockingIOError:
            select.select([], [stream], [])


EXEC = Command(run, EXAMPLES, arguments)
