"""`muster restore`: its arguments. `restoring` does the work."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from muster.control.cli.context import Command, Context
from muster.control.cli.parser import Parser, pair
from muster.node.commands.worker_options import add_worker_options

if TYPE_CHECKING:
    import argparse


EXAMPLES = """
muster restore /var/backups/muster --secret-file secret   # on a new host, in place of muster init
muster restore /var/backups/muster --secret-file secret --worker --allow-data /srv
muster restore /var/backups/muster                        # again, after the others have joined
muster restore /var/backups/muster --rename web1=web5     # the same, if programs name old hosts
muster restore /var/backups/muster --only blog            # one program, into a running cluster
"""

HELP: Final = """
Run it twice. On a host without a running cluster, it creates a new one with the store and the
shared data, and all programs are on hold. Let the other hosts join. The second run puts each volume
on a host that can run its program, and starts the programs. Repeat it after an interruption.
The first run takes the options of muster init, and prints the [worker] settings that the programs
need. docs/operating/backup.md describes all steps.
"""


def _arguments(parser: Parser) -> None:
    parser.epilog = HELP
    parser.add_argument("directory", metavar="DIR", help="a backup, or the newest complete in DIR")
    parser.add_argument(
        "--yes", action="store_true", help="do not ask for confirmation; not with --only"
    )
    parser.add_argument(
        "--only",
        metavar="NAME",
        help="restore only this program into the running cluster, and leave it stopped; "
        "this takes one run, and accepts --secret-file and --rename",
    )
    first = parser.add_argument_group("the first run")
    first.add_argument(
        "--secret-file",
        metavar="FILE",
        help="the old cluster's secret, for a host that has none (default: a new secret)",
    )
    first.add_argument(
        "--without-secrets",
        action="store_true",
        help="go on although the secret does not open the secret files of programs",
    )
    first.add_argument(
        "--config", metavar="FILE", help="the node's settings (default: /etc/muster/muster.toml)"
    )
    add_worker_options(parser)
    second = parser.add_argument_group("the second run")
    second.add_argument(
        "--rename",
        metavar="OLD=NEW",
        type=pair,
        action="append",
        default=[],
        help="the host NEW takes the place of OLD: in --on and --prefer, and for its volumes",
    )
    second.add_argument(
        "--skip",
        metavar="NAME",
        action="append",
        default=[],
        help="leave this program stopped, and without its volume",
    )


def _run(args: argparse.Namespace, context: Context) -> int:
    from muster.node.commands import restoring

    return restoring.run(args, context)


RESTORE = Command(_run, EXAMPLES, _arguments)
