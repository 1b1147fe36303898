"""Start 900 agents on three hosts, and fail 300 of them over.

Run by `make bench NAME=crowd`. Three real daemons with their workers share this machine. The parts:

- `start`: the CPU time of all processes of the cluster until all agents run. It is compared with
  that for a tenth of the agents, and with `--release` also with that of the earlier release.
- `quiet`: a host dies. The time counts from the moment at which the leader has closed its session.
- `busy`: a host dies while each core is also busy with an endless loop. The surviving workers have
  to renew their leases while they start its agents.

With `--leader`, the host that dies leads the cluster. The exit code is 1 if one of the other
workers ended, or if an agent had to stop that ran on their hosts.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import psutil

from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from muster_protocol.control.programs import InstanceRow
from muster_protocol.programs.exchange import EXPIRY_TIMEOUT_S
from support.counter_agent import counter
from support.turns import compiled_release, three_nodes
from testkit.recording import Record, add_record_option, recording

EARLIER: Final = "0.4.0"
PARTS: Final = ("start", "quiet", "busy")

CLIENTS: Final = 8
"""They declare the agents at the same time, on a node that does not lead."""

START_TIMEOUT_S: Final = 300.0
POLL_INTERVAL_S: Final = 0.25
"""The pause between two checks whether all agents run."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--agents", type=int, default=900)
    parser.add_argument("--runs", type=int, default=3, help="failovers in each part")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--leader", action="store_true", help="kill the leader's host")
    parser.add_argument("--release", action="store_true", help=f"also start {EARLIER}")
    parser.add_argument("--network", default="127.0.79")
    add_record_option(parser)
    arguments = parser.parse_args()
    agents = arguments.agents
    with recording("crowd", arguments) as record, compiled_release(EARLIER) as release:
        others_s = {}
        if "start" in arguments.parts:
            with new_cluster(arguments.network) as cluster:
                few = agents // 10
                others_s[f"{few} agents"] = start(cluster, few, record, case="start a tenth")
        if arguments.release:
            with new_cluster(arguments.network, release) as cluster:
                others_s[EARLIER] = start(cluster, agents, record, side=EARLIER)
        failovers = [part for part in arguments.parts if part != "start"] * arguments.runs
        times_s = []
        for part in failovers or ["start"]:
            # After a failover, the hosts have other numbers of agents, and one may have none.
            with new_cluster(arguments.network) as cluster:
                times_s.append(start(cluster, agents, record))
                if part != "start":
                    is_busy = part == "busy"
                    fail_over(cluster, agents, record, is_leader=arguments.leader, is_busy=is_busy)
        cpu_s = statistics.median(times_s)
        for other, other_s in others_s.items():
            print(f"ratio: CPU time of the start, muster/{other}: {cpu_s / other_s:.2f}")
    return 1 if record.failures else 0


@contextlib.contextmanager
def new_cluster(network: str, release: Path | None = None) -> Iterator[LocalCluster]:
    with (
        tempfile.TemporaryDirectory(prefix="muster-bench-") as name,
        three_nodes(Path(name), network, release, has_workers=True) as cluster,
    ):
        yield cluster


def start(
    cluster: LocalCluster, agents: int, record: Record, *, case: str = "start", side: str = "muster"
) -> float:
    """Start the agents, and print a line. Returns the CPU time that this took."""
    began = time.monotonic()
    before_s = cpu_seconds(cluster)
    declare(cluster, agents)
    wait_until_all_run(cluster.nodes, agents)
    cpu_s = cpu_seconds(cluster) - before_s
    took_s = time.monotonic() - began
    record.add(case, side, took_s=took_s, cpu_s=cpu_s)
    print(f"{side}: {agents} agents run after {took_s:.1f} s, and {cpu_s:.1f} s of CPU", flush=True)
    return cpu_s


