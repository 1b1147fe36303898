"""`muster blobs`: the stored artifacts and large code, and the hosts that have them."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.render import Block, Table
from muster_protocol.units import format_size

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.parser import Parser
    from muster_protocol.control.durable import BlobRow, BlobsResult

POLL_INTERVAL_S: Final = 0.5

EXAMPLES = """
muster blobs                   # of all programs, with sizes and hosts
muster blobs embed --verify    # exit 1 if a copy is damaged or missing
"""


def _arguments(parser: Parser) -> None:
    parser.add_argument("name", nargs="?", default="", metavar="NAME", help="only this program")
    parser.add_argument("--verify", action="store_true", help="first check each copy's SHA-256")


def _run(args: argparse.Namespace, context: Context) -> int:
    result = context.client.admin.blobs(name=args.name)
    is_sound = True
    if args.verify:
        result, is_sound = _verify(context, args.name)
    scope = "" if result.blobs else context.within_grants()
    context.show(result, lambda _: _view(result, scope))
    return Exit.OK if is_sound else Exit.FAILED


def _verify(context: Context, name: str) -> tuple[BlobsResult, bool]:
    """The blobs after the check, and whether all had enough copies that passed it."""
    context.client.call("blobs.verify", name=name)
    while (result := context.client.admin.blobs(name=name)).verifying:
        time.sleep(POLL_INTERVAL_S)
    complete = (row for row in result.blobs if row.is_complete)
    return result, not any(row.failed or len(row.hosts) < result.wanted for row in complete)


def _view(result: BlobsResult, scope: str) -> list[Block]:
    if not result.blobs:
        return [f"there are no blobs{scope}; they hold artifacts, pushed images and large code"]
    rows = [
        [
            row.program,
            row.sha256[:12],
            format_size(row.size),
            f"{len(row.hosts)}/{result.wanted}",
            ", ".join(row.hosts) or "-",
            _note(row),
        ]
        for row in result.blobs
    ]
    table = Table(["PROGRAM", "SHA-256", "SIZE", "COPIES", "HOSTS", "NOTE"], rows)
    failed = dict.fromkeys(row.program for row in result.blobs if row.failed)
    return [table, *(f"muster logs {name} says if it ran with a damaged file" for name in failed)]


def _note(row: BlobRow) -> str:
    if not row.is_complete:
        return "the upload is not complete"
    notes = {
        "failed its last check on": row.failed,
        "has a copy again on": [host for host in row.failed if host in row.hosts],
        "unreachable on": row.absent,
        "to be copied to": row.targets,
    }
    return "; ".join(f"{text} {', '.join(hosts)}" for text, hosts in notes.items() if hosts)


BLOBS = Command(_run, EXAMPLES, _arguments)
