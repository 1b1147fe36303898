"""Commands that show what programs do, and why: `muster ps`, `where` and `explain`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from muster.control.cli.context import Command, Exit
from muster.scheduler.commands import program_views as views

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context, View
    from muster.control.cli.parser import Parser
    from muster_protocol.control.programs import ProgramsResult


def listed(context: Context, name: str) -> ProgramsResult:
    """This program alone, or one instance of it: `cart/anna` names that with anna's cart. Errors:
    NotFound if there is none of this name."""
    from muster.client.errors import NotFound

    result = context.client.programs.list(name)
    if name.partition("/")[0] not in [row.name for row in result.programs]:
        raise NotFound(f"there is no program {name!r}", "muster ps")
    return result


# --- muster ps ------------------------------------------------------------------------------------

PS_EXAMPLES = """
muster ps
muster ps web --watch
muster ps --json | jq -r '.programs[] | select(.state == "failed") | .name'
"""

PS_HELP = """
In --json, a program's `number` is its version in muster history and muster rollback. Its `version`
is an internal counter, which tells the instances of different deployments and restarts apart.
"""


def _ps_arguments(parser: Parser) -> None:
    parser.add_argument(
        "name", nargs="?", default="", metavar="NAME", help="only this program, with its members"
    )
    parser.add_argument("-q", "--quiet", action="store_true", help="show only names")
    parser.add_argument(
        "-a", "--all", action="store_true", help="also show stopped programs, as is the default"
    )
    parser.epilog = PS_HELP
    parser.add_argument("--watch", action="store_true", help="refresh every 2 s")


def _names_view(result: ProgramsResult) -> list[str]:
    return [row.name for row in result.programs]


def _ps(args: argparse.Namespace, context: Context) -> int:
    from muster.client.errors import NotQuorate

    def ask() -> Any:
        return listed(context, args.name) if args.name else context.client.programs.list()

    view: View = views.with_members if args.name else views.programs
    if args.quiet:
        view = _names_view
    if args.watch:
        from muster.control.cli.follow import watch

        watch(context, ask, view)
    try:
        context.show(ask(), view)
    except NotQuorate:
        if not (context.as_json or args.quiet):
            here = context.requests.programs_list(name=args.name, here=True)
            context.show(here, views.programs_here)
        raise
    return Exit.OK


# --- muster where ---------------------------------------------------------------------------------

WHERE_EXAMPLES = """
muster where web                       # name and address of each host; exit 1: none
ssh "$(muster where -q web)"
muster where cart/anna                 # of an agent with a key
"""


def _where_arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", help="a program")
    parser.add_argument("-q", "--quiet", action="store_true", help="show only addresses")


def _where(args: argparse.Namespace, context: Context) -> int:
    result = listed(context, args.name)
    context.show(result, views.where_addresses if args.quiet else views.where)
    (row,) = result.programs
    if any(instance.node for instance in row.copies):
        return Exit.OK
    context.terminal.error(
        f"{args.name} runs nowhere: it is {row.state}", f"muster explain {row.name}"
    )
    return Exit.FAILED


# --- muster explain -------------------------------------------------------------------------------

EXPLAIN_EXAMPLES = """
muster explain web         # every host with its score, or why it cannot run the program
"""


def _explain_arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", help="a program")


def _explain(args: argparse.Namespace, context: Context) -> int:
    name = args.name.partition("/")[0]  # a member runs where its group does
    context.show(context.client.programs.explain(name), views.explain)
    return Exit.OK


PS = Command(_ps, PS_EXAMPLES, _ps_arguments)
WHERE = Command(_where, WHERE_EXAMPLES, _where_arguments)
EXPLAIN = Command(_explain, EXPLAIN_EXAMPLES, _explain_arguments)
