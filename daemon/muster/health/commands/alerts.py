"""`muster alerts`: the current problems, who was notified, and what is silenced."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Final

from muster.control.cli import render
from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import Parser, Verbs, seconds
from muster.control.cli.render import Block, Styled, Table, age
from muster_protocol.units import short_duration

if TYPE_CHECKING:
    import argparse

    from muster_protocol.control.alerts import AlertsResult, AlertsTestResult, ProblemRow

EXAMPLES = """
muster alerts
muster alerts test                                       # does a message arrive on each channel?
muster alerts silence web2 --for 2h --reason "new disk"  # all alerts of a host
muster alerts silence disk --for 1d                      # one kind of problem, on all hosts
muster alerts silence backup --for 7d                    # a program
muster alerts silence web2 --end
"""

SILENCE_MAX_S: Final = 366 * 86_400.0


def arguments(parser: Parser) -> None:
    verbs = Verbs(parser, required=False)
    verbs.add("test", "send a test notification on each alert channel of this host")
    silence = verbs.add("silence", "silence (mute) the alerts for some problems temporarily")
    silence.add_argument(
        "what",
        metavar="WHAT",
        help="a node, a program, or the key of a problem, as `muster alerts` shows it",
    )
    silence.add_argument(
        "--for",
        dest="for_s",
        metavar="TIME",
        type=functools.partial(seconds, longest_s=SILENCE_MAX_S),
        default=3_600.0,
        help="such as 30m, 2h or 7d (default: 1h)",
    )
    silence.add_argument("--reason", metavar="TEXT", default="", help="what others should know")
    silence.add_argument("--end", action="store_true", help="end the silence")


def run(args: argparse.Namespace, context: Context) -> int:
    if args.verb == "test":
        result = context.client.admin.test_alerts()
        context.show(result, _test_view)
        is_good = result.tried and not any(row.why for row in result.tried)
        return Exit.OK if is_good else Exit.FAILED
    if args.verb == "silence":
        for_s = 0.0 if args.end else args.for_s
        params = {"what": args.what, "for_s": for_s, "reason": args.reason}
        context.show(context.client.admin.silence(**params), render.done)
    else:
        alerts = context.client.admin.alerts()
        context.show(alerts, lambda _: alerts_view(alerts, context.within_grants()))
    return Exit.OK


NO_CHANNEL = (
    "nobody is notified: set [alerts] on each host that may lead, then run muster alerts test"
)

NOT_YET = "not yet"

LATE_S = 120.0
"""A problem of this age without an alert is remarkable: alerts go out after a minute."""


def alerts_view(result: AlertsResult, scope: str) -> list[Block]:
    """What is wrong, the worst and newest first. Then the silences. `scope`: from
    `within_grants`."""
    active = [row for row in result.alarms if row.state == "lasts"]
    active.sort(key=lambda row: (row.severity != "error", row.age_s))
    rows = [
        [
            Styled(row.severity, "bad" if row.severity == "error" else "warn"),
            row.node or "-",
            row.key,
            age(row.age_s),
            "?" if result.why_unknown else _channels_of(row),
            f"{row.text}  ->  {row.next}" if row.next else row.text,
        ]
        for row in active
    ]
    headings = ["SEVERITY", "NODE", "KEY", "BEGAN", "NOTIFIED", "WHAT"]
    blocks: list[Block] = [Table(headings, rows)] if rows else [f"there are no problems{scope}"]
    for silence in result.silences:
        reason = f" ({silence.reason})" if silence.reason else ""
        blocks.append(f"silenced for {short_duration(silence.left_s)} more: {silence.what}{reason}")
    if not result.ways:
        blocks.append(Styled(NO_CHANNEL, "dim"))
    elif result.why_unknown:
        blocks.append(Styled(f"nobody knows who was notified: {result.why_unknown}", "dim"))
    elif any(_channels_of(row) == NOT_YET and row.age_s > LATE_S for row in active):
        blocks.append(Styled("see why nobody was notified: muster events --type 'alert.*'", "dim"))
    return blocks


def _channels_of(row: ProblemRow) -> str:
    if row.silenced_s:
        return "silenced"
    if row.severity == "info":
        return "-"  # nobody gets an alert about it
    return ", ".join(sorted(alert.way for alert in row.told)) or NOT_YET


def _test_view(result: AlertsTestResult) -> list[Block]:
    """What became of the test messages."""
    blocks: list[Block] = []
    for row in result.tried:
        if not row.why:
            blocks.append(Styled(f"{row.way}: sent", "good"))
        else:
            but = "sent, but " if row.has_arrived else ""
            blocks += [Styled(f"{row.way}: {but}{row.why}", "bad"), f"  {row.hint}"]
    then = "set [alerts] in its configuration, then: muster config reload"
    return blocks or [f"{result.node} has no channel for alerts: {then}"]


ALERTS = Command(run, EXAMPLES, arguments)
