"""Commands about one daemon: its components, its release, and whether it may stop."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from muster.client.errors import BadRequest, RequestError, Unreachable
from muster.control.cli import render
from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import Parser, Verbs, seconds
from muster.control.cli.render import Block, Styled, Table, state
from muster_protocol.control.connection import PROTOCOL_MAJOR, PROTOCOL_MINOR
from muster_protocol.errors import RemoteError
from muster_protocol.units import short_duration

if TYPE_CHECKING:
    import argparse

    from muster_protocol.control.methods import (
        AgentsResult,
        SafeToStopResult,
        UpgradeResult,
        VersionReport,
    )

COMPONENTS_EXAMPLES = """
muster components
muster components unpark failure     # restart a component that failed too often
muster components call discovery DiscoverNodes
"""


def _components_arguments(parser: Parser) -> None:
    parser.epilog = "Your own agents are in `muster ps`."
    verbs = Verbs(parser, required=False)
    unpark = verbs.add("unpark", "restart a component that was parked after repeated failures")
    unpark.add_argument("name", metavar="NAME", help="name of the component")
    call = verbs.add("call", "run an action of a component now")
    call.add_argument("name", metavar="NAME", help="name of the component")
    call.add_argument("action", metavar="ACTION", help="an action that needs no parameters")


def _components(args: argparse.Namespace, context: Context) -> int:
    if args.verb == "unpark":
        context.show(context.client.admin.unpark_component(args.name), render.done)
    elif args.verb == "call":
        context.show(context.client.admin.call_component(args.name, args.action), render.done)
    else:
        context.show(context.client.admin.components(), _components_view)
    return 0


VERSION_EXAMPLES = """
muster version
muster version --json | jq -r .daemon.build
"""


def _version(_args: argparse.Namespace, context: Context) -> int:
    from muster.version import __version__
    from muster_protocol.control.methods import VersionReport

    try:
        daemon = context.client.version()
    except (Unreachable, RequestError, RemoteError):
        daemon = None
    report = VersionReport(
        build=__version__, control_protocol=f"{PROTOCOL_MAJOR}.{PROTOCOL_MINOR}", daemon=daemon
    )
    context.show(report, _version_view)
    return 0


UPGRADE_EXAMPLES = """
muster upgrade            # the cluster's version, and which members still run an older release
muster upgrade --finish   # use the new version; after that, older releases cannot join any more
"""


def _upgrade_arguments(parser: Parser) -> None:
    parser.add_argument(
        "--finish",
        action="store_true",
        help="raise the cluster's version; automatic if cluster.auto_upgrade is on",
    )


def _upgrade(args: argparse.Namespace, context: Context) -> int:
    if args.finish:
        context.show(context.client.admin.finish_upgrade(), render.done)
    else:
        context.show(context.client.admin.upgrade(), _upgrade_view)
    return 0


SAFE_TO_STOP_EXAMPLES = """
muster safe-to-stop                                        # exit 0: yes; 1: no, and why
muster safe-to-stop --wait 120 && systemctl restart musterd  # also on all hosts at once
"""

POLL_INTERVAL_S: Final = 0.5
"""Time between two requests. A restarted follower has caught up within seconds."""


def _safe_to_stop_arguments(parser: Parser) -> None:
    parser.add_argument(
        "--wait",
        type=seconds,
        metavar="S",
        help="wait up to S seconds for permission; it then lasts half a minute, during which "
        "no other node gets one",
    )
    parser.add_argument("--no-vote", action="store_true", help="do not ask the hosts")


def _safe_to_stop(args: argparse.Namespace, context: Context) -> int:
    if args.wait is None:
        result = context.client.admin.safe_to_stop(vote=not args.no_vote)
    else:
        result = _wait(args.wait, context, vote=not args.no_vote)
    context.show(result, _safe_to_stop_view)
    return Exit.OK if result.safe else Exit.FAILED


def _wait(wait_s: float, context: Context, *, vote: bool) -> SafeToStopResult:
    deadline = time.monotonic() + wait_s
    result = _ask(context, vote=vote)
    while not result.safe and time.monotonic() + POLL_INTERVAL_S < deadline:
        time.sleep(POLL_INTERVAL_S)
        result = _ask(context, vote=vote)
    return result


def _ask(context: Context, *, vote: bool) -> SafeToStopResult:
    """Ask, and say that this node will stop after a yes. So if two nodes ask at the same time, only
    one of them gets a yes."""
    result: SafeToStopResult
    try:
        result = context.client.admin.safe_to_stop(will_stop=True, vote=vote)
    except BadRequest:  # the daemon runs an older release, without `will_stop`
        result = context.client.admin.safe_to_stop()
    return result


# --- output ---------------------------------------------------------------------------------------


def _safe_to_stop_view(result: SafeToStopResult) -> list[Block]:
    """Whether the node may be stopped, and the reason."""
    if result.safe:
        return [Styled(f"safe to stop: {result.reason}", "good"), *_programs_here(result.programs)]
    return [Styled(f"NOT safe to stop: {result.reason}", "bad")]


def _programs_here(count: int) -> list[Block]:
    """Say what happens to the programs on this host."""
    if not count:
        return []
    run = "1 program runs" if count == 1 else f"{count} programs run"
    return [
        f"{run} here, and a restart of musterd does not stop them. If it stays away for",
        "about 30 s, or if the host reboots, they move to other hosts: see muster drain",
    ]


def _upgrade_view(result: UpgradeResult) -> list[Block]:
    """The cluster's version, what keeps it there, and each member's release."""
    blocks: list[Block] = [
        f"cluster version {result.version}; this release supports {result.newest}"
    ]
    if result.hindrances:
        blocks.append(Styled(f"cannot move to version {result.wanted} yet:", "warn"))
        blocks.extend(f"  {hindrance}" for hindrance in result.hindrances)
    elif result.wanted > result.version:
        how = (
            "the leader will raise the version by itself"
            if result.automatic
            else "muster upgrade --finish"
        )
        blocks.append(Styled(f"every member supports version {result.wanted}: {how}", "good"))
    blocks += _programs_here(result.programs)
    rows = [
        [row.name, row.state, row.build, f"{row.oldest} to {row.newest}"] for row in result.members
    ]
    return [*blocks, "", Table(["NAME", "STATE", "BUILD", "VERSIONS"], rows)]


def _components_view(result: AgentsResult) -> list[Block]:
    """One line per component, with its last error."""
    errors = any(row.last_error for row in result.agents)
    rows = [
        [
            row.name,
            state(row.state),
            short_duration(row.uptime_s),
            str(row.restarts),
            str(row.handled),
            str(row.mailbox),
            Styled(str(row.dropped), "warn" if row.dropped else ""),
            *([row.last_error] if errors else []),
        ]
        for row in result.agents
    ]
    counts = ("RESTARTS", "HANDLED", "WAITING", "DROPPED")
    headings = ["COMPONENT", "STATE", "UP", *counts, *(["LAST ERROR"] if errors else [])]
    return [Table(headings, rows, right=counts)] if rows else ["no components"]


def _version_view(result: VersionReport) -> list[Block]:
    """This program, and the daemon if one answers."""
    daemon = result.daemon
    lines: list[Block] = [f"muster {result.build}, control protocol {result.control_protocol}"]
    if daemon is None:
        return [*lines, "no daemon answers"]
    protocols = f"control {daemon.control_protocol}, wire {daemon.wire_protocol}"
    return [*lines, f"daemon {daemon.build}, protocols: {protocols}"]


COMPONENTS = Command(_components, COMPONENTS_EXAMPLES, _components_arguments)
VERSION = Command(_version, VERSION_EXAMPLES)
UPGRADE = Command(_upgrade, UPGRADE_EXAMPLES, _upgrade_arguments)
SAFE_TO_STOP = Command(_safe_to_stop, SAFE_TO_STOP_EXAMPLES, _safe_to_stop_arguments)
