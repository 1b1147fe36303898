"""Replication of a large volume, and its effect on the lease (root).

Run as root by `make bench NAME=volume`. A program writes to random places of one large file, on a
host with a network and a disk of its own. First its whole directory goes to another host, then only
snapshots with the changes. Each worker tells systemd how much of its lease is left, at each
renewal. This process listens in the place of systemd.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import statistics
import sys
import threading
import time
from typing import Final

import psutil

from hostkit.cluster import Cluster
from hostkit.host import Host
from hostkit.lab import Lab
from hostkit.namespace import UNDER_SYSTEMD
from hostkit.waiting import until
from muster_protocol.control.programs import DataRow, Declared, DeclaredRules, DeclaredTask
from muster_protocol.programs.exchange import LEASE_S
from muster_protocol.programs.records import LIVE
from support.real_hosts import enter_sandbox
from testkit.service_manager import Manager

NAME: Final = "large"
VOLUME: Final = f"/srv/{NAME}"
STEP_TIMEOUT_S: Final = 600.0
SAMPLE_S: Final = 0.5
MIB: Final = 2**20

WRITER: Final = """
import os, random, sys, time
size = int(sys.argv[1])
file = os.open(os.environ["MUSTER_DATA"] + "/file", os.O_RDWR | os.O_CREAT)
while os.fstat(file).st_size < size:
    os.write(file, os.urandom(1 << 20))
while True:
    os.pwrite(file, os.urandom(4096), random.randrange(size // 4096) * 4096)
    time.sleep(0.01)
"""


class Leases:
    """The messages of one worker to systemd."""

    def __init__(self, host: Host) -> None:
        self.left_s: list[float] = []
        """How much was left of the lease at each renewal."""
        with host.network():
            self._manager = Manager(UNDER_SYSTEMD.partition("=")[2])
        threading.Thread(target=self._listen, daemon=True).start()

    def _listen(self) -> None:
        until = 0.0
        while True:
            with contextlib.suppress(TimeoutError):
                messages = self._manager.heard()
                now = time.monotonic()
                if "WATCHDOG_USEC" not in messages:  # such as the daemon's status
                    continue
                left_s = float(messages["WATCHDOG_USEC"]) / 1e6
                if left_s > LEASE_S:  # it runs nothing, so it has no lease
                    until = 0.0
                elif now + left_s > until + SAMPLE_S:  # else the same end is reported again
                    if until:
                        self.left_s.append(until - now)
                    until = now + left_s


class Costs:
    """The processes that carry the directory."""

    def __init__(self) -> None:
        self.cpu_s = collections.Counter[tuple[str, int]]()
        self.memory = collections.Counter[str]()

    def sample(self) -> None:
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                argv = process.cmdline()
                if "muster.volumes" in argv and VOLUME in argv:
                    role = argv[argv.index("muster.volumes") + 1]
                    used = process.cpu_times()
                    self.cpu_s[role, process.pid] = used.user + used.system
                    memory = process.memory_info().rss
                    self.memory[role] = max(self.memory[role], memory)

    def __str__(self) -> str:
        cpu_s = collections.Counter[str]()
        for (role, _), used in self.cpu_s.items():
            cpu_s[role] += used
        return ", ".join(
            f"{role}: {cpu_s[role]:.1f} s of CPU, {self.memory[role] / MIB:.0f} MiB"
            for role in sorted(cpu_s)
        )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--pictures", type=int, default=3)
    args = parser.parse_args()
    enter_sandbox("volume")
    with Lab() as lab:
        cluster = lab.namespaces(disk_bytes=(3 * args.mib + 500) * MIB)
        return measure(cluster, args.mib, args.pictures)


def measure(cluster: Cluster, mib: int, snapshots: int) -> int:
    leases = {host.name: Leases(host) for host in cluster}
    task = DeclaredTask(command=("python3", "-ISc", WRITER, str(mib * MIB)), data=VOLUME)
    files = [host.path(f"{VOLUME}/file") for host in cluster]

    def is_written():
        return any(f.exists() and f.stat().st_size >= mib * MIB for f in files)

    for replicas in (0, 1):
        program = Declared(task=task, data=DeclaredRules(every_s=5.0, copies=replicas))
        cluster.up.call("programs.put", name=NAME, program=program, replace=True)
        until(is_written, "the file is not written", STEP_TIMEOUT_S)
    costs = Costs()
    pauses = dict[int, float]()
    began = time.monotonic()
    first_s = 0.0

    def is_over() -> bool:
        nonlocal first_s
        time.sleep(SAMPLE_S)  # frequent samples would take CPU time from the copy
        costs.sample()
        if number := newest(row := data(cluster)):
            if not first_s:
                first_s = time.monotonic() - began
                print(f"first copy of {mib} MiB: after {first_s:.0f} s; {costs}", flush=True)
            pauses[number] = row.pause_s
        return len(pauses) > snapshots

    until(is_over, "not enough snapshots", STEP_TIMEOUT_S)
    print(f"{snapshots} snapshots more: {costs}")
    print(f"pauses: median {statistics.median(pauses.values()):.3f} s, "
          f"worst {max(pauses.values()):.3f} s")  # fmt: skip
    left_s = leases[data(cluster).node].left_s
    print(f"{len(left_s)} renewals of the lease; at least {min(left_s):.1f} of {LEASE_S:.0f} s "
          "were left each time")  # fmt: skip
    return 0 if min(left_s) > 0 else 1


def data(cluster: Cluster) -> DataRow:
    return cluster.up.call("programs.data", name=NAME).programs[0]


def newest(row: DataRow) -> int:
    """The number of the newest snapshot that another host has; 0 if there is none."""
    return max((h.mark.number for h in row.hosts if h.mark.number < LIVE), default=0)


if __name__ == "__main__":
    sys.exit(main())
