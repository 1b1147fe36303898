"""`muster events` and `muster monitor`: what happened, and the log."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import COUNT_MAX, Misused, Parser, count, suggestion
from muster.control.cli.render import Block, Styled, local_time
from muster.health.commands.moments import moment
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse
    from collections.abc import Generator

    from muster_protocol.control.methods import EventItem, EventsResult, LogItem

LIMIT = 50

EVENTS_EXAMPLES = """
muster events                            # the newest fifty
muster events --since 2h                 # all since then
muster events --since '2026-11-29 03:00' --type 'member.*'
muster events -f                         # the newest, then new ones as they come
muster events --type 'leadership.*' --json | jq -r '.events[].cause'
"""

EVENTS_HELP = """
With --follow, the command runs until Ctrl-C (exit code 130) or until the daemon ends (3). Times are
local. Each node records what it saw itself, and keeps its events over restarts; if the daemon is
killed, the last second may be missing. docs/reference/events.md explains each type of event.
"""


def _events_arguments(parser: Parser) -> None:
    parser.add_argument(
        "-f", "--follow", action="store_true", help="keep showing new events until Ctrl-C"
    )
    parser.add_argument(
        "--since",
        metavar="T",
        type=moment,
        help="an age such as 30s, 10m, 2h or 3d, or a local date and time",
    )
    parser.add_argument(
        "--limit",
        metavar="N",
        type=count,
        help=f"number of newest events to show (default: {LIMIT}, or all with --since)",
    )
    parser.add_argument(
        "--type",
        metavar="PATTERN",
        default="**",
        help="only these types, such as member.*; * is one segment, ** any number",
    )
    parser.epilog = EVENTS_HELP


def _events(args: argparse.Namespace, context: Context) -> int:
    from muster_protocol.control.methods import EventsResult

    _check_pattern(args.type)
    if args.limit == 0 and not args.follow:
        raise UsageError("--limit 0 shows nothing, except new events with --follow")
    limit = args.limit
    if limit is None:
        limit = LIMIT if args.since is None else COUNT_MAX
    params: dict[str, Any] = {"limit": limit, "pattern": args.type}
    if args.since is not None:
        params["since"] = args.since
    if args.follow:
        from muster.control.cli.failover import resumed
        from muster.control.cli.follow import follow

        def items(is_resumed: bool) -> Generator[Any, None, None]:
            only_new = {"limit": 0} if is_resumed else {}  # each host has events of its own
            return context.requests.events(follow=True, **params | only_new)

        follow(context, resumed(context, items, "events in between are missing"), _event_view)
    events = list(context.requests.events(**params))
    context.show(EventsResult(events=events), _events_view)
    return Exit.OK


def _check_pattern(pattern: str) -> None:
    """Errors: UsageError if no event can match, or if `pattern` is not valid."""
    from muster_protocol.health.event_rules import KINDS
    from muster_protocol.signals.signal import Router

    router: Router[bool] = Router()
    router.add(pattern, target=True)
    if any(router.match(kind) for kind in KINDS):
        return
    near = f"{pattern}.*"
    groups = dict.fromkeys(f"{kind.partition('.')[0]}.*" for kind in sorted(KINDS))
    hint = f"did you mean {near!r}?" if near in groups else suggestion(pattern, KINDS)
    there_are = f"there are: {', '.join(groups)}"
    raise Misused(f"no type of event matches {pattern!r}", hint or there_are)


LEVELS = ("debug", "info", "warning", "error")

MONITOR_EXAMPLES = """
muster monitor                                   # the last ten lines, then new ones
muster monitor --level debug                     # includes every signal; ignores [log] level
muster monitor --component consistency --last 200
muster monitor --level warning --json | jq -c '{time, event, fields}'
"""

MONITOR_HELP = """
The command runs until Ctrl-C (exit code 130) or until the daemon ends (3). A reader that is too
slow loses lines and sees how many. Times are UTC. Debug lines start now: the daemon keeps older
lines only from level info up.
"""


def _monitor_arguments(parser: Parser) -> None:
    parser.add_argument(
        "--level",
        choices=LEVELS,
        default="info",
        help="lowest level to show (default: info); does not change the daemon's log",
    )
    parser.add_argument(
        "--component",
        "--part",
        metavar="NAME",
        default="",
        help="only this component of the daemon, or node, packets, streams...",
    )
    parser.add_argument(
        "--last",
        metavar="N",
        type=count,
        default=10,
        help="number of past lines to start with (default: 10)",
    )
    parser.epilog = MONITOR_HELP


def _monitor(args: argparse.Namespace, context: Context) -> int:
    from muster.control.cli.follow import follow

    stream = context.requests.monitor(level=args.level, part=args.component, last=args.last)
    follow(context, stream, _log_view)


# --- output ---------------------------------------------------------------------------------------


_SEVERITIES = {"debug": "dim", "warning": "warn", "error": "bad"}


def _log_view(item: LogItem) -> list[Block]:
    """One line of the daemon's log, with its traceback; or the number of lost lines."""
    if item.lost:
        lines = "line" if item.lost == 1 else "lines"
        return [Styled(f"… {item.lost} {lines} lost: the reader is too slow", "warn")]
    style = _SEVERITIES.get(item.level, "")
    return [Styled(line, style) if style else line for line in item.text.splitlines()]


def _events_view(result: EventsResult) -> list[Block]:
    """One line per event, the oldest first."""
    if not result.events:
        return ["no events"]
    return [line for item in result.events for line in _event_view(item)]


def _event_view(item: EventItem) -> list[Block]:
    """The time, severity, type, description and cause of an event."""
    missed: list[Block] = []
    if item.missed:
        missed = [Styled(f"… {item.missed} older events are no longer stored", "warn")]
    cause = f" ({item.cause})" if item.cause else ""
    line = f"{local_time(item.wall)}  {item.severity:7}  {item.type:18}  {item.words}{cause}"
    style = _SEVERITIES.get(item.severity, "")
    return [*missed, Styled(line, style) if style else line]


EVENTS = Command(_events, EVENTS_EXAMPLES, _events_arguments)
MONITOR = Command(_monitor, MONITOR_EXAMPLES, _monitor_arguments)
