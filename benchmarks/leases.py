"""Idle CPU time and memory with both failover times, beside 0.5.0.

Run by `make bench NAME=leases`. Each side has three hosts with a program that sleeps, and all sides
idle in the same seconds. A host's figures include its daemon, its worker and its keeper. Its memory
counts the pages of files, such as the interpreter, once.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

import psutil

from idle import cpu_seconds
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster_protocol.errors import MusterError
from muster_protocol.programs.records import Program, Task
from support.turns import compiled_release, three_nodes
from testkit.recording import Record, add_record_option, recording

RELEASE: Final = "0.5.0"
SETTINGS: Final = ("default", "fast")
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


def pids_of(node: LocalNode) -> list[int]:
    return [each.pid for each in (node.process, node.worker, node.keeper) if each]


def used_s(cluster: LocalCluster) -> float:
    """The mean of the hosts."""
    return statistics.mean(sum(map(cpu_seconds, pids_of(node))) for node in cluster.nodes)


def memory_mib(node: LocalNode) -> float:
    infos = [psutil.Process(pid).memory_info() for pid in pids_of(node)]
    private = sum(each.rss - each.shared for each in infos)
    return (private + max(each.shared for each in infos)) / 2**20


def report(record: Record) -> None:
    for setting, sides in record.samples.items():
        for figure, ours in sides["muster"].items():
            ratios = [a / b for a, b in zip(ours, sides[RELEASE][figure], strict=True)]
            print(
                f"{setting}, {figure}: {statistics.median(ours):.2f}; ÷ {RELEASE}: "
                f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
            )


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
            clusters = {}
            for number, key in enumerate(itertools.product(SETTINGS, (RELEASE, "muster"))):
                setting, side = key
                packages = release if side == RELEASE else None
                network = f"127.0.{81 + number}"
                made = three_nodes(Path(directory, *key), network, packages, has_workers=True)
                clusters[key] = stack.enter_context(made)
                start_programs(clusters[key])
                for node in clusters[key].nodes:
                    node.set("cluster", "failover", setting)
                    node.signal(signal.SIGHUP)
            time.sleep(SETTLE_S)
            for _ in range(arguments.rounds):
                before = {key: used_s(cluster) for key, cluster in clusters.items()}
                time.sleep(arguments.seconds)  # the measured interval
                for key, cluster in clusters.items():
                    percent = (used_s(cluster) - before[key]) / arguments.seconds * 100
                    mib = statistics.mean(map(memory_mib, cluster.nodes))
                    record.add(*key, cpu=percent, memory_mib=mib)
            fast = (*clusters["fast", RELEASE].nodes, *clusters["fast", "muster"].nodes)
            if any(ask(node, "status").failover.timeout_s > 3 for node in fast):
                record.failures.append("a host had no short lease")
    except MusterError as error:
        print(f"bench leases: {error}", file=sys.stderr)
        return 1
    report(record)
    return 1 if record.failures else 0


if __name__ == "__main__":
    sys.exit(main())
