"""`muster requests`: the access logs of all hosts."""

from __future__ import annotations

import argparse
import functools
import math
import re
import shlex
import time
from typing import TYPE_CHECKING, Any, Final

from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import Parser
from muster.control.cli.render import Styled, local_time
from muster.health.commands.moments import FUTURE, gap_text, period, search_time, typed_time

if TYPE_CHECKING:
    from collections.abc import Generator

    from muster_protocol.control.requests import RequestsItem
    from muster_protocol.programs.access_log import Request

EXAMPLES = """
muster requests shop.example.org                 # those of the last ten minutes
muster requests shop.example.org --since 16:12 --until 16:15 --status 5xx
muster requests shop.example.org/api --follow    # new ones for this path, and below it
muster requests shop --since 1d --json | jq -r .path | sort | uniq -c
"""

HELP = """
The ingress needs --access-log. A line has the time at which the response ended, the ingress's host,
the client, the status, the duration, the size, the backend, and the request. Times are local. Notes
on missing requests go to standard error. For a guide, see docs/operating/requests.md.
"""

DEFAULT_SPAN_S: Final = 600.0

LOG_MARGIN_S: Final = 2.0
"""A program may write its traceback after the response, and the clocks of hosts differ."""


def _arguments(parser: Parser) -> None:
    parser.epilog = HELP
    parser.add_argument(
        "site",
        metavar="SITE",
        nargs="?",
        default="",
        help="a host name or a program, perhaps with a path (default: all)",
    )
    parser.add_argument(
        "--since", metavar="T", type=search_time, help="an age such as 2h, or a time (default: 10m)"
    )
    parser.add_argument("--until", metavar="T", type=search_time, help="the same for the end")
    parser.add_argument(
        "--status",
        metavar="CODE,...",
        type=_statuses,
        action="extend",
        help="only these, such as 404 or 5xx; 0 is no response, or an unknown one",
    )
    parser.add_argument(
        "-f", "--follow", action="store_true", help="show new requests, until Ctrl-C"
    )


def _statuses(text: str) -> list[str]:
    from muster_protocol.programs.access_log import STATUS

    statuses = [each.strip() for each in text.lower().split(",")]
    if not all(re.match(STATUS, each) for each in statuses):
        raise argparse.ArgumentTypeError(f"{text!r} is no status such as 404, 5xx or 4xx,5xx")
    return statuses


def _params(args: argparse.Namespace) -> dict[str, Any]:
    """A user may paste the address from a browser."""
    since, until = period(args.since, args.until, follows=args.follow)
    address = re.sub(r"^https?://|[?#].*", "", args.site)
    site, slash, path = address.partition("/")
    site = re.sub(r":\d+$", "", site).rstrip(".")
    if not since:
        since = (until or time.time()) - (0.0 if args.follow else DEFAULT_SPAN_S)
    return {
        "site": site,
        "path": (slash + path).rstrip("/"),
        "statuses": tuple(dict.fromkeys(args.status or ())),
        "since": max(since, 0.0),
        "until": until,
    }


def _run(args: argparse.Namespace, context: Context) -> int:
    params = _params(args)
    printer = _Printer(context)
    if args.follow:
        _follow(context, params, printer)
    with context.terminal.spooling():
        for item in context.requests.routes_requests(**params):
            printer.show(item)
    if printer.newest is None and params["since"] > time.time():
        context.terminal.note(FUTURE)
    elif printer.newest is None:
        _check_site(context, params["site"])
        end = local_time(params["until"]) if params["until"] else "now"
        scope = context.within_grants()
        context.terminal.note(f"no such request{scope} from {local_time(params['since'])} to {end}")
    elif printer.failure is not None and not context.as_json:
        context.terminal.note(f"the output around the last error: {_logs_command(printer.failure)}")
    return Exit.OK


def _follow(context: Context, params: dict[str, Any], printer: _Printer) -> None:
    from muster.control.cli.failover import resumed
    from muster.control.cli.follow import follow_with

    def items(_is_resumed: bool) -> Generator[RequestsItem]:
        since = params["since"] if printer.newest is None else printer.newest.wall + 1e-6
        return context.requests.routes_requests(**params | {"since": since, "follow": True})

    _check_site(context, params["site"], is_fatal=False)
    follow_with(context, resumed(context, items), printer.show)


def _check_site(context: Context, site: str, *, is_fatal: bool = True) -> None:
    """Say why there can be no requests, if the cluster tells this caller. Errors: NotFound."""
    from muster.client.errors import Forbidden, NotFound, NotQuorate, TimedOut
    from muster_protocol.programs import ingress
    from muster_protocol.programs.routes import wildcard_for

    try:
        routes = context.client.admin.routes().routes
        rows = context.client.programs.list().programs
    except (Forbidden, NotQuorate, TimedOut):
        return
    error = None
    names = site.lower(), wildcard_for(site.lower())
    tasks = [row.program.task for row in rows if row.name == ingress.NAME and row.program]
    if not (tasks or context.within_grants()):
        error = NotFound("there is no ingress", "muster ingress enable --help")
    elif tasks and not ingress.has_access_log(tasks[0]):
        hint = "repeat muster ingress enable with its options, and add --access-log --replace"
        error = NotFound("the ingress keeps no access log", hint)
    elif site and not any(site == each.program or each.name in names for each in routes):
        error = NotFound(f"no route{context.within_grants()} belongs to {site!r}", "muster routes")
    if error is not None and is_fatal:
        raise error
    if error is not None:
        context.terminal.error(str(error), error.hint)


def _logs_command(failure: Request) -> str:
    since = typed_time(failure.wall - failure.duration_s - LOG_MARGIN_S)
    until = typed_time(math.ceil(failure.wall + LOG_MARGIN_S))
    return shlex.join(["muster", "logs", failure.program, "--since", since, "--until", until])


@functools.lru_cache
def _source(program: str, backend: str, termination: str, status: int) -> str:
    """Name the program and its backend. Add the reason if the request has ended abnormally."""
    from muster.ingress.terminations import explained

    source = "@".join(filter(None, (program, backend))) or "-"
    return f"{source} ({reason})" if (reason := explained(termination, status)) else source


class _Printer:
    """Shows requests, and remembers the `newest` one, and the newest `failure` of a program."""

    def __init__(self, context: Context) -> None:
        self.newest: Request | None = None
        self.failure: Request | None = None
        self._context = context
        self._time = functools.lru_cache(maxsize=1)(local_time)

    def show(self, item: RequestsItem) -> None:
        terminal = self._context.terminal
        if item.requests:
            self.newest = item.requests[-1]
            failures = (x for x in reversed(item.requests) if x.status >= 500 and x.program)
            self.failure = next(failures, self.failure)
            if self._context.as_json:
                terminal.write_json_lines(item.requests)
            else:
                terminal.draw_lines(list(map(self._line, item.requests)))
        for gap in item.gaps:
            terminal.note(gap_text(gap.node, gap.wall, gap.text))

    def _line(self, request: Request) -> str:
        """The visitor's text comes last, so that it cannot imitate another column."""
        source = _source(request.program, request.backend, request.termination, request.status)
        line = (
            f"{self._time(int(request.wall))} {request.node} {request.client} "
            f"{request.status} {round(request.duration_s * 1e3)}ms {request.size_bytes}B "
            f"{source} {request.method} {request.host}{request.path}"
        )
        return Styled(line, "bad") if request.status >= 500 else line


REQUESTS = Command(_run, EXAMPLES, _arguments)
