"""Inject faults into the hosts of real daemons, and check that each causes an alert in time.

Run as root by `make acceptance NAME=health`. The full form takes 45 minutes, because a forecast
looks at the last 20, and at as many before. Each of five hosts is a network namespace with a small
disk and a wall clock of its own, and is hurt in one way. All faults happen at the same time, and
the last host reports what it knows of them. One host is a control group, too, so that it alone
waits for its processors. All share the machine's memory, and see that it leaks.

A fault ends when a problem is reported. What leaks takes the same amount each second, so it is
known how long the rest would have lasted. The exit code is 1 if a fault caused no problem.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar, Final

import psutil

from acceptance.catalog import require
from acceptance.fast_clock import fast_clock
from hostkit.control_groups import delegated
from hostkit.disks import BALLAST
from muster.node.commands.local_cluster import LocalNode, ask, die_with_parent, wait_for
from muster_protocol.control.alerts import AlertsResult, ProblemRow
from muster_protocol.errors import MusterError
from muster_protocol.units import format_duration
from nemesis.hosts import Hosts, Shape, hosts
from testkit.settled import is_whole

MINUTE: Final = 60.0
QUIET_S: Final = 21 * MINUTE
"""How long the daemons know a host before it leaks."""

FAST_LASTS_S: Final = 5 * MINUTE
"""How long a fault may go unnoticed with `--fast`."""

STEP_S: Final = 1.0


class Fault:
    """One way to hurt a host."""

    title: ClassVar[str]
    key: ClassVar[str]
    """Of the problem that should begin."""
    begins_s: ClassVar[float] = 0.0
    """After the start of the cluster."""
    lasts_s: float = 25 * MINUTE
    leaks: ClassVar[bool] = False
    """Whether something is used up after `lasts_s`."""

    def __init__(self, made: Hosts, node: LocalNode, group: Path) -> None:
        """`group`: the control group of the host that has one."""
        self.hosts = made
        self.node = node
        self.group = group
        self.has_begun = False
        self.is_found = False

    def begin(self) -> None:
        """Hurt the host."""

    def leak(self, fraction: float) -> None:
        """Use up so much of what was free at the beginning. Called each second."""

    def end(self) -> None:
        """End what `begin` and `leak` have done."""


class Disk(Fault):
    title = "a disk fills up"
    key = "disk"
    begins_s = QUIET_S
    lasts_s = 40 * MINUTE
    leaks = True

    def begin(self) -> None:
        self._disk = self.node.directory / "state"
        self._free = shutil.disk_usage(self._disk).free

    def leak(self, fraction: float) -> None:
        with (
            (self._disk / BALLAST).open("ab", buffering=0) as ballast,
            contextlib.suppress(OSError),
        ):
            ballast.write(b"\0" * max(0, int(fraction * self._free) - ballast.tell()))

    def end(self) -> None:
        self.hosts.of[self.node].free_disk()


class Descriptors(Fault):
    """A client opens connections, and never closes them."""

    title = "`musterd` runs out of descriptors"
    key = "daemon.files"
    begins_s = QUIET_S
    lasts_s = 40 * MINUTE
    leaks = True
    limit: Final = 512

    def begin(self) -> None:
        self._opened = contextlib.ExitStack()
        self._count = 0
        _, most = resource.prlimit(self.node.pid, resource.RLIMIT_NOFILE)
        resource.prlimit(self.node.pid, resource.RLIMIT_NOFILE, (self.limit, most))
        self._free = self.limit - psutil.Process(self.node.pid).num_fds()

    def leak(self, fraction: float) -> None:
        while self._count < fraction * self._free:
            self._count += 1
            self._opened.enter_context(self.node.client()).call("status")

    def end(self) -> None:
        self._opened.close()


class Memory(Fault):
    """This process takes it, and at most 8 GiB."""

    title = "memory leaks"
    key = "memory"
    begins_s = QUIET_S
    lasts_s = 60 * MINUTE
    leaks = True

    def begin(self) -> None:
        self._taken: list[bytes] = []
        self._size = 0
        self._free = psutil.virtual_memory().available

    def leak(self, fraction: float) -> None:
        more = min(int(fraction * self._free), 8 * 2**30) - self._size
        if more > 0:
            self._taken.append(b"x" * more)
            self._size += more

    def end(self) -> None:
        self._taken.clear()


class Processors(Fault):
    title = "`stress-ng` takes the CPU, at nice 19"
    key = "cpu"

    def begin(self) -> None:
        loops = str(2 * (os.cpu_count() or 1))
        stress = ["nice", "-n", "19", "stress-ng", "--quiet", "--cpu", loops, "--timeout", "30m"]
        self._stress = subprocess.Popen([*inside(self.group), *stress], preexec_fn=die_with_parent)

    def end(self) -> None:
        self._stress.terminate()
        self._stress.wait()


class Packets(Fault):
    title = "20 % of the packets to a host are lost"
    key = "network.lost"

    def begin(self) -> None:
        self.hosts.network.lose_packets(self.hosts.number(self.node), percent=20)

    def end(self) -> None:
        self.hosts.network.hear(self.hosts.number(self.node))


class Clock(Fault):
    title = "a clock steps by a minute"
    key = "clock"

    def begin(self) -> None:
        self.hosts.clocks[self.node.name].set(60)

    def end(self) -> None:
        self.hosts.clocks[self.node.name].set(0)


FAULTS: Final[dict[str, tuple[int, type[Fault]]]] = {
    "disk": (0, Disk),
    "descriptors": (1, Descriptors),
    "clock": (2, Clock),
    "packets": (3, Packets),
    "memory": (4, Memory),
    "cpu": (3, Processors),
}
"""By name, with the number of the host."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default=",".join(FAULTS), help="names, with commas between them")
    parser.add_argument("--fast", action="store_true", help="with `fast_clock`; not for leaks")
    arguments = parser.parse_args()
    names = arguments.only.split(",")
    if unknown := [name for name in names if name not in FAULTS]:
        parser.error(f"no such fault: {', '.join(unknown)}; there are {', '.join(FAULTS)}")
    if arguments.fast and (leaks := [name for name in names if FAULTS[name][1].leaks]):
        parser.error(f"--fast does not work with leaks: {', '.join(leaks)}")
    require("health")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    shape = Shape(5, 5, 300.0)
    try:
        with (
            tempfile.TemporaryDirectory(prefix="muster-bench-") as directory,
            delegated() as group,
            hosts(Path(directory), shape) as made,
        ):
            contain(made.nodes[FAULTS["cpu"][0]], group)
            fast = fast_clock(Path(directory)) if arguments.fast else ()
            for node in made.nodes:
                node.prefix += fast
                made.start(node)
            wait_for(lambda: is_whole(made.cluster), MINUTE, "not all nodes are healthy")
            chosen = [FAULTS[name] for name in names]
            faults = [fault(made, made.nodes[number], group) for number, fault in chosen]
            for fault in faults if fast else ():
                fault.lasts_s = FAST_LASTS_S
            return run(made, faults)
    except MusterError as error:
        print(f"health: {error}", file=sys.stderr)
        return 1


