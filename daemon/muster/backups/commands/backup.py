"""`muster backup`: its arguments. `saving` does the work."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from muster.control.cli.context import Command, Context
from muster.control.cli.parser import Parser, Verbs, count

if TYPE_CHECKING:
    import argparse


EXAMPLES = """
muster backup /var/backups/muster             # on any host: a new backup in this directory
muster backup /var/backups/muster --keep 7    # ... and delete all but the newest seven
muster backup check /var/backups/muster       # read all of the newest one
"""

HELP: Final = """
A backup has the store (keys, programs, agents, queues), the shared data, each volume, and each
database. If a part is missing or stale, the rest is saved as an incomplete backup, and the exit
code is 1. --timeout limits the wait for a new snapshot of each volume (default: 5 minutes).
"""


def _arguments(parser: Parser) -> None:
    parser.epilog = HELP
    verbs = Verbs(parser)
    parser.usual_verb = "create"
    create = verbs.add("create", "create a backup in DIR (the default verb)")
    create.add_argument("directory", metavar="DIR", help="it is created if it is missing")
    create.add_argument(
        "--keep",
        metavar="N",
        type=count,
        help="afterwards, keep only the newest N backups of this cluster (default: all)",
    )
    check = verbs.add("check", "verify a backup, and list its contents (offline)")
    check.add_argument("directory", metavar="DIR", help="a backup, or the newest one in DIR")


def _run(args: argparse.Namespace, context: Context) -> int:
    from muster.backups.commands import saving

    return saving.run(args, context)


BACKUP = Command(_run, EXAMPLES, _arguments)
