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
import statistics
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from databases.site import await_whole
from hostkit import faults
from hostkit.beats import Beats
from hostkit.cluster import Cluster, status_of
from hostkit.host import Host, Service
from hostkit.lab import Lab
from hostkit.namespace import WITHOUT_SYSTEMD, NamespaceHost
from hostkit.waiting import until
from muster_protocol.control.programs import Declared, DeclaredTask, InstanceRow
from support.real_hosts import enter_sandbox
from testkit.recording import Record, add_record_option, recording
from testkit.settled import SETTLE_S

NAME: Final = "beating"
PROGRAM: Final = Path(__file__).parent / "support" / "beating.py"

RECOVERY_TIMEOUT_S: Final = 60.0
"""The benchmark fails if the cluster needs longer to run a program, or to recover."""

WATCH_S: Final = 12.0
"""How long a program is watched that should run on. Another host would start it after 10 s."""

RESTART_S: Final = 1.0
"""After this time systemd starts a worker again (`RestartSec`)."""

Hosts = Cluster[NamespaceHost]


def restart_daemon(host: Host) -> None:
    host.stop(Service.DAEMON)
    host.start(Service.DAEMON)


def kill_worker(host: Host) -> None:
    with faults.dead(Service.WORKER)(host):
        time.sleep(RESTART_S)


RESTARTED_DAEMON: Final = faults.Fault("restart", restart_daemon, lambda _: None)
RESTARTED_WORKER: Final = faults.Fault("worker", kill_worker, lambda _: None)
DRAIN: Final = faults.Fault(
    "drain",
    lambda host: host.call("hosts.drain", node=host.name),
    lambda host: host.call("hosts.undrain", node=host.name),
)


class Case(NamedTuple):
    """The fault hits the host of the program."""

    title: str
    fault: faults.Fault
    hits_leader: bool = False


FAULTS: Final = {
    "cut": Case("host cut off", faults.PARTITION),
    "killed": Case("host killed", faults.POWER_CUT),
    "leader": Case("leader's host killed", faults.POWER_CUT, hits_leader=True),
    "restart": Case("leader's `musterd` restarted", RESTARTED_DAEMON, hits_leader=True),
    "worker": Case("worker killed, and started again after 1 s", RESTARTED_WORKER),
    "drain": Case("host drained", DRAIN),
}


class Run(NamedTuple):
    """`recovery_s`: from the fault until a new instance ran; 0 if the old one went on."""

    recovery_s: float
    overlaps: int
    left_behind: int


def newest(beats: Beats) -> int:
    """The epoch of the newest instance; 0 if none has run."""
    return max((run.epoch for run in beats.runs()), default=0)


def left_behind(beats: Beats) -> int:
    """How many processes there are of all instances but the newest one, with their subreapers."""
    epoch = str(newest(beats))
    found = 0
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.NoSuchProcess):
            is_ours = str(beats.path) in process.cmdline()
            found += is_ours and process.environ().get("MUSTER_EPOCH") != epoch
    return found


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
    enter_sandbox("programs")
    is_well = True
    if arguments.runs and arguments.faults:
        with recording("programs", arguments) as record, hosts() as cluster:
            is_well = hurt(cluster, arguments.faults, arguments.runs, record)
    if arguments.programs:
        with hosts() as cluster:
            many(cluster, arguments.programs, arguments.idle)
    return 0 if is_well else 1


@contextlib.contextmanager
def hosts() -> Iterator[Hosts]:
    with Lab() as lab:
        cluster = lab.namespaces(prefix=WITHOUT_SYSTEMD)
        await_whole(cluster)
        time.sleep(SETTLE_S)  # no request tells whether a node has settled
        yield cluster


def declare(host: Host, name: str, *command: str) -> None:
    host.call("programs.put", name=name, program=Declared(task=DeclaredTask(command=command)))


# --- faults -------------------------------------------------------------------------------------


