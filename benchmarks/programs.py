"""Failover of programs, and the cost of 200 of them (root).

Run as root by `make bench NAME=programs`. Three hosts, which are network namespaces, run musterd
and muster-worker. In each run, one fault hits the host of a program. The program itself writes down
when it runs (`beating.py`), so two instances at the same time show even if muster does not know of
them. The exit code is 1 if there were any, or if processes of an old instance were left behind.

The last part compares an empty cluster with one of 200 programs. There is no systemd on these
hosts. So each program has a small subreaper process (`muster.base.subreaper`), which makes starts
slower. The figures of the worker do not include the subreapers.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

import psutil

from hostkit.network import Lan, can_make_namespaces, cluster_on, lan
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster_protocol.control.programs import Declared, DeclaredTask, InstanceRow, ProgramsResult
from muster_protocol.errors import MusterError
from testkit.hosts import LanHost
from testkit.recording import Record, add_record_option, recording
from testkit.settled import SETTLE_S, is_whole

SIZE: Final = 3
NAME: Final = "beating"
PROGRAM: Final = Path(__file__).parent / "support" / "beating.py"

RECOVERY_TIMEOUT_S: Final = 60.0
"""The benchmark fails if the cluster needs longer to run a program, or to recover."""

WATCH_S: Final = 12.0
"""How long a program is watched that should run on. Another host would start it after 10 s."""

RESTART_S: Final = 1.0
"""After this time systemd starts a worker again (`RestartSec`)."""


class Bench:
    """A cluster whose hosts can be hurt."""

    def __init__(self, cluster: LocalCluster, network: Lan) -> None:
        self.cluster = cluster
        self._hosts = {node: LanHost(network, node) for node in cluster.nodes}

    def other(self, node: LocalNode) -> LocalNode:
        """A node that the fault of `node` does not hit."""
        return next(each for each in self.cluster.nodes if each is not node)

    # --- faults ---------------------------------------------------------------------------------

    def cut(self, node: LocalNode) -> None:
        self._hosts[node].isolate()

    def reconnect(self, node: LocalNode) -> None:
        self._hosts[node].reconnect()

    def kill_host(self, node: LocalNode) -> None:
        self._hosts[node].cut_power()

    def boot(self, node: LocalNode) -> None:
        self._hosts[node].boot()

    def restart_daemon(self, node: LocalNode) -> None:
        node.stop()
        node.start()

    def kill_worker(self, node: LocalNode) -> None:
        assert node.worker is not None
        node.worker.kill()
        node.worker.wait()
        time.sleep(RESTART_S)
        node.start_worker()

    def drain(self, node: LocalNode) -> None:
        with node.client() as client:
            client.call("hosts.drain", node=node.name)

    def undrain(self, node: LocalNode) -> None:
        with node.client() as client:
            client.call("hosts.undrain", node=node.name)

    def nothing(self, node: LocalNode) -> None:
        """The fault has ended by itself."""


@dataclass(frozen=True)
class Fault:
    """`begin` and `end` get the host of the program."""

    title: str
    begin: Callable[[Bench, LocalNode], None]
    end: Callable[[Bench, LocalNode], None]
    hits_leader: bool = False
    may_overlap: bool = False
    """Whether the program should not notice."""


FAULTS: Final = {
    "cut": Fault("host cut off", Bench.cut, Bench.reconnect),
    "killed": Fault("host killed", Bench.kill_host, Bench.boot),
    "leader": Fault("leader's host killed", Bench.kill_host, Bench.boot, hits_leader=True),
    "restart": Fault(
        "leader's `musterd` restarted",
        Bench.restart_daemon,
        Bench.nothing,
        hits_leader=True,
        may_overlap=True,
    ),
    "worker": Fault("worker killed, and started again after 1 s", Bench.kill_worker, Bench.nothing),
    "drain": Fault("host drained", Bench.drain, Bench.undrain),
}


@dataclass(frozen=True)
class InstanceSpan:
    """One instance, from its first to its last line."""

    epoch: int
    first: float
    last: float


class Diary:
    """What the instances have written."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._read_bytes = 0
        self._spans: dict[int, InstanceSpan] = {}
        path.touch()

    def spans(self) -> list[InstanceSpan]:
        """All instances so far, in the order of their epochs."""
        with self.path.open("rb") as file:
            file.seek(self._read_bytes)
            lines = file.read()
        self._read_bytes += len(lines)  # each line is written at once, so the last one is complete
        for line in lines.decode().splitlines():
            epoch = int(line.split()[0])
            at = float(line.split()[1])
            known = self._spans.get(epoch, InstanceSpan(epoch, at, at))
            self._spans[epoch] = InstanceSpan(epoch, min(known.first, at), max(known.last, at))
        return [self._spans[epoch] for epoch in sorted(self._spans)]

    def newest(self) -> int:
        """The epoch of the newest instance; 0 if none has run."""
        return max((run.epoch for run in self.spans()), default=0)

    def overlaps(self, since: int) -> int:
        """How many instances after the epoch `since` began before all earlier ones had ended."""
        runs = self.spans()
        return sum(
            run.epoch > since and any(earlier.last >= run.first for earlier in runs[:number])
            for number, run in enumerate(runs)
        )

    def left_behind(self) -> int:
        """How many processes there are of all instances but the newest one, with their
        subreapers."""
        newest = str(self.newest())
        found = 0
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.NoSuchProcess):
                is_ours = str(self.path) in process.cmdline()
                found += is_ours and process.environ().get("MUSTER_EPOCH") != newest
        return found


