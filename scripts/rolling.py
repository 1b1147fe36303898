"""Restart three daemons one by one under a steady load, and print what the clients saw.

The first run restarts this release. The second upgrades the earlier release to this one.

    make test-rolling-upgrade            # both
    make test-rolling-upgrade ONLY=restart

The exit code is 1 if a request failed or an acknowledged write was lost.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path

from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from testkit.releases import RELEASES, UNKNOWN, environment, unpack
from testkit.rolling import all_healthy, elections, restart_one_by_one
from testkit.steady_load import Outcome, SteadyLoad

CALM_S = 3.0
"""Seconds of load before the first restart and after the last."""

NETWORKS = {"restart": "127.91.1", "upgrade": "127.91.2"}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=sorted(NETWORKS))
    wanted = parser.parse_args().only
    is_well = True
    with tempfile.TemporaryDirectory(prefix="muster-rolling-") as directory:
        for what in [wanted] if wanted else ["restart", "upgrade"]:
            is_well = run(what, Path(directory) / what) and is_well
    return 0 if is_well else 1


def run(what: str, directory: Path) -> bool:
    """Do one rolling restart or upgrade, and print its result. Returns whether all requests
    succeeded and no write was lost."""
    before: Mapping[str, str] = {}
    if what == "upgrade":
        before = environment(unpack(RELEASES[-1], directory / "release"))
        print(f"rolling upgrade from {RELEASES[-1]}")
    else:
        print("rolling restart")
    where = directory / "cluster"
    with LocalCluster(where, 3, network=NETWORKS[what], settings=UNKNOWN) as cluster:
        for node in cluster.nodes:
            node.start(before)
        cluster.wait_for_leader()
        wait_for(lambda: all_healthy(cluster), 30.0, "not healthy")
        terms = elections(cluster)
        began = time.monotonic()
        with SteadyLoad(cluster.nodes) as load:
            time.sleep(CALM_S)
            restart_one_by_one(cluster, after_each=told)
            time.sleep(CALM_S)
            took_s = time.monotonic() - began
        outcome = load.outcome
        report(outcome, elections=elections(cluster) - terms, took_s=took_s)
    return not outcome.failed and not outcome.lost


def told(node: LocalNode) -> None:
    print(f"  {node.name} is back")


def report(outcome: Outcome, *, elections: int, took_s: float) -> None:
    print(
        f"  {outcome.writes} writes and {outcome.reads} reads in {took_s:.0f} s; "
        f"{len(outcome.failed)} failed, {outcome.retried} retried, "
        f"{len(outcome.lost)} writes lost; {elections} elections"
    )
    for name, seconds in (("writes", outcome.write_s), ("reads", outcome.read_s)):
        ordered = sorted(seconds)
        p50 = ordered[len(ordered) // 2]
        p99 = ordered[len(ordered) * 99 // 100]
        print(
            f"  {name}: p50 {p50 * 1000:.1f} ms, p99 {p99 * 1000:.1f} ms, "
            f"worst {ordered[-1] * 1000:.0f} ms"
        )
    for what in (*outcome.failed, *outcome.lost):
        print(f"  {what}")


if __name__ == "__main__":
    sys.exit(main())
