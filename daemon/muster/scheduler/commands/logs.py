"""`muster logs`: the output of a program, or of one call, from all hosts."""

from __future__ import annotations

import functools
import re
import time
from typing import TYPE_CHECKING, Any, Final

from muster.control.cli.context import Command, Exit
from muster.control.cli.parser import count
from muster.health.commands.moments import FUTURE, gap_text, period, search_time
from muster.scheduler.commands import program_views as views
from muster.scheduler.commands.program_status import listed
from muster_protocol.errors import UsageError
from muster_protocol.programs.records import NAME

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context, View
    from muster.control.cli.parser import Parser

LOGS_EXAMPLES = """
muster logs web                # the newest hundred lines
muster logs -f web             # and new ones, also when the program moves
muster logs web --since 16:13 --until 16:15   # every line of that time
muster logs web --since yesterday --grep 'order 4711'
muster logs -q web             # without time, host, key and call
muster logs shop/db            # of one member of a group
muster logs shop/web@candidate # of its new versions, before they got the traffic
muster logs web --failed       # the last lines of its newest failure, even if that host is dead
muster logs cart/anna          # of an agent with a key, and of the others in its shard
muster logs --call 5f0c2a9be1d47733  # one call to an agent, and all that followed from it
"""

LOGS_HELP = """
Each host keeps the newest output of each program, within a limit. With --since, --until or --grep,
notes on standard error say which lines are missing. With --follow, the command runs until Ctrl-C
(exit code 130) or until the daemon ends (3). Times are local.
"""

TAIL_MAX: Final = 100_000


def _logs_arguments(parser: Parser) -> None:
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
        help="the newest N (default: 100; all with --since, --until or --grep; 1000 with --call)",
    )
    parser.add_argument(
        "--since", metavar="T", type=search_time, help="an age such as 10m, or a time"
    )
    parser.add_argument("--until", metavar="T", type=search_time, help="the same for the end")
    parser.add_argument("--grep", metavar="TEXT", help="only lines with exactly this text")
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
    if args.until or args.grep is not None:
        raise UsageError("--call cannot be combined with --until or --grep")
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

    args.since, args.until = period(args.since, args.until, follows=args.follow)
    if args.failed and (args.follow or args.call is not None):
        raise UsageError("--failed cannot be combined with --follow or --call")
    if args.call is not None:
        return _call_logs(args, context)
    if args.name is None:
        raise UsageError("give a program's NAME, or --call ID")
    selection = _selection(args)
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
    params = {
        "name": args.name,
        "copy": args.instance,
        **selection,
        "quiet": args.quiet,
        **({"member": member} if member else {}),
        **({"failed": True} if args.failed else {}),
    }
    try:
        _show(args, context, params, key)
    except UsageError:
        if (args.until or args.grep) and _has_old_daemon(context):
            raise UsageError("--until and --grep need a daemon of release 0.7 or later") from None
        raise
    return Exit.OK


def _show(args: argparse.Namespace, context: Context, params: dict[str, Any], key: str) -> None:
    is_search = "whole" in params
    view: View = functools.partial(views.log_line, has_dates=is_search)
    if args.quiet:
        view = views.log_text(context.terminal)
    if args.follow:
        from muster.control.cli.failover import resumed
        from muster.control.cli.follow import follow
        from muster.scheduler.commands.followed_logs import FollowedLogs

        follow(context, resumed(context, FollowedLogs(context, params).items), view)
    has_lines = False
    shown = 0
    with context.terminal.spooling():
        for item in context.requests.programs_logs(**params):
            shown += bool(item.epoch)
            has_lines = has_lines or args.failed or not item.is_note
            if not item.epoch and is_search and not context.as_json:
                context.terminal.note(gap_text(item.node, item.wall, item.text))
            else:
                context.show_item(item, view)
    if shown >= TAIL_MAX and args.tail is None and _has_old_daemon(context):
        context.terminal.note("this daemon's release sends no more, so earlier lines are missing")
    if not has_lines and (args.failed or not (args.until or args.grep)):
        _check_empty_log(args, context, key)
    if is_search and not shown:
        context.terminal.note(_why_nothing(args))


def _why_nothing(args: argparse.Namespace) -> str:
    if args.since > time.time():
        return FUTURE
    if args.grep:
        return "no line has exactly this text; upper and lower case differ"
    return f"{args.name} has no lines of that time; a host keeps only its standard output and error"


def _has_old_daemon(context: Context) -> bool:
    from muster_protocol.base.features import LOG_SEARCHES

    context.requests.status()  # the client does not keep the connection of a stream
    return bool((server := context.client.server) and not LOG_SEARCHES.in_control(server.minor))


def _selection(args: argparse.Namespace) -> dict[str, Any]:
    """The parameters that select lines by time, text and number. Errors: UsageError."""
    if args.tail == 0 and not args.follow:
        raise UsageError("--tail 0 shows nothing, except new lines with --follow")
    if (args.tail or 0) > TAIL_MAX:
        raise UsageError(f"--tail is at most {TAIL_MAX}; with --since instead, all lines are shown")
    if args.grep is not None and (not args.grep or "\n" in args.grep):
        raise UsageError("--grep takes a text within one line")
    selection = {"last": 100 if args.tail is None else args.tail, "since": args.since}
    if not (args.since or args.until or args.grep):
        return selection
    is_whole = args.tail is None and bool(args.since or not args.follow)
    search = {"until": args.until, "grep": args.grep or "", "whole": is_whole}
    # A daemon of an earlier release does not get `whole`, and sends as many lines as it can.
    return selection | search | ({"last": TAIL_MAX} if is_whole else {})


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


LOGS = Command(_logs, LOGS_EXAMPLES, _logs_arguments)
