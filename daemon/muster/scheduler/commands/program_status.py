"""Commands that show what programs do, and why: `muster ps`, `where`, `explain` and `logs`."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from muster.control.cli.context import Command, Exit
from muster.control.cli.parser import count
from muster.scheduler.commands import program_views as views
from muster_protocol.errors import UsageError
from muster_protocol.programs.records import NAME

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


# --- muster logs ----------------------------------------------------------------------------------

LOGS_EXAMPLES = """
muster logs web                # the newest hundred lines
muster logs -f web             # and new ones, also when the program moves
muster logs web --since 1h -n 1000
muster logs -q web             # without time, host, key and call
muster logs shop/db            # of one member of a group
muster logs shop/web@candidate # of its new versions, before they got the traffic
muster logs web --failed       # the last lines of its newest failure, even if that host is dead
muster logs cart/anna          # of an agent with a key, and of the others in its shard
muster logs --call 5f0c2a9be1d47733  # one call to an agent, and all that followed from it
"""

LOGS_HELP = """
Each host keeps the newest output of each program, within a limit. With --follow, the command runs
until Ctrl-C (exit code 130) or until the daemon ends (3). Times are local.
"""


def _logs_arguments(parser: Parser) -> None:
    from muster.health.commands.moments import moment

    parser.add_argument("name", metavar="NAME", nargs="?", help="a program")
    parser.add_argument(
        "--call", metavar="ID", help="the lines with this call or W3C trace id, of all programs"
    )
    parser.add_argument("-f", "--follow", action="store_true", help="go on with new lines")
    parser.add_argument(
        "-n",
        "--tail",
        metavar="N",
        type=count,
        help="the newest N (default: 100; 1000 with --call)",
    )
    parser.add_argument(
        "--since", metavar="T", type=moment, default=0.0, help="an age such as 10m, or a time"
    )
    parser.add_argument(
        "--instance", "--copy", metavar="I", default="", help="only this instance; see muster ps"
    )
    parser.add_argument("-q", "--quiet", action="store_true", help="only what the program wrote")
    parser.add_argument(
        "--failed", action="store_true", help="only the stored last lines of the newest failure"
    )
    parser.epilog = LOGS_HELP


def _call_logs(args: argparse.Namespace, context: Context) -> int:
    from muster.client.errors import NotFound

    if re.fullmatch("([0-9a-f]{16}){1,2}", args.call) is None:
        ids = "the 16 hex digits after call=, or the 32 of a W3C trace id"
        raise UsageError(f"--call takes {ids}, not {args.call!r}")
    if args.follow or args.instance or args.tail == 0:
        raise UsageError("--call cannot be combined with --follow, --instance or --tail 0")
    if args.name and re.match(NAME, args.name) is None:
        raise UsageError(f"with --call, give a program without a key, not {args.name!r}")
    view = views.log_text(context.terminal) if args.quiet else views.log_line
    given = {"call": args.call, "name": args.name, "last": args.tail, "since": args.since}
    params = {name: value for name, value in given.items() if value}
    has_lines = False
    for item in context.requests.programs_trace(**params):
        has_lines = has_lines or not item.is_note
        context.show_item(item, view)
    if not has_lines:
        where = f"of {args.name}" if args.name else "that you may read"
        raise NotFound(f"no log {where} has a line of the call {args.call}")
    return Exit.OK


def _is_member(context: Context, name: str, key: str) -> bool:
    """Whether NAME/KEY means a member of a group, and neither an instance nor an agent."""
    from muster.client.errors import NotQuorate
    from muster_protocol.programs.overlap import member_in

    context.require("programs.logs", name)
    key = member_in(key)
    try:
        (row,) = listed(context, f"{name}/{key}").programs
    except NotQuorate:
        context.terminal.note(
            f"without the quorum, {key} is taken for a member of the group {name}"
        )
        return True
    names = row.program.task.member_names if row.program is not None else ()
    return key in names or bool(names and not row.copies)


def _logs(args: argparse.Namespace, context: Context) -> int:
    from muster.client.errors import NotFound

    if args.failed and (args.follow or args.call is not None):
        raise UsageError("--failed cannot be combined with --follow or --call")
    if args.call is not None:
        return _call_logs(args, context)
    if args.name is None:
        raise UsageError("give a program's NAME, or --call ID")
    args.tail = 100 if args.tail is None else args.tail
    if not (args.tail or args.follow):
        raise UsageError("--tail 0 shows nothing, except new lines with --follow")
    name, _, key = args.name.partition("/")
    if re.match(NAME, name) is None:
        raise NotFound(f"there is no program {args.name!r}", "muster ps")
    member = key if key and _is_member(context, name, key) else ""
    if member:
        args.name = name
    elif key:
        context.require("programs.logs", name)
        (row,) = listed(context, args.name).programs
        args.name = name
        args.instance = next((instance.copy for instance in row.copies), key)
    view = views.log_text(context.terminal) if args.quiet else views.log_line
    params = {
        "name": args.name,
        "copy": args.instance,
        "last": args.tail,
        "since": args.since,
        "quiet": args.quiet,
        **({"member": member} if member else {}),
        **({"failed": True} if args.failed else {}),
    }
    if args.follow:
        from muster.control.cli.failover import resumed
        from muster.control.cli.follow import follow
        from muster.scheduler.commands.followed_logs import FollowedLogs

        follow(context, resumed(context, FollowedLogs(context, params).items), view)
    has_lines = False
    for item in context.requests.programs_logs(**params):
        has_lines = has_lines or args.failed or not item.is_note
        context.show_item(item, view)
    if not has_lines:
        _check_empty_log(args, context, key)
    return Exit.OK


def _check_empty_log(args: argparse.Namespace, context: Context, key: str) -> None:
    """A program may have written nothing. But if the user has asked for one failure or instance,
    that is more likely a mistake. Errors: NotFound."""
    from muster.client.errors import NotFound

    path = f"{args.name}/{key}" if key else args.name
    if args.failed:
        raise NotFound(f"no lines of such a failure of {path} are stored", f"muster logs {path}")
    if args.instance:
        (row,) = listed(context, args.name).programs
        # The rows of a keyed class have no instance names.
        instances = ", ".join(instance.copy for instance in row.copies if instance.copy)
        hint = f"instances: {instances}" if instances else f"muster logs {args.name} shows all"
        which = f"the process of {path}" if key else f"instance {args.instance!r} of {args.name}"
        raise NotFound(f"{which} has written nothing", hint)


PS = Command(_ps, PS_EXAMPLES, _ps_arguments)
WHERE = Command(_where, WHERE_EXAMPLES, _where_arguments)
EXPLAIN = Command(_explain, EXPLAIN_EXAMPLES, _explain_arguments)
LOGS = Command(_logs, LOGS_EXAMPLES, _logs_arguments)
