"""Time from a power cut until a program runs again, beside 0.6.0.

Run by `make bench NAME=recovery`, as root. Each side has three hosts in network namespaces, and
the sides take turns. Every other cut hits the leader. The program's beats give the time.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from pathlib import Path
from typing import Final

from hostkit import faults
from hostkit.beats import Beats
from hostkit.cluster import Cluster
from hostkit.lab import Lab
from hostkit.waiting import until
from support.real_hosts import enter_sandbox
from support.turns import compiled_release
from testkit.recording import Record, add_record_option, recording
from testkit.takeover import ADDRESS, TIMEOUTS_S, move, run_beats, settle, settled_hosts

RELEASE: Final = "0.6.0"


def power_cut(
    cluster: Cluster, beats: Beats, setting: str, *, is_leader: bool, delay_s: float
) -> float:
    """`delay_s` spreads the cuts over the time between two heartbeats."""
    settle(cluster, setting)
    leader = cluster.leader()
    victim = leader if is_leader else cluster.without(leader)[0]
    move(cluster, "web", victim)
    settle(cluster, setting)
    time.sleep(1.0 + delay_s)  # the move is over before the cut
    starts = len(beats.runs())
    cut = time.monotonic()
    with faults.POWER_CUT(victim):
        time.sleep(TIMEOUTS_S[setting] + 0.5)  # reading the beats would take CPU time
        until(lambda: len(beats.runs()) > starts, "web runs nowhere")
    return beats.runs()[starts].first - cut


def measure(setting: str, cuts: int, options: str, release: Path, record: Record) -> None:
    with Lab() as ours, Lab() as theirs:
        sides = {"muster": settled_hosts(ours, setting)}
        sides[RELEASE] = settled_hosts(theirs, setting, release)
        beats = {side: run_beats(cluster, "web", options) for side, cluster in sides.items()}
        for number in range(cuts):
            case = f"{setting}, {'leader' if number % 2 else 'follower'}"
            moment = {"is_leader": bool(number % 2), "delay_s": number / cuts}
            for side, cluster in sides.items():
                took_s = power_cut(cluster, beats[side], setting, **moment)
                record.add(case, side, command_s=took_s)
                print(f"{case}, {side}: {took_s:.2f} s", file=sys.stderr)
        record.failures += [line for each in beats.values() for line in each.overlaps()]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cuts", type=int, default=20, help="of each side, with each setting")
    parser.add_argument("--settings", nargs="+", choices=TIMEOUTS_S, default=list(TIMEOUTS_S))
    parser.add_argument("--volume", action="store_true", help="give the program a volume")
    add_record_option(parser)
    arguments = parser.parse_args()
    options = f"--address {ADDRESS}/24"
    if arguments.volume:
        options += " --data /srv/web --data-replicas 2 --data-every 1s"
    enter_sandbox("recovery")
    with recording("recovery", arguments) as record, compiled_release(RELEASE) as release:
        for setting in arguments.settings:
            measure(setting, arguments.cuts, options, release, record)
    for case, sides in record.samples.items():
        ours, theirs = (statistics.median(sides[each]["command_s"]) for each in ("muster", RELEASE))
        print(f"{case}: {ours:.2f} s; {RELEASE}: {theirs:.2f} s; ratio {ours / theirs:.2f}")
    for failure in record.failures:
        print(f"WRONG: {failure}")
    return 1 if record.failures else 0


if __name__ == "__main__":
    sys.exit(main())
