"""`muster apply`: deploys the tables of a TOML file, or a compose project as one group."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from muster.control.cli.context import Command
from muster.scheduler.commands import apply
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster.control.cli.parser import Parser

ONLY_COMPOSE: Final = {
    "build": "--build",
    "env_file": "--env-file",
    "profile": "--profile",
    "overrides": "a second file",
}


def arguments(parser: Parser) -> None:
    apply.arguments(parser)
    group = parser.add_argument_group("compose projects")
    group.add_argument(
        "overrides", nargs="*", default=[], metavar="MORE", help="compose files that override FILE"
    )
    group.add_argument(
        "--build", action="store_true", help="build the images on this machine, and push them"
    )
    group.add_argument(
        "--env-file", action="append", default=[], metavar="FILE", help="read it instead of .env"
    )
    group.add_argument(
        "--profile", action="append", default=[], metavar="P", help="also deploy its services"
    )


def run(args: argparse.Namespace, context: Context) -> int:
    tables = apply.read_tables(args.file)
    if tables is None:
        from muster.compose.deployment import prepared

        return apply.apply_tables(args, context, *prepared(args, context))
    for dest, option in ONLY_COMPOSE.items():
        if getattr(args, dest):
            raise UsageError(f"{option} is for a compose project, but {args.file} is TOML")
    return apply.apply_tables(args, context, tables)


APPLY = Command(run, apply.EXAMPLES, arguments)
