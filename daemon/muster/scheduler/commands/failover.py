"""`muster failover`: list the leases of hosts, and pause failover for planned work."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Final

from muster.control.cli.context import Command, Exit
from muster.control.cli.parser import Parser, Verbs, seconds
from muster.control.cli.render import Block, Styled, Table, local_time
from muster_protocol.limits import PAUSE_MAX_S
from muster_protocol.units import short_duration

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context
    from muster_protocol.control.failover import FailoverResult, HostLeaseRow

EXAMPLES = """
muster failover                   # who grants each host's lease, and its failover time
muster failover pause --for 30m   # before work on the network; returns when all hosts know it
muster failover resume
"""

PAUSE_HELP = """
During a pause, no program stops for a lost network or quorum. The programs of a host that dies stay
down until the pause is over, or until: muster fence --confirmed HOST. Planned moves still work.
"""

WAIT_S: Final = 30.0
"""Enough for an election, and for the failover of a host that has died just before."""


def _arguments(parser: Parser) -> None:
    verbs = Verbs(parser, required=False)
    pause = verbs.add("pause", "keep programs running through network work (maintenance mode)")
    pause.epilog = PAUSE_HELP
    pause.add_argument(
        "--for",
        dest="for_s",
        metavar="TIME",
        type=functools.partial(seconds, longest_s=PAUSE_MAX_S),
        default=1_800.0,
        help="the pause ends by itself after this time, at most 24h (default: 30m)",
    )
    for verb in (pause, verbs.add("resume", "end a pause of failover now")):
        verb.add_argument(
            "--wait",
            metavar="TIME",
            type=seconds,
            default=WAIT_S,
            help=f"exit with 7 unless all hosts confirm it in this time (default: {WAIT_S:g}s)",
        )


def _run(args: argparse.Namespace, context: Context) -> int:
    admin = context.client.admin
    if args.verb is None:
        context.show(admin.failover(), _view)
        return Exit.OK
    is_pause = args.verb == "pause"
    if is_pause:
        admin.pause_failover(args.for_s)
    else:
        admin.resume_failover()
    result = _until_confirmed(context, args.wait)
    context.show(result, _view)
    if (result.pause is not None) != is_pause:
        what = "the pause is already over" if is_pause else "somebody has paused failover again"
        context.terminal.note(what)
        return Exit.CONFLICT
    missing = [row for row in result.hosts if row.unconfirmed]
    for row in missing:
        consequence = _consequence(row, is_pause=is_pause)
        context.terminal.note(f"{row.name} has not confirmed: {row.unconfirmed}; {consequence}")
    if missing and is_pause:
        context.terminal.note("the pause holds for the other hosts; muster failover resume ends it")
    return Exit.TIMED_OUT if missing else Exit.OK


def _until_confirmed(context: Context, wait_s: float) -> FailoverResult:
    """The leases, once each host that can confirm has done so, or after `wait_s`."""
    from muster.scheduler.commands import waiting

    deadline = waiting.now() + wait_s
    while True:
        result = waiting.call_with_retry(context, lambda _: context.client.admin.failover())
        is_awaited = any(row.unconfirmed and not row.is_old_worker for row in result.hosts)
        if not is_awaited or waiting.now() >= deadline:
            return result
        waiting.sleep(None)


def _consequence(row: HostLeaseRow, *, is_pause: bool) -> str:
    if is_pause:
        fix = ": drain it, or restart its muster-worker" if row.is_old_worker else ""
        return f"its programs may stop without the network{fix}"
    if row.contact == "worker-only":
        return "its programs that can start elsewhere are evicted soon, unless other disks are full"
    return (
        f"its programs move only after {short_duration(row.timeout_s)} of silence; "
        f"if it is switched off: muster fence --confirmed {row.name}"
    )


def _note(row: HostLeaseRow) -> str:
    notes = []
    if row.unconfirmed:
        notes.append(f"not confirmed: {row.unconfirmed}")
    elif row.is_old_worker:
        notes.append("its muster-worker is an older release")
    if row.unreached:
        notes.append(f"no reply from the keeper on {', '.join(row.unreached)}")
    return "; ".join(notes)


def _view(result: FailoverResult) -> list[Block]:
    """Whether failover is paused, and one line for each lease."""
    head = "failover is on"
    if (pause := result.pause) is not None:
        end = f"{local_time(pause.until)} ({short_duration(pause.left_s)} more)"
        head = Styled(f"failover is paused until {end}, by {pause.by}", "warn")
    rows = [
        [
            row.name,
            row.contact,
            f"keepers on {', '.join(row.keepers)}" if row.keepers else "the leader",
            "paused" if row.is_paused else f"after {row.timeout_s:g} s",
            _note(row),
        ]
        for row in result.hosts
    ]
    table = Table(["HOST", "CONTACT", "LEASE FROM", "FAILOVER", "NOTE"], rows)
    return [head, table if rows else "no host runs muster-worker"]


FAILOVER = Command(_run, EXAMPLES, _arguments)
