"""Time from a power cut until a program runs again, beside 0.6.0.

Run by `make bench NAME=recovery`, as root. Each side has three hosts in network namespaces, and
the sides take turns. Every other cut hits the leader. The program's ledger gives the time.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from pathlib import Path
from typing import Final

from hostkit.network import can_make_namespaces
from muster.node.commands.local_cluster import wait_for
from muster_protocol.errors import MusterError
from support.turns import compiled_release
from testkit.recording import Record, add_record_option, recording
from testkit.takeover import ADDRESS, TIMEOUT_S, TIMEOUTS_S, Site, site

RELEASE: Final = "0.6.0"


def power_cut(hosts: Site, *, is_leader: bool, delay_s: float) -> float:
    """`delay_s` spreads the cuts over the time between two heartbeats."""
    hosts.settle()
    leader = hosts.cluster.wait_for_leader()
    victim = leader if is_leader else next(node for node in hosts.nodes if node is not leader)
    hosts.move("web", victim)
    hosts.settle()
    time.sleep(1.0 + delay_s)  # the move is over before the cut
    ledger = hosts.ledgers["web"]
    starts = len(ledger.runs())
    cut = time.monotonic()
    hosts.of[victim].cut_power()
    time.sleep(TIMEOUTS_S[hosts.setting] + 0.5)  # reading the ledger would take CPU time
    wait_for(lambda: len(ledger.runs()) > starts, TIMEOUT_S, "web runs nowhere")
    hosts.of[victim].boot()
    return ledger.runs()[starts].first - cut


def measure(setting: str, cuts: int, options: list[str], release: Path, record: Record) -> None:
    with site(setting) as ours, site(setting, release) as theirs:
        sides = {"muster": ours, RELEASE: theirs}
        ledgers = [each.run("web", *options) for each in sides.values()]
        for number in range(cuts):
            case = f"{setting}, {'leader' if number % 2 else 'follower'}"
            for side, hosts in sides.items():
                took_s = power_cut(hosts, is_leader=bool(number % 2), delay_s=number / cuts)
                record.add(case, side, command_s=took_s)
                print(f"{case}, {side}: {took_s:.2f} s", file=sys.stderr)
        record.failures += [line for ledger in ledgers for line in ledger.overlaps()]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cuts", type=int, default=20, help="of each side, with each setting")
    parser.add_argument("--settings", nargs="+", choices=TIMEOUTS_S, default=list(TIMEOUTS_S))
    parser.add_argument("--volume", action="store_true", help="give the program a volume")
    add_record_option(parser)
    arguments = parser.parse_args()
    options = ["--address", f"{ADDRESS}/24"]
    if arguments.volume:
        options += ["--data", "/srv/web", "--data-replicas", "2", "--data-every", "1s"]
    if not can_make_namespaces():
        print("bench recovery: needs root and network namespaces", file=sys.stderr)
        return 1
    try:
        with recording("recovery", arguments) as record, compiled_release(RELEASE) as release:
            for setting in arguments.settings:
                measure(setting, arguments.cuts, options, release, record)
    except MusterError as error:
        print(f"bench recovery: {error}", file=sys.stderr)
        return 1
    for case, sides in record.samples.items():
        ours, theirs = (statistics.median(sides[each]["command_s"]) for each in ("muster", RELEASE))
        print(f"{case}: {ours:.2f} s; {RELEASE}: {theirs:.2f} s; ratio {ours / theirs:.2f}")
    for failure in record.failures:
        print(f"WRONG: {failure}")
    return 1 if record.failures else 0


if __name__ == "__main__":
    sys.exit(main())
