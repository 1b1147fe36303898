"""Arrays of 1 MB and 50 MB beside Ray, and puts meanwhile.

Run by `make bench NAME=arrays`, as root, with the setup of the benchmark `calls`. On both sides,
the actor is on another node than the caller. muster encrypts the array, and Ray does not.

There is one blocking caller. In the cell send/50, it sends 50 MB, and gets their sum. In echo/50,
it gets the array back. local/50 is send/50 with the actor on the caller's node. In put/50, it puts
a small key, while another process runs echo/50.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from calls import PEERS
from muster.agents.commands.packing import packed
from muster_protocol.programs.records import Program, Task
from support import array_agent
from support.comparison.report import Headline
from support.comparison.running import Comparison, add_options, parse, run
from support.comparison.servers import Programs

TITLES: Final = {
    "send": "an array of {} MB as the argument",
    "echo": "an array of {} MB as the argument and the reply",
    "local": "an array of {} MB as the argument, on the same host",
    "put": "a put, while arrays of {} MB are echoed",
}
CALL_CELLS: Final = ("send/1", "echo/1", "send/50", "echo/50", "local/50")
PUT_CELLS: Final = ("put/1", "put/50")
MEGABYTES_MAX: Final = 200
"""Ray's object store has space for two such arrays."""

HEADLINES: Final = (
    *(Headline(f"time of {cell} ÷ Ray", cell, "ray", "latency_ms") for cell in CALL_CELLS),
    *(
        Headline(f"{name} of {cell} ÷ a put alone", cell, "muster", figure, other_cell="put")
        for cell in PUT_CELLS
        for name, figure in (("median", "latency_ms"), ("p99", "p99_ms"))
    ),
)


def title(cell: str) -> str:
    kind, _, megabytes = cell.partition("/")
    return TITLES[kind].format(megabytes) if megabytes else "a put alone"


def programs(_directory: Path, _cells: Sequence[str]) -> Programs:
    agent, content = packed(array_agent.__file__, "")
    return {"arrays": (Program(task=Task(agent=agent)), content)}


ARRAYS: Final = Comparison(
    name="arrays",
    driver="muster_arrays",
    after_process="the call is repeated: its action only reads",
    after_host="the call is repeated on another host",
    programs=programs,
    peers={"ray": replace(PEERS["ray"], driver="ray_arrays")},
    title=title,
    headlines=HEADLINES,
    has_p99=True,
)


def read_cell(text: str) -> str:
    found = re.fullmatch(r"put|(?:send|echo|local|put)/([1-9]\d*)", text)
    if not found or int(found[1] or 0) > MEGABYTES_MAX:
        cells = f"put, or send/MB, echo/MB, local/MB or put/MB with 1 to {MEGABYTES_MAX} MB"
        raise argparse.ArgumentTypeError(f"{text}: use {cells}")
    return text


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    cells = (*CALL_CELLS, "put", *PUT_CELLS)
    parser.add_argument("--cells", nargs="+", type=read_cell, default=cells)
    add_options(parser, list(ARRAYS.peers), rounds=5, seconds=3.0)
    arguments = parse(parser)
    if arguments.release:
        parser.error("--release: that release cannot send arrays")
    return run(ARRAYS, arguments)


if __name__ == "__main__":
    sys.exit(main())
