"""CPU time, memory and packets of an idle node, compared with serf.

Run by `make bench NAME=idle`. It gives figures of docs/trust/benchmarks.md. Each round starts three
nodes, three of the earlier release and three serf agents, and all nine idle in the same seconds.
After the rounds, the leader of a new cluster is killed twenty times.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import functools
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster.node.commands.tour import state_of
from muster_protocol.control.store import KvPutParams
from muster_protocol.errors import MusterError
from support.etcd_cluster import missing
from support.serf_cluster import serf_cluster, serf_version
from support.turns import RELEASE, Figures, compiled_release, medians, print_ratios, three_nodes
from testkit.recording import add_record_option, recording
from testkit.settled import is_whole, settled_cluster

SETTLE_S = 10.0
POLL_INTERVAL_S = 1.0
"""The time between two polls of the threads. The kernel forgets the switches of one that ends."""

COMPARED = {"cpu": "CPU", "rss_mib": "RSS", "wakeups": "wake-ups"}
COLUMNS = {
    "cpu": "CPU %",
    "leader_cpu": "the leader's",
    "follower_cpu": "a follower's",
    "rss_mib": "RSS MiB",
    "wakeups": "wake-ups/s",
    "packets_sent": "packets/s",
    "bytes_sent": "packet B/s",
}


def is_failed(node: LocalNode, others: list[LocalNode]) -> bool:
    """Whether all `others` consider the node failed."""
    return all(state_of(other, node.name) == "failed" for other in others)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--idle", type=float, default=60.0, help="seconds of idling in each round")
    parser.add_argument("--kills", type=int, default=20, help="of the leader; 0 leaves them out")
    add_record_option(parser)
    arguments = parser.parse_args()
    if lacking := missing({"serf": "serf"}):
        print(f"bench idle: {lacking}", file=sys.stderr)
        return 1
    try:
        with (
            recording("idle", arguments, round_s=arguments.idle) as record,
            compiled_release() as release,
        ):
            rounds = [one_round(release, arguments.idle) for _ in range(arguments.rounds)]
            record.versions["serf"] = serf_version()
            for each in rounds:
                for side in ("muster", "serf"):
                    record.add("idle", side, **each[side])
        report({side: [each[side] for each in rounds] for side in rounds[0]}, arguments)
        if arguments.kills:
            with settled_cluster(3, network="127.0.77", settle_s=SETTLE_S) as cluster:
                status_time(cluster)
                kills(cluster, arguments.kills)
    except MusterError as error:
        print(f"bench idle: {error}", file=sys.stderr)
        return 1
    return 0


def one_round(release: Path, seconds: float) -> dict[str, Figures]:
    """Measure each side while no client asks for anything. Each figure is the mean of its nodes."""
    with (
        tempfile.TemporaryDirectory(prefix="muster-bench-") as directory,
        serf_cluster(Path(directory), "127.0.82") as agents,
        three_nodes(Path(directory, "muster"), "127.0.77") as ours,
        three_nodes(Path(directory, RELEASE), "127.0.81", release) as earlier,
    ):
        time.sleep(SETTLE_S)
        clusters = {"muster": ours, RELEASE: earlier}
        nodes = [*ours.nodes, *earlier.nodes]
        before = [counters(node) for node in nodes]
        started = time.monotonic()
        used = usage([*(node.pid for node in nodes), *agents], seconds)
        for node, counted in zip(nodes, before, strict=True):
            counts = counters(node)
            took = time.monotonic() - started
            for name in ("packets_sent", "bytes_sent"):
                used[node.pid][name] = (counts[name] - counted[name]) / took
        found = {}
        for side, cluster in clusters.items():
            mean = means([used[node.pid] for node in cluster.nodes])
            leader = used[cluster.wait_for_leader().pid]["cpu"]
            follower = (3 * mean["cpu"] - leader) / 2
            found[side] = {**mean, "leader_cpu": leader, "follower_cpu": follower}
        return {**found, "serf": means([used[pid] for pid in agents])}


def means(nodes: list[Figures]) -> Figures:
    return {name: statistics.fmean(node[name] for node in nodes) for name in nodes[0]}


def usage(pids: list[int], seconds: float) -> dict[int, Figures]:
    """Watch these processes for so long. `cpu`: percent of one core. `wakeups`: in a second."""
    before = {pid: (cpu_seconds(pid), switches(pid)) for pid in pids}
    threads = {pid: dict(counted) for pid, (_, counted) in before.items()}
    started = time.monotonic()
    while (took := time.monotonic() - started) < seconds:
        time.sleep(min(POLL_INTERVAL_S, seconds - took))
        for pid in pids:
            threads[pid].update(switches(pid))
    return {
        pid: {
            "cpu": (cpu_seconds(pid) - cpu) / took * 100,
            "rss_mib": psutil.Process(pid).memory_info().rss / 2**20,
            "wakeups": (sum(threads[pid].values()) - sum(counted.values())) / took,
        }
        for pid, (cpu, counted) in before.items()
    }


def cpu_seconds(pid: int) -> float:
    """Read the CPU clock of a process. It counts nanoseconds, and includes threads that have ended.
    The ticks of /proc/PID/stat are too coarse for an idle process. Errors: OSError."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    return time.clock_gettime(clock.value)


