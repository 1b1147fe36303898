"""`muster import-cron`: writes a file for `muster apply` from a crontab."""

from __future__ import annotations

import os
import pwd
from typing import TYPE_CHECKING

from muster.control.cli.context import Command, Exit, read_value
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster.control.cli.parser import Parser

EXAMPLES = """
muster import-cron /etc/cron.d/shop > shop.toml   # read shop.toml, then: muster apply shop.toml
crontab -l | muster import-cron - > jobs.toml
"""


def arguments(parser: Parser) -> None:
    parser.set_defaults(value=None)  # for `read_value`
    parser.add_argument("file", metavar="FILE", help="a crontab; - for standard input")
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--user", metavar="U", help="the user whose crontab it is")
    form.add_argument(
        "--system", action="store_true", help="each line names a user, as in all files below /etc"
    )
    parser.add_argument(
        "--zone", metavar="Z", default="", help="time zone of its times (default: this machine's)"
    )


def run(args: argparse.Namespace, context: Context) -> int:
    from muster.scheduler.commands.cron_tables import JobsFile
    from muster_protocol.programs import crontab
    from muster_protocol.text import NotUtf8, decode_text

    try:
        text = decode_text(read_value(args, context))
    except NotUtf8 as error:
        raise UsageError(f"{args.file}:{error.line}: {error}") from error
    owner = "" if args.system else args.user or _owner(args.file)
    file = JobsFile(context, owner, is_guess=bool(owner) and not args.user, zone=args.zone)
    for line in crontab.parse(text, has_users=not owner):
        file.add(line)
    context.terminal.write_bytes(file.text().encode())
    whose = f"the crontab of {owner}" if owner else "a crontab with a user in each line"
    taken = len(file.names)
    context.terminal.note(f"{taken} of {taken + file.refused} jobs became programs, from {whose}")
    for note in file.notes:
        context.terminal.note(note)
    return Exit.FAILED if file.refused else Exit.OK


def _owner(file: str) -> str:
    """The user whose crontab a file is; "" if its lines name the users. Errors: UsageError."""
    directory, name = os.path.split(os.path.realpath(file))
    if file != "-" and directory == "/etc/crontabs":  # busybox
        return name
    if file != "-" and f"{directory}/".startswith("/etc/"):
        return ""
    uid = os.getuid() if file == "-" else os.stat(file).st_uid
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError as error:
        raise UsageError(f"there is no user with the id {uid}: add --user or --system") from error


IMPORT_CRON = Command(run, EXAMPLES, arguments, asks_daemon=False)