def cpu_seconds(cluster: LocalCluster) -> float:
    """The CPU time of the daemons, the workers and their descendants, also of ended ones."""
    started = (
        each for node in cluster.nodes for each in (node.process, node.worker, node.keeper) if each
    )
    total_s = 0.0
    for parent in (psutil.Process(each.pid) for each in started):
        for process in (parent, *parent.children(recursive=True)):
            with contextlib.suppress(psutil.NoSuchProcess):
                times = process.cpu_times()
                total_s += times.user + times.system + times.children_user + times.children_system
    return total_s


def declare(cluster: LocalCluster, agents: int) -> None:
    program, content = counter(cluster.directory, text_bytes=200)
    leader = cluster.wait_for_leader()
    follower = next(node for node in cluster.nodes if node is not leader)

    def put(first: int) -> None:
        with follower.client(60.0) as client:
            for number in range(first, agents, CLIENTS):
                client.call("programs.put", name=f"counter{number}", program=program, code=content)

    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(put, range(CLIENTS)))


def fail_over(
    cluster: LocalCluster, agents: int, record: Record, *, is_leader: bool, is_busy: bool
) -> None:
    """Kill a host, and print a line. It is a failure if the other hosts were disturbed."""
    leader = cluster.wait_for_leader()
    instances = running(leader)
    held = collections.Counter(instance.node for instance in instances)
    victims = [node for node in cluster.nodes if (node is leader) == is_leader]
    victim = max(victims, key=lambda node: held[node.name])
    others = [node for node in cluster.nodes if node is not victim]
    before = {instance.epoch for instance in instances if instance.node != victim.name}
    with busy_cores() if is_busy else contextlib.nullcontext():
        began = time.monotonic()
        victim.kill_host()
        time.sleep(EXPIRY_TIMEOUT_S - 1)  # its last renewal is at most a second old
        wait_until_all_run(others, agents)
        took_s = time.monotonic() - began
        finished_wall = time.time()
    after = running(others[0])
    epochs = {instance.epoch for instance in after}
    ends = [each.ended.wall for each in after if each.ended and each.epoch not in before]
    after_lease_s = finished_wall - min(ends)
    ended = [node.name for node in others if node.worker is None or node.worker.poll() is not None]
    stopped = len(before - epochs)
    case = "killed" if is_busy else "killed, quiet"
    record.add(case, recovery_s=took_s, after_lease_s=after_lease_s, moved=agents - len(before))
    if ended or stopped:
        record.failures.append(f"{len(ended)} other workers and {stopped} other agents stopped")
    print(
        f"{'busy' if is_busy else 'quiet'}: {agents - len(before)} agents lost their host, and all "
        f"run again after {took_s:.1f} s, {after_lease_s:.1f} s after the end of its session; "
        f"workers that ended: {', '.join(ended) or 'none'}; other agents that stopped: {stopped}",
        flush=True,
    )


def wait_until_all_run(nodes: list[LocalNode], agents: int) -> None:
    """Wait until the workers of these nodes report all agents. Their daemons know that without the
    leader, which would need a tenth of a second to list all programs."""

    def all_run() -> bool:
        time.sleep(POLL_INTERVAL_S)
        return sum(len(running(node, here=True)) for node in nodes) == agents

    wait_for(all_run, START_TIMEOUT_S, "not all agents run")


def running(node: LocalNode, *, here: bool = False) -> list[InstanceRow]:
    """All instances that run. `here`: only those on this node's host."""
    with node.client(60.0) as client:
        rows = client.call("programs.list", here=here).programs
    return [instance for row in rows for instance in row.copies if instance.state == "running"]


@contextlib.contextmanager
def busy_cores() -> Iterator[None]:
    """Keep each core busy."""
    command = [sys.executable, "-c", "while True: pass"]
    loops = [subprocess.Popen(command) for _ in range(os.cpu_count() or 1)]
    try:
        yield
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()


if __name__ == "__main__":
    sys.exit(main())
