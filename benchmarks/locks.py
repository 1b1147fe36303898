"""Failover of a lock, and whether two holders ever overlap (root).

Run as root by `make bench NAME=locks`. Three hosts, which are network namespaces, run musterd. In
each run, a command holds a lock on one host, another one waits on the next host, and a fault hits
the first. The commands themselves write down when they run (`beating.py`). Afterwards, the first
host is well again, so a command that was only paused would show. The exit code is 1 if two commands
ran at a time, or if a write under the old lease succeeded.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from hostkit.beats import Beats
from hostkit.network import Lan, can_make_namespaces, cluster_on, lan
from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from muster_protocol.errors import MusterError
from muster_protocol.store.commands import Condition, Put
from muster_protocol.store.leases import LEASES
from programs import PROGRAM, newest
from testkit.settled import is_whole

SIZE: Final = 3
NAME: Final = "bench"
RECOVERY_TIMEOUT_S: Final = 60.0
"""The benchmark fails if anything takes longer."""

AFTER_S: Final = 0.5
"""How long the old holder is watched when its host is well again."""

COMMAND: Final = f'MUSTER_EPOCH=$MUSTER_FENCING_TOKEN exec {sys.executable} -IS {PROGRAM} "$0"'


class Host:
    """A host, and the client on it that holds the lock."""

    def __init__(self, network: Lan, number: int, node: LocalNode, beats: Beats) -> None:
        self._network = network
        self._number = number
        self.node = node
        argv = (
            sys.executable,
            "-m",
            "muster.control.cli.main",
            "--socket",
            str(node.socket),
            "lock",
        )
        command = ("sh", "-c", COMMAND, str(beats.path))
        self.client = subprocess.Popen([*argv, NAME, "--", *command], stderr=subprocess.DEVNULL)
        self._stopped: list[psutil.Process] = []

    def lease(self) -> str:
        """The lease of the running command."""
        for process in psutil.Process(self.client.pid).children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):
                if lease := process.environ().get("MUSTER_LEASE"):
                    return lease
        return ""

    def end(self) -> None:
        self.client.terminate()

    def kill(self) -> None:
        self.client.kill()

    def cut(self) -> None:
        self._network.cut(self._number)

    def stop_client(self) -> None:
        self._stop([self.client.pid])

    def stop_all(self) -> None:
        family = psutil.Process(self.client.pid).children(recursive=True)
        self._stop([self.node.pid, self.client.pid, *(process.pid for process in family)])

    def _stop(self, pids: list[int]) -> None:
        self._stopped = [psutil.Process(pid) for pid in pids]
        for process in self._stopped:
            process.suspend()

    def cure(self) -> None:
        """End every fault."""
        self._network.heal(self._number)
        for process in self._stopped:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.resume()


@dataclass(frozen=True)
class Fault:
    title: str
    begin: Callable[[Host], None]
    hits_leader: bool = False


FAULTS: Final = {
    "ended": Fault("`muster lock` gets SIGTERM", Host.end),
    "killed": Fault("`muster lock` gets SIGKILL", Host.kill),
    "stopped": Fault("`muster lock` gets SIGSTOP", Host.stop_client),
    "paused": Fault("all processes of its host get SIGSTOP", Host.stop_all),
    "cut": Fault("its host is cut off", Host.cut),
    "leader": Fault("its host is cut off, which led the cluster", Host.cut, hits_leader=True),
}


@dataclass(frozen=True)
class Run:
    """`next_s`: from the fault until the next command ran."""

    next_s: float
    overlaps: int
    was_refused: bool


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=10, help="of each fault, at most")
    parser.add_argument("--within", type=float, default=300.0, help="begin no run after so long")
    parser.add_argument("--faults", nargs="*", choices=FAULTS, default=list(FAULTS))
    arguments = parser.parse_args()
    if not can_make_namespaces():
        print("bench locks: needs root, iproute2 and network namespaces", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    done: dict[str, list[Run]] = {name: [] for name in arguments.faults}
    until = time.monotonic() + arguments.within
    try:
        with hosts() as (cluster, network):
            for _ in range(arguments.runs):
                for name in arguments.faults:
                    if time.monotonic() < until:
                        done[name].append(once(cluster, network, FAULTS[name]))
                        print(f"{name}: {done[name][-1]}", file=sys.stderr, flush=True)
    except MusterError as error:
        print(f"bench locks: {error}", file=sys.stderr)
        return 1
    return 0 if report(done) else 1


def report(done: dict[str, list[Run]]) -> bool:
    """Print a row for each fault. Returns whether all is well."""
    print("| what happens to the holder | runs | the next one runs after, median | worst "
          "| two at a time | old lease refused |\n|---|---:|---:|---:|---:|---:|")  # fmt: skip
    for name, runs in done.items():
        if runs:
            times = [run.next_s for run in runs]
            print(f"| {FAULTS[name].title} | {len(runs)} | {statistics.median(times):.1f} s "
                  f"| {max(times):.1f} s | {sum(run.overlaps for run in runs)} "
                  f"| {sum(run.was_refused for run in runs)} |")  # fmt: skip
    return all(run.was_refused and not run.overlaps for runs in done.values() for run in runs)


@contextlib.contextmanager
def hosts() -> Iterator[tuple[LocalCluster, Lan]]:
    with (
        tempfile.TemporaryDirectory(prefix="muster-bench-") as directory,
        lan(f"locks-{os.getpid()}", SIZE) as network,
        cluster_on(network, Path(directory)) as cluster,
    ):
        yield cluster, network


def once(cluster: LocalCluster, network: Lan, fault: Fault) -> Run:
    """Hurt the holder, and wait until the next one works."""
    wait_for(lambda: is_whole(cluster), RECOVERY_TIMEOUT_S, "not all nodes are healthy")
    leader = cluster.wait_for_leader()
    first = next(node for node in cluster.nodes if (node is leader) == fault.hits_leader)
    second = next(node for node in cluster.nodes if node not in (first, leader))
    beats = Beats(cluster.directory / f"beats-{time.monotonic()}")
    begun: list[Host] = []
    try:
        for node in (first, second):
            begun.append(Host(network, cluster.nodes.index(node) + 1, node, beats))
            wait_for(
                lambda: claims(second) == len(begun) and newest(beats),
                RECOVERY_TIMEOUT_S,
                "no claim",
            )
        holder = begun[0]
        lease = begun[0].lease()
        old = newest(beats)
        began = time.monotonic()
        fault.begin(holder)
        wait_for(lambda: newest(beats) > old, RECOVERY_TIMEOUT_S, "nobody has the lock")
        next_s = beats.runs()[-1].first - began
        was_refused = not may_write(second, lease)
        holder.cure()
        holder.client.wait(RECOVERY_TIMEOUT_S)
        time.sleep(AFTER_S)
        return Run(next_s, len(beats.overlaps()), was_refused)
    finally:
        for host in begun:
            host.cure()
            host.end()
            host.client.wait(RECOVERY_TIMEOUT_S)


def claims(node: LocalNode) -> int:
    """How many clients have the lock or wait for it."""
    with node.client() as client:
        return sum(len(lock.claims) for lock in client.locks(NAME))


def may_write(node: LocalNode, lease: str) -> bool:
    """Whether a write succeeds that names this lease."""
    condition = Condition(LEASES + lease, "revision", ">", 0)
    with node.client() as client:
        return client.kv.transact([condition], then=[Put("bench", b"")]).succeeded


if __name__ == "__main__":
    sys.exit(main())
