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
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from hostkit.network import Lan, can_make_namespaces, ip, lan
from muster.node.commands.local_cluster import LocalNode, wait_for
from muster_protocol.errors import LocalError, MusterError
from support.etcd_cluster import missing
from testkit.recording import Record, add_record_option, recording
from testkit.takeover import ADDRESS, CLIENT, TIMEOUT_S, Site, answers, has_address, site

AIM_S: Final = 3.0

KEEPALIVED: Final = f"""
vrrp_instance web {{
    interface eth0
    virtual_router_id 7
    virtual_ipaddress {{
        {ADDRESS}/24
    }}
}}
"""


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

    def master(self) -> int:
        def only() -> int:
            holders = [each for each in self._processes if has_address(self.network, each)]
            return holders[0] if len(holders) == 1 and answers(self.network) else 0

        return wait_for(only, TIMEOUT_S, "keepalived has no master")

    def kill(self, number: int) -> None:
        process = self._processes.pop(number)
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        if has_address(self.network, number):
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
        network.add_other(CLIENT)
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


def call_agent(node: LocalNode) -> bool:
    with node.client(TIMEOUT_S) as client:
        return bool(client.agent("counter").call("add"))


def power_cut(ours: Site, theirs: Keepalived, record: Record, *, is_leader: bool) -> None:
    leader = ours.cluster.wait_for_leader()
    victim = leader if is_leader else next(node for node in ours.nodes if node is not leader)
    survivor = next(node for node in ours.nodes if node is not victim)
    for name in ("web", "counter"):
        ours.move(name, victim)
    ours.settle()
    master = theirs.master()
    when(lambda: answers(ours.network) and call_agent(survivor))
    ledger = ours.ledgers["web"]
    starts = len(ledger.runs())
    time.sleep(random.random())  # any moment between two heartbeats, and two advertisements
    with ThreadPoolExecutor() as pool:
        their_cut = time.monotonic()
        theirs.network.cut(master)
        their_address = pool.submit(when, functools.partial(answers, theirs.network))
        cut = time.monotonic()
        ours.of[victim].cut_power()
        address = pool.submit(when, functools.partial(answers, ours.network))
        agent = pool.submit(when, functools.partial(call_agent, survivor))
        theirs.kill(master)
    when(lambda: len(ledger.runs()) > starts)
    figures = {
        "address_s": address.result() - cut,
        "command_s": ledger.runs()[starts].first - cut,
        "agent_s": agent.result() - cut,
    }
    case = "leader" if is_leader else "follower"
    record.add(case, ours.setting, **figures)
    record.add(case, "keepalived", address_s=their_address.result() - their_cut)
    shown = ", ".join(f"{name[:-2]} {value:.2f} s" for name, value in figures.items())
    print(f"{ours.setting}, {case}: {shown}; keepalived {their_address.result() - their_cut:.2f} s")
    theirs.start(master)
    ours.of[victim].boot()
    wait_for(lambda: None not in ours.timeouts_s(), TIMEOUT_S, "the host is not back")


def measure(setting: str, cuts: int, theirs: Keepalived, record: Record) -> None:
    with site(setting) as ours:
        ledger = ours.run("web", "--address", f"{ADDRESS}/24")
        ours.muster("new", "counter")
        ours.muster("run", "counter.py")
        for number in range(cuts):
            power_cut(ours, theirs, record, is_leader=bool(number % 2))
        record.failures += ledger.overlaps()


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
    lacking = missing({"keepalived": "keepalived"})
    if lacking or not can_make_namespaces():
        print(f"bench takeover: {lacking or 'needs root and network namespaces'}", file=sys.stderr)
        return 1
    try:
        with recording("takeover", arguments) as record, keepalived() as theirs:
            shown = subprocess.run(["keepalived", "-v"], capture_output=True, text=True, check=True)
            record.versions["keepalived"] = re.findall(r" v(\S+)", shown.stderr + shown.stdout)[0]
            for setting in ("fast", "default"):
                if cuts := getattr(arguments, setting):
                    measure(setting, cuts, theirs, record)
    except MusterError as error:
        print(f"bench takeover: {error}", file=sys.stderr)
        return 1
    report(record)
    for failure in record.failures:
        print(f"WRONG: {failure}")
    return 1 if record.failures else 0


if __name__ == "__main__":
    sys.exit(main())
