"""Idle CPU time with default and fast failover, beside release 0.4.0.

Run by `make bench NAME=leases`. Each side has three hosts with a daemon, a worker and a program
that sleeps. All sides idle in the same seconds. A host's figure includes its daemon and its worker.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from idle import cpu_seconds
from muster.node.commands.local_cluster import LocalCluster, ask, wait_for
from muster_protocol.errors import MusterError
from muster_protocol.programs.records import Program, Task
from support.turns import compiled_release, three_nodes
from testkit.recording import add_record_option, recording

RELEASE: Final = "0.4.0"
SETTLE_S: Final = 20.0
"""The short lease begins after 10 s."""


def start_programs(cluster: LocalCluster) -> None:
    with cluster.nodes[0].client() as client:
        for node in cluster.nodes:
            program = Program(task=Task(command=("sleep", "1d")), on=(node.name,))
            client.call("programs.put", name=f"on-{node.name}", program=program)

    def all_run() -> bool:
        listed = ask(cluster.nodes[0], "programs.list")
        return listed is not None and all(row.state == "running" for row in listed.programs)

    wait_for(all_run, 60.0, "not all programs run")


def used_s(cluster: LocalCluster) -> float:
    """The mean of the hosts."""
    pids = [pid for node in cluster.nodes for pid in (node.pid, node.worker.pid)]
    return sum(map(cpu_seconds, pids)) / cluster.size


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=20.0, help="of idling in each round")
    add_record_option(parser)
    arguments = parser.parse_args()
    try:
        with (
            recording("leases", arguments, round_s=arguments.seconds) as record,
            tempfile.TemporaryDirectory(prefix="muster-bench-") as directory,
            compiled_release(RELEASE) as release,
            contextlib.ExitStack() as stack,
        ):
            sides = {}
            for number, side in enumerate((RELEASE, "default", "fast")):
                packages = release if side == RELEASE else None
                network = f"127.0.{81 + number}"
                made = three_nodes(Path(directory, side), network, packages, has_workers=True)
                sides[side] = stack.enter_context(made)
                start_programs(sides[side])
            for node in sides["fast"].nodes:
                node.set("cluster", "failover", "fast")
                node.signal(signal.SIGHUP)
            time.sleep(SETTLE_S)
            for _ in range(arguments.rounds):
                before = {side: used_s(cluster) for side, cluster in sides.items()}
                time.sleep(arguments.seconds)  # the measured interval
                for side, cluster in sides.items():
                    percent = (used_s(cluster) - before[side]) / arguments.seconds * 100
                    record.add("idle", side, cpu=percent)
            if any(ask(node, "status").failover.timeout_s > 3 for node in sides["fast"].nodes):
                record.failures.append("a host had no short lease")
    except MusterError as error:
        print(f"bench leases: {error}", file=sys.stderr)
        return 1
    samples = {side: figures["cpu"] for side, figures in record.samples["idle"].items()}
    for side, percents in samples.items():
        ratios = [ours / theirs for ours, theirs in zip(percents, samples[RELEASE], strict=True)]
        print(
            f"{side}: {statistics.median(percents):.2f} % of a core; ÷ {RELEASE}: "
            f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        )
    return 1 if record.failures else 0


if __name__ == "__main__":
    sys.exit(main())
