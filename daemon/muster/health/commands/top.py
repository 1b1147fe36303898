"""`muster top`: the cluster, live. `live_top` draws it, and reads the keys."""

from __future__ import annotations

from typing import TYPE_CHECKING

from muster.control.cli.context import Command, Context
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence

    from muster.control.cli.parser import Parser
    from muster.control.cli.render import Block

EXAMPLES = """
muster top
muster top --once | head -2
"""


def arguments(parser: Parser) -> None:
    parser.add_argument("--once", action="store_true", help="print everything once, and end")
    parser.epilog = "Keys: q quits, arrows choose a host, Enter shows its details, n c m d sort."


def run(args: argparse.Namespace, context: Context) -> int:
    from muster.health.commands.live_top import current_view, everything, live

    if args.once or context.as_json:
        context.show(current_view(context), lambda view: [_line(line) for line in everything(view)])
        return 0
    if not (context.terminal.is_terminal and context.may_prompt):
        raise UsageError("this is no terminal: use muster top --once")
    live(context)
    return 0


def _line(pieces: Sequence[str]) -> Block:
    return "".join(pieces).rstrip()


TOP = Command(run, EXAMPLES, arguments)
