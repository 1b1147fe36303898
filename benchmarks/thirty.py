"""Thirty real nodes: the start, a split, and the death of the leader.

Run by `make bench NAME=thirty`, as root with nftables. `muster dev` runs in a network namespace of
its own, with 100 programs and a keyed class. After each event, the benchmark waits until every node
says HEALTHY, each program has exactly one process, and an agent of each host answers. Then it
measures the quiet cluster. It fails if that does not happen, or does not last.
"""

from __future__ import annotations

import argparse
import collections
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import psutil

import muster
from muster.node.commands.local_cluster import wait_for
from testkit.recording import Record, add_record_option, recording

RECOVERY_TIMEOUT_S = 600.0
CALL_TIMEOUT_S = 300.0
"""So that a slow recovery is measured, too."""
SPLIT_S = 60.0
MARK = "86400"
"""The first argument of the programs' `sleep`. The second one is their number."""

COUNTER = """
import msgspec
import muster

class State(msgspec.Struct):
    total: int = 0

class Counter(muster.Agent):
    keyed = True
    state: State

    @muster.action
    def add(self) -> int:
        self.state.total += 1
        return self.state.total
"""


class Cluster:
    def __init__(
        self, directory: Path, size: int, programs: int, idle_s: float, record: Record
    ) -> None:
        self.idle_s = idle_s
        self.record = record
        self.directory = directory
        self.names = [f"n{number}" for number in range(1, size + 1)]
        self.programs = programs
        self.counts: collections.Counter[str] = collections.Counter()

    def report(self, event: str, **figures: float) -> None:
        self.record.add(event, **figures)
        print(event, *(f"{name}={value:.1f}" for name, value in figures.items()), flush=True)

    def command(self, *argv: str) -> None:
        socket = {"MUSTER_SOCKET": str(self.directory / self.names[-1] / "muster.sock")}
        line = [sys.executable, "-m", "muster.control.cli.main", *argv]
        subprocess.run(line, env=os.environ | socket, check=True, stdout=subprocess.DEVNULL)

    def client(self, name: str) -> muster.Client:
        return muster.Client(str(self.directory / name / "muster.sock"), timeout_s=60)

    def status(self, name: str):
        with self.client(name) as client:
            return client.call("status")

    def leader(self) -> str:
        return next(name for name in self.names if self.status(name).role == "leader")

    def processes(self) -> list[psutil.Process]:
        """All processes in this network namespace."""
        ours = Path("/proc/self/ns/net").readlink()
        found = []
        for process in psutil.process_iter(["cmdline"]):
            try:
                if Path(f"/proc/{process.pid}/ns/net").readlink() == ours:
                    found.append(process)
            except OSError:  # it has ended, or is a thread of the kernel
                continue
        return found

    def daemons(self) -> dict[str, psutil.Process]:
        return {
            Path(line[-1]).parent.name: process
            for process in self.processes()
            if (line := process.info["cmdline"])[-4:-1] == ["-m", "muster", "--config"]
        }

    def all_run_once(self) -> bool:
        lines = [process.info["cmdline"] for process in self.processes()]
        numbers = sorted(int(line[2]) for line in lines if line[:2] == ["sleep", MARK])
        return numbers == list(range(self.programs))

    def is_healthy(self) -> bool:
        return all(self.status(name).word == "HEALTHY" for name in self.names)

    def call_agents(self) -> None:
        """Call 300 agents, which reach all shards, and compare the answers with our own counts."""
        with self.client(self.names[-1]) as client:
            for key in map(str, range(300)):
                self.counts[key] += 1
                total = client.agent(f"counter/{key}").call("add", timeout_s=CALL_TIMEOUT_S)
                assert total == self.counts[key]


def slowly(condition: Callable[[], bool]) -> Callable[[], bool]:
    """The condition with a pause, so that polling takes little from the cluster."""

    def check() -> bool:
        time.sleep(1.0)  # the period of the poll
        return condition()

    return check


