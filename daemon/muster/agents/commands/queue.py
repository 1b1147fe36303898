"""The jobs of a queue: `muster queue`."""

from __future__ import annotations

import functools
import shlex
import time
from typing import TYPE_CHECKING, Any, Final

from muster.control.cli import render
from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.parser import Parser, count
from muster.control.cli.render import Block, Styled, Table
from muster_protocol.units import short_duration

if TYPE_CHECKING:
    import argparse

    from muster_protocol.agents.jobs import JobRow, QueueView

EXAMPLES = """
muster queue mails                      # what waits, runs and has failed
muster queue mails --state failed
muster queue mails --retry              # retries all jobs that have failed for good
muster queue mails --retry 17 18        # ... or only these
muster queue mails --drop 17            # deletes a job
muster call mails put data=hello        # adds one
"""

STYLES: Final = {"waiting": "", "running": "good", "planned": "dim", "failed": "bad", "done": "dim"}
"""Each state of a job, with its colour."""


def _arguments(parser: Parser) -> None:
    parser.add_argument("name", metavar="NAME", help="a queue")
    parser.add_argument("--state", choices=STYLES, default="", help="show only these jobs")
    parser.add_argument("--limit", type=count, metavar="N", default=20, help="show up to N jobs")
    decide = parser.add_mutually_exclusive_group()
    decide.add_argument(
        "--retry", metavar="ID", nargs="*", help="retry failed jobs now (default: all)"
    )
    decide.add_argument("--drop", metavar="ID", nargs="+", help="delete jobs")


def _queue(args: argparse.Namespace, context: Context) -> int:
    import msgspec

    from muster_protocol.agents.jobs import QueueView
    from muster_protocol.agents.link import CALL_S
    from muster_protocol.control.bases import DoneResult

    call = functools.partial(context.client.agent(args.name).call, timeout_s=args.timeout or CALL_S)
    if args.retry is None and args.drop is None:
        view = msgspec.convert(call("show", state=args.state, limit=args.limit), QueueView)
        context.show(view, functools.partial(_view, args.name))
        return Exit.OK
    if args.drop is not None:
        changed = call("drop", ids=args.drop)
        done = "deleted"
    else:
        changed = call("again", ids=args.retry)
        done = "waiting again"
    message = f"1 job is {done}" if changed == 1 else f"{changed} jobs are {done}"
    context.show(DoneResult(message=message), render.done)
    return Exit.OK


def _view(name: str, view: QueueView) -> list[Block]:
    """How many jobs are in each state, some of them, and the commands that help."""
    counts = [f"{view.counts[state]} {state}" for state in STYLES if view.counts.get(state)]
    lines: list[Block] = [f"{name}: {', '.join(counts) or 'no jobs'}"]
    if view.oldest_wall:
        lines.append(f"the first one waits since {render.local_time(view.oldest_wall)}")
    if view.jobs:
        lines.append(_table(view.jobs))
    if view.counts.get("failed"):
        command = f"muster queue {shlex.quote(name)}"
        lines.append(f"{command} --retry tries failed jobs again, and --drop ID deletes one")
    return lines


def _table(jobs: list[JobRow]) -> Table:
    """A line for each job. A column that would be empty is left out."""
    now = time.time()
    columns: dict[str, list[str]] = {
        "ID": [job.id for job in jobs],
        "STATE": [Styled(job.state, STYLES.get(job.state, "")) for job in jobs],
        "SINCE": [_when(job.wall - now) for job in jobs],
        "KIND": [job.kind for job in jobs],
        "TRIES": [str(job.tries or "") for job in jobs],
        "CONSUMER": [job.worker for job in jobs],
        "ERROR": [job.why for job in jobs],
        "CALL": [job.trace_id if job.why else "" for job in jobs],
        "DATA": ["" if job.state == "done" else _text(job.data) for job in jobs],
        "RESULT": [_text(job.data) if job.state == "done" else "" for job in jobs],
    }
    shown = {heading: column for heading, column in columns.items() if any(column)}
    return Table([*shown], [*zip(*shown.values(), strict=True)], ["TRIES"])


def _text(data: Any) -> str:
    return "" if data is None else render.beginning(render.value_text(data))


def _when(in_s: float) -> str:
    return f"in {short_duration(in_s)}" if in_s > 0 else render.age(-in_s)


QUEUE = Command(_queue, EXAMPLES, _arguments)