def hurt(cluster: Hosts, names: list[str], runs: int, record: Record) -> bool:
    """Print a row for each fault. Returns whether no instances ran at the same time, and nothing
    was left behind."""
    beats = Beats(Path(cluster.up.shared, "beats"))
    declare(cluster.up, NAME, sys.executable, "-IS", str(PROGRAM), str(beats.path))
    print("| fault | runs | runs again after, median | worst | copies at the same time "
          "| processes left behind |\n|---|---:|---:|---:|---:|---:|", flush=True)  # fmt: skip
    for name in names:
        case = FAULTS[name]
        done = []
        for number in range(1, runs + 1):
            done.append(once(cluster, case, beats))
            record.add(name, **done[-1]._asdict())
            print(f"{name} {number}: {done[-1]}", file=sys.stderr, flush=True)
        times = [run.recovery_s for run in done]
        overlaps = sum(run.overlaps for run in done)
        left = sum(run.left_behind for run in done)
        print(f"| {case.title} | {runs} | {statistics.median(times):.1f} s | {max(times):.1f} s "
              f"| {overlaps} | {left} |", flush=True)  # fmt: skip
        if overlaps or left:
            record.failures.append(f"{case.title}: {overlaps} overlaps, {left} processes left")
    return not record.failures


def once(cluster: Hosts, case: Case, beats: Beats) -> Run:
    """Hurt the program's host, and wait until the cluster has recovered."""
    leader = cluster.leader()
    host = leader if case.hits_leader else cluster.without(leader)[0]
    overlaps = len(beats.overlaps())
    place(host, beats)
    epoch = newest(beats)
    began = time.monotonic()
    with case.fault(host):
        if case.fault is RESTARTED_DAEMON:
            time.sleep(WATCH_S)  # no second instance may start in this time
        else:
            until(lambda: newest(beats) > epoch, f"{NAME} does not run again", RECOVERY_TIMEOUT_S)
        new = [run.first - began for run in beats.runs() if run.epoch > epoch]
        left = left_behind(beats)
    await_whole(cluster)
    return Run(min(new, default=0.0), len(beats.overlaps()) - overlaps, left)


def place(host: Host, beats: Beats) -> None:
    """Move the program to that host, and wait until it runs there."""

    def is_there() -> bool:
        instances = [(instance.node, instance.epoch) for instance in running(host)]
        return instances == [(host.name, newest(beats))]

    until(lambda: running(host), f"{NAME} does not run", RECOVERY_TIMEOUT_S)
    host.call("programs.move", name=NAME, to=host.name)
    until(is_there, f"{NAME} does not move to {host}", RECOVERY_TIMEOUT_S)


# --- many programs ------------------------------------------------------------------------------


def many(cluster: Hosts, count: int, idle_s: float) -> None:
    """Print what musterd and the workers cost without programs and with `count` of them, and how
    long it takes to start these."""
    print("| programs | node | `musterd`: CPU | memory | worker: CPU | memory |\n"
          "|---:|---|---:|---:|---:|---:|", flush=True)  # fmt: skip
    cost(cluster, 0, idle_s)
    began = time.monotonic()
    for number in range(count):
        declare(cluster.up, f"sleeping-{number}", "sleep", "infinity")
    stored = time.monotonic()
    until(lambda: len(running(cluster.up)) == count, "not all programs run", RECOVERY_TIMEOUT_S)
    took = time.monotonic() - began
    time.sleep(SETTLE_S)
    cost(cluster, count, idle_s)
    spread = collections.Counter(instance.node for instance in running(cluster.up))
    print(f"all {count} ran after {took:.1f} s; to declare them one by one took "
          f"{stored - began:.1f} s of that")  # fmt: skip
    print(f"copies on each host: {sorted(spread.values())}")


def running(host: Host) -> list[InstanceRow]:
    """All instances that run."""
    instances = [each for row in host.call("programs.list").programs for each in row.copies]
    return [instance for instance in instances if instance.state == "running"]


def cost(cluster: Hosts, count: int, seconds: float) -> None:
    """Print a row for each node."""
    pairs = [(psutil.Process(x.node.pid), psutil.Process(x.node.worker.pid)) for x in cluster]
    before = [[cpu_s(process) for process in pair] for pair in pairs]
    time.sleep(seconds)  # the CPU time is measured for this long
    for host, pair, used in zip(cluster, pairs, before, strict=True):
        cells = [
            f"{(cpu_s(process) - earlier) / seconds:.1%} | "
            f"{process.memory_info().rss / 2**20:.0f} MiB"
            for process, earlier in zip(pair, used, strict=True)
        ]
        print(f"| {count} | {status_of(host).role} | {' | '.join(cells)} |", flush=True)


def cpu_s(process: psutil.Process) -> float:
    """The CPU time of a process without its children."""
    used = process.cpu_times()
    return float(used.user + used.system)


if __name__ == "__main__":
    sys.exit(main())
