"""Time from a power cut until programs are back, beside keepalived.

Run by `make bench NAME=takeover`, as root. A power cut unplugs a host, and then kills all of its
processes, so no connection is closed. Every other cut hits the leader. keepalived has three hosts
of its own, with its default settings, and loses its master at the same moment.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import os
import random
import re
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from hostkit.beats import Beats
from hostkit.cluster import Cluster
from hostkit.host import Host
from hostkit.lab import Lab
from hostkit.network import NETWORK, OUTSIDE, Lan, ip, lan
from hostkit.waiting import TIMEOUT_S, until
from muster_protocol.errors import LocalError
from support.real_hosts import enter_sandbox
from testkit.recording import Record, add_record_option, recording
from testkit.takeover import ADDRESS, move, run_beats, settle, settled_hosts, timeouts_s

AIM_S: Final = 3.0
PROBE_TIMEOUT_S: Final = 0.02

KEEPALIVED: Final = f"""
vrrp_instance web {{
    interface eth0
    virtual_router_id 7
    virtual_ipaddress {{
        {ADDRESS}/24
    }}
}}
"""


def answers(network: Lan) -> bool:
    """Whether a host has `ADDRESS`, as a client on the switch sees it: it refuses a connection."""
    with network.at(0), socket.socket() as probe:
        probe.settimeout(PROBE_TIMEOUT_S)
        try:
            probe.connect((ADDRESS, 9))
        except ConnectionRefusedError:
            return True
        except OSError:  # a timeout, or nobody has answered ARP
            return False
    raise LocalError(f"somebody listens at {ADDRESS}")


class Keepalived:
    """Three hosts that share `ADDRESS` by VRRP."""

    def __init__(self, network: Lan, directory: Path) -> None:
        self.network = network
        self._directory = directory
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        (directory / "keepalived.conf").write_text(KEEPALIVED)

    def start(self, number: int) -> None:
        self.network.heal(number)
        pids = Path(tempfile.mkdtemp(dir=self._directory))
        options = ["--dont-fork", "--vrrp", "--no-syslog", "-p", pids / "main", "-r", pids / "vrrp"]
        self._processes[number] = subprocess.Popen(
            [*self.network.prefix(number), "keepalived", "-f", "keepalived.conf", *options],
            cwd=self._directory,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def _has_address(self, number: int) -> bool:
        with self.network.at(number):
            return f" {ADDRESS}\n" in Path("/proc/thread-self/net/fib_trie").read_text()

    def master(self) -> int:
        def only() -> int:
            holders = [each for each in self._processes if self._has_address(each)]
            return holders[0] if len(holders) == 1 and answers(self.network) else 0

        return until(only, "keepalived has no master")

    def kill(self, number: int) -> None:
        process = self._processes.pop(number)
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        if self._has_address(number):
            ip("-n", self.network.prefix(number)[-1], "addr", "del", f"{ADDRESS}/24", "dev", "eth0")

    def close(self) -> None:
        for number in list(self._processes):
            self.kill(number)


@contextlib.contextmanager
def keepalived() -> Iterator[Keepalived]:
    with (
        tempfile.TemporaryDirectory(prefix="muster-bench-") as directory,
        lan(f"vrrp-{os.getpid()}", 3) as network,
        contextlib.closing(Keepalived(network, Path(directory))) as made,
    ):
        network.add_other(f"{NETWORK}.{OUTSIDE}")
        for number in (1, 2, 3):
            made.start(number)
        yield made


def when(condition: Callable[[], object]) -> float:
    """The time at which a condition is first seen."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise LocalError(f"nothing has taken over within {TIMEOUT_S:g} s")
        time.sleep(0.005)  # the resolution of the measured times
    return time.monotonic()


def call_agent(host: Host) -> bool:
    with host.client() as client:
        return bool(client.agent("counter").call("add"))


def power_cut(
    ours: Cluster, beats: Beats, setting: str, theirs: Keepalived, record: Record, case: str
) -> None:
    leader = ours.leader()
    victim = leader if case == "leader" else ours.without(leader)[0]
    survivor = ours.without(victim)[0]
    for name in ("web", "counter"):
        move(ours, name, victim)
    settle(ours, setting)
    master = theirs.master()
    when(lambda: answers(victim.lan) and call_agent(survivor))
    starts = len(beats.runs())
    time.sleep(random.random())  # any moment between two heartbeats, and two advertisements
    with ThreadPoolExecutor() as pool:
        their_cut = time.monotonic()
        theirs.network.cut(master)
        their_address = pool.submit(when, functools.partial(answers, theirs.network))
        cut = time.monotonic()
        victim.cut_power()
        address = pool.submit(when, functools.partial(answers, victim.lan))
        agent = pool.submit(when, functools.partial(call_agent, survivor))
        theirs.kill(master)
    when(lambda: len(beats.runs()) > starts)
    figures = {
        "address_s": address.result() - cut,
        "command_s": beats.runs()[starts].first - cut,
        "agent_s": agent.result() - cut,
    }
    record.add(case, setting, **figures)
    record.add(case, "keepalived", address_s=their_address.result() - their_cut)
    shown = ", ".join(f"{name[:-2]} {value:.2f} s" for name, value in figures.items())
    print(f"{setting}, {case}: {shown}; keepalived {their_address.result() - their_cut:.2f} s")
    theirs.start(master)
    victim.boot()
    until(lambda: None not in timeouts_s(ours), "the host is not back")


def measure(setting: str, cuts: int, theirs: Keepalived, record: Record) -> None:
    with Lab() as lab:
        ours = settled_hosts(lab, setting)
        beats = run_beats(ours, "web", f"--address {ADDRESS}/24")
        ours.run(f"cd {lab.shared} && muster new counter && muster run counter.py")
        for number in range(cuts):
            power_cut(ours, beats, setting, theirs, record, "leader" if number % 2 else "follower")
        record.failures += beats.overlaps()


def report(record: Record) -> None:
    print(f"\n| after a power cut | runs | median, s | worst, s | within {AIM_S:g} s |")
    print("|---|--:|--:|--:|--:|")
    series: dict[str, list[float]] = {}
    for sides in record.samples.values():
        for side, figures in sides.items():
            for name, values in figures.items():
                series.setdefault(f"{side}: {name[:-2]}", []).extend(values)
    for name, values in sorted(series.items()):
        in_time = sum(value <= AIM_S for value in values)
        median = statistics.median(values)
        print(f"| {name} | {len(values)} | {median:.2f} | {max(values):.2f} | {in_time} |")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--fast", type=int, default=40, metavar="CUTS", help="with fast failover")
    parser.add_argument("--default", type=int, default=4, metavar="CUTS", help="without it")
    add_record_option(parser)
    arguments = parser.parse_args()
    enter_sandbox("takeover", "keepalived")
    with recording("takeover", arguments) as record, keepalived() as theirs:
        shown = subprocess.run(["keepalived", "-v"], capture_output=True, text=True, check=True)
        record.versions["keepalived"] = re.findall(r" v(\S+)", shown.stderr + shown.stdout)[0]
        for setting in ("fast", "default"):
            if cuts := getattr(arguments, setting):
                measure(setting, cuts, theirs, record)
    report(record)
    for failure in record.failures:
        print(f"WRONG: {failure}")
    return 1 if record.failures else 0


if __name__ == "__main__":
    sys.exit(main())
