"""`map` on a pool, beside ProcessPoolExecutor and Ray.

Run by `make bench NAME=map`, as root, with the setup of the benchmark `calls`. The cell tiny/10000
squares so many numbers. In second/200, each input also computes for one second of CPU time. A turn
is one whole `map` with default options, and its time is in the column of the latency.

Ray has one task for each input. All sides may use all cores. muster's three nodes share them, so
each gets a third as many processes, rounded up.
"""

from __future__ import annotations

import argparse
import math
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from calls import PEERS
from muster.agents.commands.packing import zipped
from muster_protocol.programs import pools
from muster_protocol.programs.records import AgentCode, Program, Task
from support.comparison.report import Headline
from support.comparison.running import Comparison, add_options, parse, run
from support.comparison.servers import Programs, no_servers
from support.comparison.sides import Side

TITLES: Final = {"tiny": "{} tiny inputs", "second": "{} inputs that compute for a second"}

SIDES: Final = {
    "ray": replace(PEERS["ray"], driver="ray_map", after_process="the task is repeated"),
    "processes": Side(
        driver="processes_map", servers=no_servers, after_process="nothing", after_host="nothing"
    ),
}


def title(cell: str) -> str:
    kind, _, count = cell.partition("/")
    return TITLES[kind].format(count)


def programs(_directory: Path, _cells: Sequence[str]) -> Programs:
    processes = math.ceil(len(os.sched_getaffinity(0)) / 3)
    variables = {pools.NAME_VARIABLE: "pool", pools.PROCESSES_VARIABLE: str(processes)}
    task = Task(agent=AgentCode(module=pools.CONSUMER_MODULE), environment=variables)
    pool = Program(task=task, replicas=3)
    name = "support/map_loads.py"
    code = zipped(name, {name: str(Path(__file__).parent / name)})
    return {pools.queue_name("pool"): (pools.queue_program(pool), b""), "pool": (pool, code)}


def read_cell(text: str) -> str:
    if not re.fullmatch(r"(tiny|second)/[1-9]\d*", text):
        raise argparse.ArgumentTypeError(f"{text}: use tiny/INPUTS or second/INPUTS")
    return text


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cells", nargs="+", type=read_cell, default=("tiny/10000", "second/200"))
    add_options(parser, list(SIDES), rounds=3, seconds=None)
    arguments = parse(parser)
    if arguments.release:
        parser.error("--release: that release has no executor")
    comparison = Comparison(
        name="map",
        driver="muster_map",
        after_process="the call is repeated",
        after_host="its chunks are repeated on other hosts",
        programs=programs,
        peers=SIDES,
        title=title,
        headlines=[
            Headline(f"time of {cell} ÷ {side}", cell, side, "latency_ms")
            for cell in arguments.cells
            for side in SIDES
        ],
    )
    return run(comparison, arguments)


if __name__ == "__main__":
    sys.exit(main())