@dataclass(frozen=True)
class Run:
    """`recovery_s`: from the fault until a new instance ran; 0 if the old one went on."""

    recovery_s: float
    overlaps: int
    left_behind: int


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=20, help="of each fault")
    parser.add_argument("--faults", nargs="*", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--programs", type=int, default=200, help="0 leaves this part out")
    parser.add_argument("--idle", type=float, default=30.0, help="seconds of measuring their cost")
    add_record_option(parser)
    arguments = parser.parse_args()
    if not arguments.programs and arguments.idle != parser.get_default("idle"):
        parser.error("--idle has no effect with --programs 0")
    if not arguments.runs and arguments.faults != parser.get_default("faults"):
        parser.error("--faults has no effect with --runs 0")
    if arguments.record and not (arguments.runs and arguments.faults):
        parser.error("--record needs at least one run of a fault")
    if not can_make_namespaces():
        print("bench programs: needs root, iproute2 and network namespaces", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    is_well = True
    try:
        if arguments.runs and arguments.faults:
            with recording("programs", arguments) as record, hosts() as bench:
                is_well = faults(bench, arguments.faults, arguments.runs, record)
        if arguments.programs:
            with hosts() as bench:
                many(bench.cluster, arguments.programs, arguments.idle)
    except MusterError as error:
        print(f"bench programs: {error}", file=sys.stderr)
        return 1
    return 0 if is_well else 1


@contextlib.contextmanager
def hosts() -> Iterator[Bench]:
    """Three hosts that can run programs."""
    with (
        tempfile.TemporaryDirectory(prefix="muster-bench-") as directory,
        lan(f"programs-{os.getpid()}", SIZE) as network,
        cluster_on(network, Path(directory)) as cluster,
    ):
        for node in cluster.nodes:
            node.start_worker()
        settle(cluster)
        time.sleep(SETTLE_S)  # no request tells whether a node has settled
        yield Bench(cluster, network)


def settle(cluster: LocalCluster) -> None:
    """Wait until all nodes are healthy, and all hosts can run programs."""
    wait_for(lambda: is_whole(cluster), RECOVERY_TIMEOUT_S, "not all nodes are healthy")
    wait_for(
        lambda: len(programs(cluster.nodes[0]).hosts) == cluster.size,
        RECOVERY_TIMEOUT_S,
        "not all hosts can run programs",
    )


def programs(node: LocalNode) -> ProgramsResult:
    with node.client() as client:
        result: ProgramsResult = client.call("programs.list")
    return result


def declare(node: LocalNode, name: str, *command: str) -> None:
    with node.client() as client:
        program = Declared(task=DeclaredTask(command=command))
        client.call("programs.put", name=name, program=program)


# --- faults -------------------------------------------------------------------------------------


def faults(bench: Bench, names: list[str], runs: int, record: Record) -> bool:
    """Print a row for each fault. Returns whether no instances ran at the same time, and nothing
    was left behind."""
    diary = Diary(bench.cluster.directory / "diary")
    declare(bench.cluster.nodes[0], NAME, sys.executable, "-IS", str(PROGRAM), str(diary.path))
    print("| fault | runs | runs again after, median | worst | copies at the same time "
          "| processes left behind |\n|---|---:|---:|---:|---:|---:|", flush=True)  # fmt: skip
    for name in names:
        fault = FAULTS[name]
        done = []
        for number in range(1, runs + 1):
            done.append(once(bench, fault, diary))
            record.add(name, **asdict(done[-1]))
            print(f"{name} {number}: {done[-1]}", file=sys.stderr, flush=True)
        times = [run.recovery_s for run in done]
        overlaps = sum(run.overlaps for run in done)
        left = sum(run.left_behind for run in done)
        print(f"| {fault.title} | {runs} | {statistics.median(times):.1f} s | {max(times):.1f} s "
              f"| {overlaps} | {left} |", flush=True)  # fmt: skip
        if overlaps or left:
            record.failures.append(f"{fault.title}: {overlaps} overlaps, {left} processes left")
    return not record.failures


def once(bench: Bench, fault: Fault, diary: Diary) -> Run:
    """Hurt the program's host, and wait until the cluster has recovered."""
    leader = bench.cluster.wait_for_leader()
    host = leader if fault.hits_leader else bench.other(leader)
    since = diary.newest()
    place(host, diary)
    epoch = diary.newest()
    began = time.monotonic()
    fault.begin(bench, host)
    if fault.may_overlap:
        time.sleep(WATCH_S)
    else:
        wait_for(lambda: diary.newest() > epoch, RECOVERY_TIMEOUT_S, f"{NAME} does not run again")
    new = [run.first - began for run in diary.spans() if run.epoch > epoch]
    left_behind = diary.left_behind()
    fault.end(bench, host)
    settle(bench.cluster)
    return Run(min(new, default=0.0), diary.overlaps(since), left_behind)


def place(host: LocalNode, diary: Diary) -> None:
    """Move the program to that host, and wait until it runs there."""

    def is_there() -> bool:
        instances = [(instance.node, instance.epoch) for instance in running(host)]
        return instances == [(host.name, diary.newest())]

    wait_for(lambda: running(host), RECOVERY_TIMEOUT_S, f"{NAME} does not run")
    with host.client() as client:
        client.call("programs.move", name=NAME, to=host.name)
    wait_for(is_there, RECOVERY_TIMEOUT_S, f"{NAME} does not move to {host.name}")


# --- many programs ------------------------------------------------------------------------------


def many(cluster: LocalCluster, count: int, idle_s: float) -> None:
    """Print what musterd and the workers cost without programs and with `count` of them, and how
    long it takes to start these."""
    print("| programs | node | `musterd`: CPU | memory | worker: CPU | memory |\n"
          "|---:|---|---:|---:|---:|---:|", flush=True)  # fmt: skip
    cost(cluster, 0, idle_s)
    began = time.monotonic()
    for number in range(count):
        declare(cluster.nodes[0], f"sleeping-{number}", "sleep", "infinity")
    stored = time.monotonic()
    wait_for(
        lambda: len(running(cluster.nodes[0])) == count, RECOVERY_TIMEOUT_S, "not all programs run"
    )
    took = time.monotonic() - began
    time.sleep(SETTLE_S)
    cost(cluster, count, idle_s)
    spread = collections.Counter(instance.node for instance in running(cluster.nodes[0]))
    print(f"all {count} ran after {took:.1f} s; to declare them one by one took "
          f"{stored - began:.1f} s of that")  # fmt: skip
    print(f"copies on each host: {sorted(spread.values())}")


def running(node: LocalNode) -> list[InstanceRow]:
    """All instances that run."""
    instances = [instance for row in programs(node).programs for instance in row.copies]
    return [instance for instance in instances if instance.state == "running"]


def cost(cluster: LocalCluster, count: int, seconds: float) -> None:
    """Print a row for each node."""
    pairs = [(psutil.Process(n.pid), psutil.Process(worker_of(n).pid)) for n in cluster.nodes]
    before = [[cpu_s(process) for process in pair] for pair in pairs]
    time.sleep(seconds)
    for node, pair, used in zip(cluster.nodes, pairs, before, strict=True):
        cells = [
            f"{(cpu_s(process) - earlier) / seconds:.1%} | "
            f"{process.memory_info().rss / 2**20:.0f} MiB"
            for process, earlier in zip(pair, used, strict=True)
        ]
        print(f"| {count} | {ask(node, 'status').role} | {' | '.join(cells)} |", flush=True)


def worker_of(node: LocalNode) -> subprocess.Popen[bytes]:
    assert node.worker is not None
    return node.worker


def cpu_s(process: psutil.Process) -> float:
    """The CPU time of a process without its children."""
    used = process.cpu_times()
    return float(used.user + used.system)


if __name__ == "__main__":
    sys.exit(main())