def switches(pid: int) -> dict[str, int]:
    """The voluntary context switches of each thread: how often it went to sleep."""
    counted = {}
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            status = (thread / "status").read_text()
            counted[thread.name] = int(re.findall(r"\nvoluntary_ctxt_switches:\s+(\d+)", status)[0])
    return counted


def report(runs: dict[str, list[Figures]], arguments: argparse.Namespace) -> None:
    print(
        f"three nodes each on loopback, {os.cpu_count()} cores, all idle in the same seconds; "
        f"the mean of a side's nodes; medians of {arguments.rounds}, {arguments.idle:g} s each"
    )
    print(f"\n| side | {' | '.join(COLUMNS.values())} |\n|---|{'---:|' * len(COLUMNS)}")
    for side, rounds in runs.items():
        got = medians(rounds)
        cells = [f"{got[name]:.2f}" if name in got else "" for name in COLUMNS]
        print(f"| {side} | {' | '.join(cells)} |")
    print()
    print_ratios("an idle node", runs, COMPARED)


def counters(node: LocalNode) -> dict[str, int]:
    counted: dict[str, int] = ask(node, "info").statistics["packets"]
    return counted


def status_time(cluster: LocalCluster) -> None:
    """Compare the duration of `muster status` with that of `python -c pass`, in turn."""
    muster = Path(sys.executable).with_name("muster")
    ours = [str(muster), "--socket", str(cluster.nodes[0].socket), "status"]
    bare = [sys.executable, "-c", "pass"]
    ratios = []
    times = []
    for _ in range(15):
        took_ours = timed(ours)
        took_bare = timed(bare)
        ratios.append(took_ours / took_bare)
        times.append((took_ours * 1000, took_bare * 1000))
    ours_ms, bare_ms = (statistics.median(column) for column in zip(*times, strict=True))
    print(
        f"muster status: {ours_ms:.0f} ms, python -c pass: {bare_ms:.0f} ms (medians of 15), "
        f"ratio median {statistics.median(ratios):.1f}, worst {max(ratios):.1f}"
    )


def timed(command: list[str]) -> float:
    started = time.monotonic()
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - started


def kills(cluster: LocalCluster, count: int) -> None:
    """Kill the leader `count` times. Print how long it takes until the next write succeeds, and
    until both others show the old leader as failed."""
    writes: list[float] = []
    failures: list[float] = []
    for number in range(count):
        leader = cluster.wait_for_leader(30.0)
        wait_for(lambda: is_whole(cluster), 30.0, "not whole")
        others = [node for node in cluster.nodes if node is not leader]
        with others[0].client(20.0) as client:
            client.call("kv.put", KvPutParams(key="warm", value=b"1"))
            started = time.monotonic()
            leader.kill()
            client.call("kv.put", KvPutParams(key=f"kill{number}", value=b"1"))
            writes.append(time.monotonic() - started)
        wait_for(functools.partial(is_failed, leader, others), 30.0, "not failed")
        failures.append(time.monotonic() - started)
        leader.start()
    for what, values in (("next acknowledged write", writes), ("failed on all others", failures)):
        print(
            f"SIGKILL of the leader to {what}: median {statistics.median(values):.2f} s, "
            f"worst {max(values):.2f} s ({count} runs)"
        )


if __name__ == "__main__":
    sys.exit(main())
