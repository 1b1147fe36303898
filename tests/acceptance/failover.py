"""Programs run on through everything that is no failure, and never twice after one.

Three real hosts run a program each, one of them with a floating address. The programs' ledgers are
the judge: a new epoch is a needless stop, and lines of two epochs at one time are two instances.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Final

from acceptance.catalog import require
from muster.node.commands.local_cluster import LocalNode, ask, wait_for
from muster_protocol.errors import MusterError
from testkit.rolling import elections, restart_one_by_one
from testkit.takeover import ADDRESS, TIMEOUT_S, TIMEOUTS_S, Site, has_address, site

NO_STREAMS_S: Final = 2.0
"""Longer than an election timeout."""

STALL_S: Final = 1.0
LOSS_PERCENT: Final = 5
RESTART_LOOPS: Final = 20


@contextlib.contextmanager
def busy_loops(count: int) -> Iterator[None]:
    """Each has a session of its own, because Linux may share the CPU among sessions."""
    command = [sys.executable, "-ISc", "while True: pass"]
    loops = [subprocess.Popen(command, start_new_session=True) for _ in range(count)]
    try:
        yield
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()


def watch(hosts: Site, for_s: float) -> str:
    """Wait. Returns how often the hosts had the failover time of their setting meanwhile."""
    samples = []
    until = time.monotonic() + for_s
    while time.monotonic() < until:
        time.sleep(1.0)  # the pause between two checks
        samples += hosts.timeouts_s()
    in_force = samples.count(TIMEOUTS_S[hosts.setting]) / len(samples)
    return f"{for_s:g} s; the short lease was in force in {in_force:.1%} of the samples"


def in_turn(hosts: Site, times: int) -> Iterator[LocalNode]:
    return itertools.islice(itertools.cycle(hosts.nodes), times)


# --- no needless stop -----------------------------------------------------------------------------


def hold_elections(hosts: Site, arguments: argparse.Namespace) -> str:
    """The leader loses its streams, so the others wait for their election timeout."""
    before = elections(hosts.cluster)
    for _ in range(arguments.times):
        hosts.settle()
        leader = hosts.number(hosts.cluster.wait_for_leader())
        hosts.network.drop_streams(leader)
        time.sleep(NO_STREAMS_S)
        hosts.network.hear(leader)
    hosts.settle()
    if not (held := elections(hosts.cluster) - before):
        raise MusterError("there was no election")
    return f"{held} elections"


def restart_all(hosts: Site, _arguments: argparse.Namespace) -> str:
    """One after the other, as in a rolling upgrade, and then all at once."""
    restart_one_by_one(hosts.cluster)
    hosts.settle()
    for node in hosts.nodes:
        node.signal(signal.SIGTERM)
    for node in hosts.nodes:
        node.wait()
        node.start()
    return "one by one, and all at once"


def stall(hosts: Site, arguments: argparse.Namespace) -> str:
    """A daemon, a worker or a whole host stands still."""
    for number, node in enumerate(in_turn(hosts, arguments.times)):
        hosts.settle()
        host = [node.pid, node.worker.pid, node.keeper.pid]
        pids = [host[:1], host[1:2], host][(number + number // 3) % 3]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        time.sleep(STALL_S)  # the stall itself
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
        time.sleep(STALL_S)  # a needless stop would show in this time
    return f"{arguments.times} of {STALL_S:g} s"


def lose_packets(hosts: Site, arguments: argparse.Namespace) -> str:
    for node in hosts.nodes:
        hosts.network.lose_packets(hosts.number(node), percent=LOSS_PERCENT)
    summary = watch(hosts, arguments.loss)
    for node in hosts.nodes:
        hosts.network.hear(hosts.number(node))
    return f"{LOSS_PERCENT} % for {summary}"


def keep_busy(hosts: Site, arguments: argparse.Namespace) -> str:
    with busy_loops(arguments.loops):
        return watch(hosts, arguments.busy)


def restart_when_busy(hosts: Site, arguments: argparse.Namespace) -> str:
    """Each restart is timed until the new daemon has its worker."""
    times_s = []
    with busy_loops(RESTART_LOOPS):
        for node in in_turn(hosts, arguments.times):
            began = time.monotonic()
            node.stop()
            node.start()
            wait_for(lambda node=node: has_worker(node), TIMEOUT_S, f"{node.name} is not back")
            times_s.append(time.monotonic() - began)
            hosts.settle()
    took = f"{min(times_s):.1f} to {max(times_s):.1f} s"
    return f"{arguments.times} beside {RESTART_LOOPS} busy loops, which took {took}"


def has_worker(node: LocalNode) -> bool:
    status = ask(node, "status")
    return status is not None and status.failover is not None


# --- never twice ----------------------------------------------------------------------------------


def lapse(hosts: Site, *, hangs: bool) -> tuple[float, float]:
    """Cut off the host of the address. If its worker hangs, too, only the kernel can act. Returns
    how long the program and the address were on no host."""
    hosts.settle()
    holder = hosts.holder("web")
    number = hosts.number(holder)
    others = [hosts.number(node) for node in hosts.nodes if node is not holder]
    ledger = hosts.ledgers["web"]
    starts = len(ledger.runs())
    hosts.of[holder].isolate()
    if hangs:
        holder.worker.send_signal(signal.SIGSTOP)
    deadline = time.monotonic() + TIMEOUT_S
    seen = {"old": time.monotonic(), "new": deadline}
    while time.monotonic() < min(deadline, seen["new"] + 1.0):
        if any(has_address(hosts.network, other) for other in others):
            seen["new"] = min(seen["new"], time.monotonic())
        if has_address(hosts.network, number):
            seen["old"] = time.monotonic()
        time.sleep(0.005)  # the resolution of the measured margins
    wait_for(lambda: len(ledger.runs()) > starts, TIMEOUT_S, "web runs nowhere")
    hosts.of[holder].reconnect()
    holder.restart_ended_worker()
    old, new = ledger.runs()[starts - 1 : starts + 1]
    return new.first - old.last, seen["new"] - seen["old"]


def let_leases_lapse(hosts: Site, arguments: argparse.Namespace) -> str:
    gaps_s = [lapse(hosts, hangs=bool(number % 2)) for number in range(arguments.times)]
    program_s, address_s = map(min, zip(*gaps_s, strict=True))
    if address_s <= 0:
        raise MusterError(f"two hosts had the address for {-address_s:.2f} s")
    margins = f"{program_s:.2f} s for the program, and {address_s:.2f} s for its address"
    return f"{arguments.times}; the smallest margin was {margins}"


Scenario = Callable[[Site, argparse.Namespace], str]

SCENARIOS: Final[dict[str, tuple[str, Scenario]]] = {
    "elections": ("fast", hold_elections),
    "upgrade": ("fast", restart_all),
    "stalls": ("fast", stall),
    "loss": ("fast", lose_packets),
    "busy": ("fast", keep_busy),
    "lapses": ("fast", let_leases_lapse),
    "restarts": ("default", restart_when_busy),
}
"""Each with its `cluster.failover`."""


def passes(name: str, arguments: argparse.Namespace) -> bool:
    setting, scenario = SCENARIOS[name]
    with site(setting) as hosts:
        first, *others = hosts.nodes
        hosts.run("web", "--address", f"{ADDRESS}/24", "--prefer", first.name)
        for node in others:
            hosts.run(f"app-{node.name}", "--prefer", node.name)
        try:
            summary = scenario(hosts, arguments)
            hosts.settle()
        except MusterError as error:
            print(f"FAILED {name}: {error}")
            return False
        ledgers = hosts.ledgers.values()
        wrong = [line for ledger in ledgers for line in ledger.overlaps()]
        now = time.monotonic()
        stops = sum(len(each.runs()) - (each.runs()[-1].last > now - 1.0) for each in ledgers)
        if stops and scenario is not let_leases_lapse:
            logged = [line for node in hosts.nodes for line in node.log().splitlines()]
            wrong += [f"{stops} needless stops", *(line for line in logged if "lease." in line)]
    print(f"{'FAILED' if wrong else 'ok':6} {name}: {'; '.join([summary, *wrong])}")
    return not wrong


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--times", type=int, default=10, help="of each fault")
    parser.add_argument("--loss", type=float, default=300.0, metavar="SECONDS")
    parser.add_argument("--busy", type=float, default=1800.0, metavar="SECONDS")
    parser.add_argument("--loops", type=int, default=os.cpu_count(), help="0: other work is busy")
    arguments = parser.parse_args()
    require("failover")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    results = [passes(name, arguments) for name in arguments.only]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