def inside(group: Path) -> tuple[str, ...]:
    """The beginning of a command line that runs in this control group."""
    return ("sh", "-c", f'echo $$ > {group}/cgroup.procs && exec "$@"', "sh")


def contain(node: LocalNode, group: Path) -> None:
    """Let the daemon see this control group as that of the host, as in a container."""
    prefix = (
        "unshare",
        "--cgroup",
        "sh",
        "-c",
        'mount -t cgroup2 none /sys/fs/cgroup && exec "$@"',
    )
    node.prefix = (*inside(group), *node.prefix, *prefix, "sh")


def run(made: Hosts, faults: Sequence[Fault]) -> int:
    """Print a row for each fault, when it is found or over. Returns the exit code: 1 if one was not
    found."""
    print("| fault | found after | before the end | what people read | what it says to do |\n"
          "|---|---:|---:|---|---|", flush=True)  # fmt: skip
    began = time.monotonic()
    left = list(faults)
    known = set[tuple[str, str]]()
    try:
        while left:
            time.sleep(STEP_S)
            problems = alarms_of(made.nodes[-1])
            now = time.monotonic() - began
            for problem in problems:
                if (problem.key, problem.node) not in known:
                    known.add((problem.key, problem.node))
                    print(f"{now:.0f} s, {problem.severity}: {problem.text}", file=sys.stderr)
            for fault in [fault for fault in left if now >= fault.begins_s]:
                if outcome := go_on(fault, problems, now - fault.begins_s):
                    print(outcome, flush=True)
                    left.remove(fault)
    finally:
        for fault in left:
            if fault.has_begun:
                fault.end()
    return 0 if all(fault.is_found for fault in faults) else 1


def go_on(fault: Fault, problems: Sequence[ProblemRow], since: float) -> str:
    """Begin a fault, or let it go on. Returns its row of the table if it is over. `since`: how long
    it has lasted."""
    found = next((problem for problem in problems if is_of(problem, fault)), None)
    if found is None and since <= fault.lasts_s:
        if not fault.has_begun:
            fault.has_begun = True
            fault.begin()
        fault.leak(since / fault.lasts_s)
        return ""
    if not fault.has_begun:
        return f"| {fault.title} | unknown: something else had caused the alarm before | | | |"
    fault.end()
    if found is None:
        return f"| {fault.title} | not in {format_duration(fault.lasts_s)} | | | |"
    fault.is_found = True
    before = format_duration(fault.lasts_s - since) if fault.leaks else ""
    return f"| {fault.title} | {format_duration(since)} | {before} | {found.text} | {found.next} |"


def alarms_of(node: LocalNode) -> list[ProblemRow]:
    """What `muster alerts` shows of the present; nothing if the node does not answer now."""
    alerts: AlertsResult | None = ask(node, "alerts", timeout_s=5.0)
    return [problem for problem in alerts.alarms if problem.state == "lasts"] if alerts else []


def is_of(problem: ProblemRow, fault: Fault) -> bool:
    return problem.key.partition(":")[0] == fault.key and problem.node == fault.node.name


if __name__ == "__main__":
    sys.exit(main())
