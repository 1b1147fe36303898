"""`muster doctor`: finds problems of this node and its connections, and suggests fixes."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Final

from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.render import Block, Styled
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.parser import Parser
    from muster.health.commands.diagnosis import DoctorReport

EXAMPLES = """
muster doctor                                        # this host's daemon and configuration
muster doctor --config muster.toml                   # also before the first start
muster doctor --peer 192.0.2.7 192.0.2.8             # check these nodes as well
muster doctor --production --backups /srv/backups    # also the production checklist
muster doctor --json | jq '.findings[] | select(.verdict == "FAIL")'
"""

HELP = """
Problems come first, each with its fix below: FAIL (it does not work) and WARN (it works, but needs
attention). Then come the checks that are OK, and those that were skipped (SKIP), with the reason.
--json has the details of all. A run takes ten seconds at most. docs/reference/doctor-checks.md
explains each check.

Exit codes: 0 no check failed, 1 a check failed, 2 usage.
"""


def arguments(parser: Parser) -> None:
    parser.epilog = HELP
    parser.add_argument(
        "--config",
        metavar="FILE",
        help="configuration file (default: the one that the daemon reads)",
    )
    parser.add_argument(
        "--peer",
        action="extend",
        nargs="+",
        default=[],
        metavar="ADDRESS",
        help="other nodes to check, in addition to members and cluster.join",
    )
    parser.add_argument(
        "--production",
        action="store_true",
        help="also check voters, alerts, health checks and the rest of the production checklist",
    )
    parser.add_argument(
        "--backups",
        metavar="DIR",
        help="with --production: check that this directory has a recent backup",
    )


def run(args: argparse.Namespace, context: Context) -> int:
    from muster.backups.commands.freshness import check_backup
    from muster.health.commands.diagnosis import examine

    if args.backups is not None and not args.production:
        raise UsageError("--backups needs --production")
    check = partial(check_backup, args.backups, wall=time.time())
    report = examine(
        config=args.config,
        peers=args.peer,
        socket=args.socket,
        timeout_s=args.timeout,
        environ=context.environ,
        check_backup=check if args.production else None,
    )
    context.show(report, report_view)
    return Exit.FAILED if report.verdict == "FAIL" else Exit.OK


STYLES: Final = {"FAIL": "bad", "WARN": "warn", "OK": "good", "SKIP": "dim"}


def report_view(report: DoctorReport) -> list[Block]:
    """First what is wrong, each with its fix below. Then a line with the checks that are fine, and
    one for each reason to skip some."""
    blocks: list[Block] = []
    rest: dict[tuple[str, str], dict[str, None]] = {}
    counts = dict.fromkeys(STYLES, 0)
    failed_checks = {finding.check for finding in report.findings if finding.fix}
    for finding in sorted(report.findings, key=lambda each: [*STYLES].index(each.verdict)):
        verdict = str(finding.verdict)
        check = finding.check
        name = finding.subject.partition(" (")[0]
        counts[verdict] += 1
        if finding.fix:
            who = "" if finding.what.startswith(name) else f"{finding.subject}: "
            blocks.append(Styled(f"{verdict:5} {check:14} {who}{finding.what}", STYLES[verdict]))
            blocks.append(f"{'':6}{'fix:':14} {finding.fix}")
        elif verdict == "SKIP":
            which = f"{check} ({name})" if name else check
            rest.setdefault((verdict, f": {finding.what}"), {})[which] = None
        elif check not in failed_checks:
            rest.setdefault((verdict, ""), {})[check] = None
    for (verdict, reason), checks in rest.items():
        blocks.append(Styled(f"{verdict:5} {', '.join(checks)}{reason}", STYLES[verdict]))
    summary = ", ".join(f"{count} {word}" for word, count in counts.items() if count)
    return [*blocks, "", Styled(f"{report.verdict}: {summary}", STYLES[report.verdict])]


DOCTOR = Command(run, EXAMPLES, arguments)
