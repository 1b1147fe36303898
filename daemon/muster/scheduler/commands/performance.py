"""`muster performance`: how fast the cluster is, and each program."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from msgspec.structs import replace

from muster.control.cli.context import Command, Context, Exit
from muster.control.cli.render import Block, Styled, Table, age
from muster.scheduler.commands.program_status import listed
from muster_protocol.errors import MusterError
from muster_protocol.health.signs import format_value
from muster_protocol.units import format_duration

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.parser import Parser
    from muster_protocol.control.health import PerformanceResult
    from muster_protocol.control.programs import ProgramsResult, TargetRow

EXAMPLES = """
muster performance
muster performance cart
muster performance cart --json | jq '.programs[].copies[].p99_s'
muster performance --json | jq '.advice[].next'
"""

HELP = """
Without a name, times are means, from the request on a host until its answer. The times of an agent
begin when a call reaches its host. An error is a call that it refuses, or does not answer. An
agent's own schedules and planned actions are no calls.
"""

BUSIEST = 5

IDLE = "nobody has written, called an agent or sent a signal lately"


def _arguments(parser: Parser) -> None:
    parser.add_argument("name", nargs="?", default="", metavar="NAME", help="a program or agent")
    parser.epilog = HELP


def _performance(args: argparse.Namespace, context: Context) -> int:
    if args.name:
        nowhere = f"{args.name} does not run now: muster explain {args.name}"
        context.show(listed(context, args.name), lambda result: _figures(result) or [nowhere])
        return Exit.OK
    result = context.client.admin.performance()
    with contextlib.suppress(MusterError):  # without a leader, nobody knows the programs
        result = replace(result, programs=context.client.programs.list().programs)
    context.show(result, lambda result: [*_performance_view(result), *_figures(result, BUSIEST)])
    return Exit.OK


def _figures(result: ProgramsResult | PerformanceResult, most: int | None = None) -> list[Block]:
    """The figures of each instance, or of the busiest ones after an empty line."""
    from muster.health.page.live_view import FIGURES, figures

    instances = [
        (row.name, instance) for row in result.programs for instance in row.copies if instance.node
    ]
    instances.sort(key=lambda each: (each[1].calls, each[1].cores or 0.0), reverse=True)
    rows = []
    for name, instance in instances[:most]:
        rows.append([name, instance.node, *figures([instance])])
        for each in () if most else instance.members:
            own = replace(
                instance, restarts=each.restarts, cores=each.cores, memory_bytes=each.memory_bytes
            )
            rows.append([f"{name}/{each.name}", instance.node, *figures([own])])
    table = Table(["NAME", "HOST", *map(str.upper, FIGURES)], rows)
    above: list[Block] = [""] if most else []
    return [*above, table, *_targets(result, only_missed=bool(most))] if rows else []


def _targets(result: ProgramsResult | PerformanceResult, *, only_missed: bool) -> list[Block]:
    """The targets of the agents, after an empty line."""
    rows = [
        [row.name, each.target, _verdict(each), each.summary]
        for row in result.programs
        for each in row.targets
        if not (only_missed and each.is_met)
    ]
    return ["", Table(["NAME", "TARGET", "STATE", "LAST 10 MINUTES"], rows)] if rows else []


def _verdict(target: TargetRow) -> str:
    if not target.calls:
        return "-"
    return Styled("met", "good") if target.is_met else Styled("missed", "warn")


def _performance_view(result: PerformanceResult) -> list[Block]:
    """How often everything is asked for and how long it takes, what it waits for, and what became
    of earlier advice."""
    cells: dict[str, dict[float, str]] = {}
    for row in result.paces:
        cell = f"{format_value(row.per_s, 'per second')}, {format_duration(row.mean_s)} each"
        cells.setdefault(row.what, {})[row.last_s] = cell
    spans = sorted({row.last_s for row in result.paces})
    headings = ["", *(f"LAST {format_duration(last_s).upper()}" for last_s in spans)]
    rows = [[what, *(known.get(last_s, "-") for last_s in spans)] for what, known in cells.items()]
    blocks: list[Block] = [Table(headings, rows)] if rows else [IDLE]
    for advice in result.advice:
        blocks += [
            "",
            Styled(advice.text, "warn"),
            *([f"next: {advice.next}"] if advice.next else []),
        ]
    if rows and not result.advice:
        blocks += ["", "nothing is known that would make them faster"]
    return [*blocks, *(f"{age(row.age_s)}: {row.text}" for row in result.lately)]


PERFORMANCE = Command(_performance, EXAMPLES, _arguments)
