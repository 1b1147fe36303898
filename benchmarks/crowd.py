"""Failover of 900 agents when one of three busy hosts dies.

Run by `make bench NAME=crowd`. Three real daemons with their workers share this machine, and each
of its cores is also busy with an endless loop. The surviving workers have to renew their leases
while they start the agents of the killed host. With `--leader`, that host leads the cluster. The
exit code is 1 if one of these workers ended, or if an agent had to stop that ran on their hosts.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from muster_protocol.control.programs import InstanceRow
from muster_protocol.errors import MusterError
from support.counter_agent import counter
from testkit.recording import Record, add_record_option, recording

CLIENTS: Final = 8
"""They declare the agents at the same time."""

START_TIMEOUT_S: Final = 120.0
POLL_INTERVAL_S: Final = 1.0
"""The interval of the check whether all run."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--agents", type=int, default=900)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--leader", action="store_true", help="kill the leader's host")
    add_record_option(parser)
    arguments = parser.parse_args()
    with (
        recording("crowd", arguments) as record,
        tempfile.TemporaryDirectory(prefix="muster-bench-") as name,
        LocalCluster(Path(name), 3, network="127.0.79") as cluster,
    ):
        for node in cluster.nodes:
            node.start_host()
        cluster.wait_for_leader()
        began = time.monotonic()
        declare(cluster, arguments.agents)
        wait_until_all_run(cluster.nodes[0], arguments.agents)
        record.add("start", took_s=time.monotonic() - began)
        print(f"{arguments.agents} agents run after {time.monotonic() - began:.0f} s", flush=True)
        for _ in range(arguments.runs):
            once(cluster, arguments.agents, arguments.leader, record)
    return 1 if record.failures else 0


def declare(cluster: LocalCluster, agents: int) -> None:
    program, content = counter(cluster.directory, text_bytes=200)

    def put(first: int) -> None:
        with cluster.nodes[0].client(60.0) as client:
            for number in range(first, agents, CLIENTS):
                client.call("programs.put", name=f"counter{number}", program=program, code=content)

    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(put, range(CLIENTS)))


def once(cluster: LocalCluster, agents: int, is_leader: bool, record: Record) -> None:
    """Kill a host, and print a line. It is a failure if the other hosts were disturbed."""
    leader = cluster.wait_for_leader()
    instances = running(leader)
    held = collections.Counter(instance.node for instance in instances)
    victims = [node for node in cluster.nodes if (node is leader) == is_leader]
    victim = max(victims, key=lambda node: held[node.name])
    others = [node for node in cluster.nodes if node is not victim]
    before = {instance.epoch for instance in instances if instance.node != victim.name}
    with busy_cores():
        began = time.monotonic()
        victim.kill_host()
        wait_until_all_run(others[0], agents, but=victim.name)
        took_s = time.monotonic() - began
    epochs = {instance.epoch for instance in running(others[0])}
    ended = [node.name for node in others if node.worker is None or node.worker.poll() is not None]
    stopped = len(before - epochs)
    record.add("killed", recovery_s=took_s, moved=agents - len(before))
    if ended or stopped:
        record.failures.append(f"{len(ended)} other workers and {stopped} other agents stopped")
    print(
        f"{agents - len(before)} agents lost their host, and all run again after {took_s:.1f} s; "
        f"workers that ended: {', '.join(ended) or 'none'}; other agents that stopped: {stopped}",
        flush=True,
    )
    for node in cluster.nodes:
        node.start_host()
    cluster.wait_for_leader()


def wait_until_all_run(node: LocalNode, agents: int, *, but: str = "") -> None:
    def all_run() -> bool:
        time.sleep(POLL_INTERVAL_S)
        with contextlib.suppress(MusterError):  # no leader answers now
            return sum(instance.node != but for instance in running(node)) == agents
        return False

    wait_for(all_run, START_TIMEOUT_S, "not all agents run")


def running(node: LocalNode) -> list[InstanceRow]:
    """All instances that run."""
    with node.client(60.0) as client:
        rows = client.call("programs.list").programs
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
