"""Run three daemons under a steady load, and check that nothing grows without end.

    make test-soak MINUTES=40

Once a minute, one node restarts, and commands such as `muster status` run at every node. The script
then prints the memory, descriptors, threads and disk space of the two nodes that stay up. At the
end, it prints how these changed in the second half. By then, everything that has a limit is full.
The exit code is 1 if a request failed, a write was lost, or descriptors or threads grew.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import psutil

from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from testkit.rolling import all_healthy
from testkit.steady_load import SteadyLoad

MIB = 2**20
READ_COMMANDS = (("status",), ("members",), ("raft",), ("events",))
"""Commands that a person or a cron job runs. Each is a process and a connection."""


@dataclass(frozen=True)
class Sample:
    """One daemon at one moment."""

    at: float
    memory_mib: float
    descriptors: int
    threads: int
    disk_mib: float


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=40.0)
    minutes = parser.parse_args().minutes
    if minutes < 3:
        parser.error("--minutes: a trend needs three at least")
    with (
        tempfile.TemporaryDirectory(prefix="muster-soak-") as directory,
        LocalCluster(Path(directory), 3, network="127.0.78") as cluster,
    ):
        cluster.start()
        wait_for(lambda: all_healthy(cluster), 30.0, "not healthy")
        stays = cluster.nodes[:2]
        with SteadyLoad(cluster.nodes, pause_s=0.01) as load:
            samples = watch(cluster, stays, minutes * 60.0)
    outcome = load.outcome
    print(f"{outcome.writes} writes and {outcome.reads} reads: {len(outcome.failed)} failed, "
          f"{outcome.retried} retried, {len(outcome.lost)} writes lost")  # fmt: skip
    for what in (*outcome.failed[:10], *outcome.lost[:10]):
        print(f"  {what}")
    grows = [report(name, taken) for name, taken in samples.items()]
    return 1 if any(grows) or outcome.failed or outcome.lost else 0


def watch(cluster: LocalCluster, stays: list[LocalNode], seconds: float) -> dict[str, list[Sample]]:
    """Once a minute, run all commands of `READ_COMMANDS`, restart the last node, and measure the
    nodes in `stays`."""
    samples: dict[str, list[Sample]] = {node.name: [] for node in stays}
    began = time.monotonic()
    print("minute  node  memory MiB  descriptors  threads  disk MiB", flush=True)
    for minute in range(1, int(seconds // 60) + 1):
        for node in cluster.nodes:
            for argv in READ_COMMANDS:
                look(node, argv)
        cluster.nodes[2].stop()
        cluster.nodes[2].start()
        time.sleep(max(0.0, began + minute * 60.0 - time.monotonic()))
        for node in stays:
            sample = measure(node, began)
            samples[node.name].append(sample)
            print(f"{minute:6}  {node.name:4}  {sample.memory_mib:10.1f}  {sample.descriptors:11}  "
                  f"{sample.threads:7}  {sample.disk_mib:8.1f}", flush=True)  # fmt: skip
    return samples


def look(node: LocalNode, argv: tuple[str, ...]) -> None:
    muster = Path(sys.executable).with_name("muster")
    command = [str(muster), "--socket", str(node.socket), *argv]
    subprocess.run(command, check=False, stdout=subprocess.DEVNULL)


def measure(node: LocalNode, began: float) -> Sample:
    process = psutil.Process(node.pid)
    files = [path for path in (node.directory / "state").rglob("*") if path.is_file()]
    return Sample(
        time.monotonic() - began,
        process.memory_info().rss / MIB,
        process.num_fds(),
        process.num_threads(),
        sum(path.stat().st_size for path in files) / MIB,
    )


def report(name: str, samples: list[Sample]) -> bool:
    """Print how a node changed in the second half. Returns whether its descriptors or threads
    grew."""
    late = samples[len(samples) // 2 :]
    hours = [sample.at / 3_600 for sample in late]
    slopes = {
        what: statistics.linear_regression(hours, [getattr(sample, what) for sample in late]).slope
        for what in ("memory_mib", "descriptors", "threads", "disk_mib")
    }
    summary = ", ".join(f"{what} {slope:+.1f}/h" for what, slope in slopes.items())
    print(f"{name} in the second half: {summary}")
    # The number of connected clients varies between samples. A leak of one a minute would be 60/h.
    return max(slopes["descriptors"], slopes["threads"]) > 30.0


if __name__ == "__main__":
    sys.exit(main())
