"""Saved steps a second, beside DBOS with a standby (root).

Run by `make bench NAME=steps`. The sides take turns. muster has three voters, and DBOS two servers,
so both sync each commit on two disks. DBOS runs its workflows in the caller's process.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import muster
from hostkit import sandbox
from support import step_loads
from support.comparison import packages
from support.comparison.servers import postgres, synchronous_standby
from support.turns import in_turn, medians, print_ratios, three_nodes
from testkit.daemons import muster as command
from testkit.recording import add_record_option, recording

CASES = {"64 turns at once": 64, "one turn": 1}


@contextlib.contextmanager
def muster_side(directory):
    async def measure(*load):
        async with muster.connect(str(cluster.nodes[0].socket)) as client:

            async def turn(caller, count):
                return await client.agent("steps", str(caller)).call("turn", count=count)

            return await step_loads.steps_per_s(turn, *load)

    with three_nodes(directory, "127.0.61", has_workers=True) as cluster:
        command(cluster.nodes[0], "run", step_loads.__file__, "--name", "steps")
        yield lambda *load: asyncio.run(measure(*load))


@contextlib.contextmanager
def dbos_side(directory):
    def measure(*load):
        print(*load, file=driver.stdin, flush=True)
        return float(driver.stdout.readline())

    directory.mkdir()
    environ = os.environ | {"PYTHONPATH": str(packages.site_packages())}
    with postgres(directory) as primary, synchronous_standby(directory):
        program = [sys.executable, "-P", step_loads.__file__, *primary.addresses]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(program, env=environ, text=True, **pipes) as driver:
            yield measure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=5.0, help="of each side in a round")
    parser.add_argument("--steps", type=int, default=10, help="of each turn")
    add_record_option(parser)
    args = parser.parse_args()
    if min(args.rounds, args.seconds, args.steps) <= 0:
        parser.error("--rounds, --seconds and --steps must be above 0")
    packages.install(["dbos"])
    sandbox.enter()
    with (
        recording("steps", args, round_s=args.seconds) as record,
        tempfile.TemporaryDirectory() as directory,
        contextlib.ExitStack() as stack,
    ):
        Path(directory).chmod(0o711)  # PostgreSQL runs as another user
        record.versions["DBOS"] = packages.PINNED["dbos"]
        sides = {
            "muster": stack.enter_context(muster_side(Path(directory, "muster"))),
            "DBOS": stack.enter_context(dbos_side(Path(directory, "dbos"))),
        }
        for case, callers in CASES.items():
            rounds = {side: [] for side in sides}
            for measure in sides.values():
                measure(callers, args.steps, 1.0)  # a warm-up
            for number in range(args.rounds):
                for side in in_turn(list(sides), number):
                    rounds[side].append({"rate": sides[side](callers, args.steps, args.seconds)})
                    record.add(case, side, **rounds[side][-1])
            rates = (f"{side} {medians(each)['rate']:.0f}" for side, each in rounds.items())
            print(f"{case}, steps a second: {', '.join(rates)}")
            print_ratios(case, rounds, {"rate": "steps a second"})


if __name__ == "__main__":
    main()
