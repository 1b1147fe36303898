"""`muster experiment`: runs many simulations and shows a table of results. Asks no daemon."""

from __future__ import annotations

import importlib
import os
from typing import TYPE_CHECKING, Any, Final

from muster.control.cli.context import Command, Exit
from muster.control.cli.parser import count
from muster.control.cli.render import Block, Styled, Table, aligned
from muster_protocol.errors import UsageError

if TYPE_CHECKING:
    import argparse
    from collections.abc import Mapping

    from muster.control.cli.context import Context
    from muster.control.cli.parser import Parser
    from muster_simulator.experiments.experiment import Experiment, Findings

EXAMPLES = """
muster experiment                                       # list the experiments
muster experiment failover --seeds 5
muster experiment lifeguard --members 50 --plot fp.svg
muster experiment starved --json | jq -r '.rows[] | @tsv'
"""

HELP = """
These commands produce the tables of docs/internals/experiments.md. Some take seconds, some take
hours; fewer --members and --seeds make them faster. The seeds decide all random choices, so the
same command always gives the same table, on any number of processes.
"""

NAMES: Final = ("lifeguard", "starved", "rapid", "failover")
"""Each name is a module, loaded when it is needed."""


def experiment_named(name: str) -> Experiment[Any, Any]:
    """Load an experiment. `name`: one of `NAMES`."""
    module = importlib.import_module(f"muster_simulator.experiments.{name}")
    experiment: Experiment[Any, Any] = module.EXPERIMENT
    return experiment


def arguments(parser: Parser) -> None:
    parser.epilog = HELP
    parser.add_argument(
        "name",
        nargs="?",
        metavar="NAME",
        help="name of the experiment; without it, muster lists them",
    )
    for name, value, kind, text in (
        ("--members", "N[,N]", _sizes, "cluster sizes to simulate"),
        ("--seeds", "K", count, "number of runs for each setup, with seeds 1 to K"),
        ("--plot", "FILE", str, "write a plot to this .svg or .png file"),
        ("--processes", "P", count, "number of parallel processes (default: one for each core)"),
    ):
        parser.add_argument(name, metavar=value, type=kind, help=text)


def run(args: argparse.Namespace, context: Context) -> int:
    from muster_simulator.experiments.experiment import Options, measure_all

    if args.name is None:
        questions = {name: experiment_named(name).question for name in NAMES}
        context.show(questions, _questions_view)
        return Exit.OK
    if args.name not in NAMES:
        raise UsageError(f"there is no experiment {args.name!r}; choose one of {', '.join(NAMES)}")
    if 0 in (args.seeds, args.processes):
        raise UsageError("--seeds and --processes must be at least 1")
    if args.plot is not None:
        from muster_simulator.experiments import plot

        plot.check(args.plot)
    experiment = experiment_named(args.name)
    setups = experiment.setups(Options(members=args.members, seeds=args.seeds))
    if not setups:
        raise UsageError("--members: too few for this experiment")
    terminal = context.terminal

    def on_done(done: int) -> None:
        terminal.progress(f"{done} of {len(setups)} runs")

    on_done(0)
    try:
        measured = measure_all(
            experiment, setups, processes=args.processes or _cores(), on_done=on_done
        )
    finally:
        terminal.progress("")
    context.show(experiment.findings(measured), _findings_view)
    if args.plot is not None:
        plot.draw(experiment.question, experiment.panels(measured), args.plot)
    return Exit.OK


def _cores() -> int:
    return len(os.sched_getaffinity(0))


def _sizes(text: str) -> tuple[int, ...]:
    import argparse

    from muster_simulator.experiments.experiment import MEMBERS_MAX

    sizes = tuple(count(part) for part in text.split(","))
    if not all(1 < size <= MEMBERS_MAX for size in sizes):
        raise argparse.ArgumentTypeError(f"{text!r}: sizes must be between 2 and {MEMBERS_MAX}")
    return sizes


# --- output ---------------------------------------------------------------------------------------


def _questions_view(questions: Mapping[str, str]) -> list[Block]:
    """The names of the experiments, and the question that each one answers."""
    return aligned(list(questions.items()))


def _findings_view(findings: Findings) -> list[Block]:
    """The results of many runs in one table."""
    rows = [["-" if cell is None else str(cell) for cell in row] for row in findings.rows]
    numbers = [
        heading
        for place, heading in enumerate(findings.columns)
        if not all(isinstance(row[place], str) for row in findings.rows)
    ]
    return [
        Styled(findings.question, "bold"),
        f"{findings.runs} runs: {findings.setup}",
        "",
        Table(findings.columns, rows, numbers),
    ]


EXPERIMENT = Command(run, EXAMPLES, arguments, asks_daemon=False)