def tcp() -> dict[str, int]:
    lines = Path("/proc/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return dict(zip(names[1:], map(int, values[1:]), strict=True))


def cpu_s(processes: list[psutil.Process]) -> dict[int, float]:
    return {each.pid: sum(each.cpu_times()[:2]) for each in processes}


def settle(cluster: Cluster, event: str, since: float, then: Callable[[], None]) -> None:
    """Wait for a sound cluster, and report its figures. `then` follows once all runs again."""
    wait_for(slowly(cluster.all_run_once), RECOVERY_TIMEOUT_S, "not each program has one process")
    running_s = time.monotonic() - since
    cluster.call_agents()
    answering_s = time.monotonic() - since
    then()
    wait_for(slowly(cluster.is_healthy), RECOVERY_TIMEOUT_S, "the cluster is not healthy")
    healthy_s = time.monotonic() - since
    cluster.report(event, recovery_s=running_s, answering_s=answering_s, healthy_s=healthy_s)
    time.sleep(cluster.idle_s)  # hosts that have come back get shards and connections
    processes = cluster.processes()
    daemons = cluster.daemons()
    leader = cluster.leader()
    before = cpu_s(processes)
    opened = tcp()["PassiveOpens"]
    time.sleep(cluster.idle_s)  # the measured interval
    after = cpu_s(processes)
    counters = tcp()
    percent = {pid: 100 * (after[pid] - before[pid]) / cluster.idle_s for pid in before}
    others = statistics.median(percent[each.pid] for each in daemons.values())
    figures = {
        "connections": counters["CurrEstab"] // 2,
        "connects_per_s": (counters["PassiveOpens"] - opened) / cluster.idle_s,
        "leader_cpu": percent[daemons[leader].pid],
        "leader_mib": daemons[leader].memory_info().rss / 2**20,
        "median_cpu": others,
        "total_cpu": sum(percent.values()),
    }
    cluster.report(event, **figures)
    assert cluster.is_healthy(), "it has not stayed healthy"
    assert cluster.all_run_once(), "a program has not stayed"


def split(cluster: Cluster) -> None:
    """Isolate the leader and the last third of the hosts."""
    names = {cluster.leader(), *cluster.names[-(len(cluster.names) // 3) :]}
    side = "{" + ",".join(f"127.0.0.{name[1:]}" for name in names) + "}"
    rules = [
        "add table ip split",
        "add chain ip split in { type filter hook input priority 0; }",
        f"add rule ip split in ip saddr {side} ip daddr != {side} drop",
        f"add rule ip split in ip saddr != {side} ip daddr {side} drop",
    ]
    subprocess.run(["nft", ";".join(rules)], check=True)
    time.sleep(SPLIT_S)  # the length of the split
    assert not any(cluster.status(name).standing == "quorate" for name in names), "no split"
    subprocess.run(["nft", "delete table ip split"], check=True)


def measure(cluster: Cluster) -> None:
    directory = cluster.directory
    began = time.monotonic()
    cluster.command("dev", "-n", str(len(cluster.names)), "--dir", str(directory), "--detach")
    try:
        print(f"`muster dev` took {time.monotonic() - began:.0f} s\n")
        table = '[p{0}]\ncommand = ["sleep", "{1}", "{0}"]\n'.format
        (directory / "p.toml").write_text("".join(table(n, MARK) for n in range(cluster.programs)))
        (directory / "counter.py").write_text(COUNTER)
        began = time.monotonic()
        cluster.command("apply", str(directory / "p.toml"), "--yes", "--timeout", "300s")
        cluster.command("run", str(directory / "counter.py"), "--timeout", "300s")
        settle(cluster, "deployed", began, lambda: None)
        split(cluster)
        settle(cluster, "healed", time.monotonic(), lambda: None)
        leader = cluster.leader()
        cluster.command("dev", "kill", leader)
        revive = ("dev", "revive", leader)
        settle(cluster, "killed", time.monotonic(), lambda: cluster.command(*revive))
    finally:
        cluster.command("dev", "stop")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=30)
    parser.add_argument("--programs", type=int, default=100)
    parser.add_argument(
        "--idle", type=float, default=30.0, help="seconds of rest, then of measuring"
    )
    parser.add_argument("--dir", help="keep the nodes' files and logs here")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    add_record_option(parser)
    args = parser.parse_args()
    if not args.inside:
        return subprocess.call(["unshare", "--net", sys.executable, *sys.argv, "--inside"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with (
        recording("thirty", args, round_s=args.idle) as record,
        tempfile.TemporaryDirectory(prefix="muster-") as temporary,
    ):
        measure(Cluster(Path(args.dir or temporary), args.nodes, args.programs, args.idle, record))
    return 0


if __name__ == "__main__":
    sys.exit(main())
