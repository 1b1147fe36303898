"""Calls to agents through the public client, beside Ray and DBOS.

Run by `make bench NAME=calls`, as root. Three real daemons with their workers share this machine
with the peers, in a network namespace with only a loopback. The first run installs the peers from
PyPI into ~/.cache/muster-peers. Callers ask the leader, and a single agent runs on a follower.

The cells put, call, read and big have one blocking caller. A cell such as 64/1000 has 64 tasks of
asyncio that call 1,000 agents in turn. After each turn, the counters must equal the answered calls.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from support.comparison.report import Headline
from support.comparison.running import Comparison, add_options, parse, run
from support.comparison.servers import Programs, no_servers, postgres
from support.comparison.sides import Side
from support.counter_agent import counter
from support.drivers.callers import STATE_BYTES, tasks_and_agents

ONE_CALLER: Final = {
    "put": "one caller, a plain put",
    "call": "one caller, a call that changes the state",
    "read": "one caller, a call that only reads",
    "big": "one caller, a call with an argument of 1 MB",
}
CELLS: Final = ("put", "call", "read", "64/1000", "512/1000", "64/1", "big")

PEERS: Final = {
    "ray": Side(
        driver="ray_calls",
        servers=no_servers,
        packages=("ray", "numpy"),
        after_process="nothing: an actor's state is only in its memory",
        after_host="nothing",
    ),
    "dbos": Side(
        driver="dbos_calls",
        servers=postgres,
        packages=("dbos",),
        programs=("initdb",),
        after_process="each answered call; a workflow resumes after its last step",
        after_host="each answered call, on one disk; down until that host is back",
    ),
}
HEADLINES: Final = (
    Headline("calls/s, 512 tasks and 1,000 agents ÷ Ray", "512/1000", "ray"),
    Headline("calls/s, 64 tasks ÷ Ray", "64/1000", "ray"),
    Headline("calls/s that only read, one caller ÷ Ray", "read", "ray"),
    Headline("time of one durable call ÷ a put", "call", "muster", "latency_ms", other_cell="put"),
)


def agents_in(cell: str) -> int:
    numbers = tasks_and_agents(cell)
    return numbers[1] if numbers else 1


def title(cell: str) -> str:
    if numbers := tasks_and_agents(cell):
        return "tasks: {:,}, agents: {:,}".format(*numbers)
    return ONE_CALLER[cell]


def programs(directory: Path, cells: Sequence[str]) -> Programs:
    needed = {"counter": counter(directory, text_bytes=STATE_BYTES)}
    if any(agents_in(cell) > 1 for cell in cells):
        needed["counters"] = counter(directory, text_bytes=STATE_BYTES, keyed=True)
    return needed


CALLS: Final = Comparison(
    name="calls",
    driver="muster_calls",
    after_process="each answered call; a repeated call changes the state once",
    after_host="each answered call, on two of three disks; another host goes on",
    programs=programs,
    peers=PEERS,
    title=title,
    headlines=HEADLINES,
)


def read_cell(text: str) -> str:
    if text not in ONE_CALLER and not tasks_and_agents(text):
        known = ", ".join(ONE_CALLER)
        raise argparse.ArgumentTypeError(f"{text}: use {known}, or TASKS/AGENTS such as 64/1")
    return text


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cells", nargs="+", type=read_cell, default=CELLS)
    parser.add_argument("--agents", type=int, help="leave out cells with more")
    add_options(parser, list(PEERS), rounds=5, seconds=3.0)
    arguments = parse(parser)
    if arguments.agents is not None:
        arguments.cells = [each for each in arguments.cells if agents_in(each) <= arguments.agents]
        if not arguments.cells:
            parser.error(f"each cell has more than {arguments.agents} agents")
    return run(CALLS, arguments)


if __name__ == "__main__":
    sys.exit(main())
