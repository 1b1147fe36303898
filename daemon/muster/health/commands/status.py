"""`muster status`: the verdict, its reason, and what to do next."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from msgspec.structs import replace

from muster.control.cli.context import Command, Context, Exit, exit_of, hint_of
from muster.control.cli.render import Block, Styled, aligned, short, with_fix
from muster_protocol.units import short_duration

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.parser import Parser
    from muster_protocol.control.methods import StatusResult

EXAMPLES = """
muster status
muster status --strict && deploy     # deploy only if the cluster is healthy
muster status --json | jq -r .verdict
"""

_EXITS = {"NOT QUORATE": Exit.NOT_QUORATE}
_STRICT_EXITS = {**_EXITS, "FOUNDING": Exit.NOT_QUORATE, "DEGRADED": Exit.DEGRADED}


def arguments(parser: Parser) -> None:
    parser.add_argument(
        "--strict",
        action="store_true",
        help="exit with 10 if degraded, and with 4 if there is no cluster yet",
    )
    parser.add_argument("--watch", action="store_true", help="refresh every 2 s")


def run(args: argparse.Namespace, context: Context) -> int:
    from muster.client.errors import SocketForbidden, TimedOut, Unreachable

    if args.watch:
        from muster.control.cli.follow import watch

        watch(context, lambda: _status(context), status_view)
    try:
        result = _status(context)
    except (Unreachable, TimedOut) as error:
        if isinstance(error, SocketForbidden) or not (programs := _programs_here(context)):
            raise
        context.terminal.error(str(error), hint_of(error))
        context.terminal.note(programs)
        return exit_of(error)
    context.show(result, status_view)
    return (_STRICT_EXITS if args.strict else _EXITS).get(result.verdict, Exit.OK)


def _programs_here(context: Context) -> str:
    """Ask this host's worker which programs still run. Returns "" if it names none."""
    if context.address or sys.platform != "linux":
        return ""
    from muster.base.config.paths import client_socket
    from muster.health.commands.local_worker import still_running

    return still_running(context.socket or client_socket(context.environ), context.environ)


def _status(context: Context) -> StatusResult:
    """The daemon's reply. A daemon before 0.4.0 does not notice an upgrade of its files, so this
    adds that problem."""
    result = context.client.status()
    if context.address or not result.build.startswith(("0.2.", "0.3.")):
        return result

    from muster.version import __version__
    from muster_protocol.control.methods import Problem
    from muster_protocol.health.problems import OUTDATED_DAEMON, RESTART_DAEMON
    from muster_protocol.types import Severity

    outdated = Problem(
        what=f"musterd on {result.name} runs {result.build}, but this command is {__version__}",
        next=f"if you have upgraded {result.name}: {RESTART_DAEMON}",
        key=OUTDATED_DAEMON,
        node=result.name,
        severity=Severity.WARNING,
    )
    return replace(result, problems=[*result.problems, outdated])


# --- output ---------------------------------------------------------------------------------------


_VERDICTS = {"HEALTHY": "good", "NOT QUORATE": "bad"}


def status_view(result: StatusResult) -> list[Block]:
    """The verdict, its reason and the next command; then the numbers behind it."""
    from muster_protocol.control.failover import LEASE_TEXTS

    fixes = {problem.what: problem.next for problem in result.gravest}
    head = f"{result.word}: {with_fix(result.reason, fixes.pop(result.reason, ''))}"
    blocks: list[Block] = [Styled(head, _VERDICTS.get(result.word, "warn"))]
    runs_on = result.word == "ELECTING" and result.outlasts_leader
    if runs_on or result.word in ("DEGRADED", "NOT QUORATE"):
        blocks.append(result.meaning)
    blocks += [f"also: {with_fix(what, fix)}" for what, fix in fixes.items()]
    seat = "not a voter" if result.role == "member" else result.role
    leader = result.leader_name or short(result.leader)
    return [
        *blocks,
        "",
        *aligned(
            [
                ("node", f"{result.name} ({short(result.node)}) at {result.address}, {seat}"),
                ("up", f"{short_duration(result.uptime_s)}, muster {result.build}"),
                ("cluster", f"{short(result.cluster)}, label {result.label}"),
                ("leader", f"{leader}, term {result.term}" if result.term else leader),
                ("members", f"{result.members_alive} of {result.members_total} alive"),
                ("quorum", f"{result.voters_reachable} of {result.voters_total} voters in reach"),
                *([("failover", result.failover.text)] if result.failover else []),
                *([("lease", LEASE_TEXTS[result.lease])] if result.lease in LEASE_TEXTS else []),
                ("log", f"committed {result.commit_index}, applied {result.applied_index}"),
                ("components", f"{result.agents_running} of {result.agents_total} running"),
                ("keys", str(result.keys) if result.keys_known else "-"),
            ]
        ),
    ]


STATUS = Command(run, EXAMPLES, arguments)
