"""Time until hosts that know no address form a cluster (root).

Run as root by `make bench NAME=discovery`. Three hosts, which are network namespaces on a bridge,
have the same secret and `bootstrap_expect = 3`. In each run, three new nodes start in a random
order, with random delays. Times count from the last start. For comparison, the first row is of
nodes that have all addresses in `cluster.join`. The exit code is 1 if nodes do not form exactly one
cluster.
"""

from __future__ import annotations

import argparse
import functools
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from hostkit.network import Lan, can_make_namespaces, lan, nodes_on
from muster.node.commands.local_cluster import LocalCluster, Settings, ask, wait_for
from muster_protocol.errors import LocalError
from testkit.settled import is_whole

SIZE: Final = 3
SETTINGS: Final[Mapping[str, Settings]] = {
    "join": {},
    "mdns": {"cluster": {"join": []}, "discovery": {"mdns": True}},
    "multicast": {"cluster": {"join": []}, "discovery": {"multicast": True}},
}
PAUSE_S: Final = 3.0
"""The longest pause between two starts."""

STAGE_TIMEOUT_S: Final = 120.0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=20, help="with each source")
    parser.add_argument("--seed", type=int, default=1, help="of orders and pauses")
    arguments = parser.parse_args()
    if not can_make_namespaces():
        print("bench discovery: needs root, iproute2 and network namespaces", file=sys.stderr)
        return 2
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    rng = random.Random(arguments.seed)
    print("| found by | runs | all daemons answer after, median | worst | all see all | worst "
          "| one healthy cluster | worst |\n|---|---:|---:|---:|---:|---:|---:|---:|",
          flush=True)  # fmt: skip
    try:
        with lan(f"discovery-{os.getpid()}", SIZE) as network:
            for source in SETTINGS:
                done = [once(network, source, rng) for _ in range(arguments.runs)]
                cells = [
                    f"{statistics.median(times):.1f} s | {max(times):.1f} s"
                    for times in zip(*done, strict=True)
                ]
                print(f"| `{source}` | {len(done)} | {' | '.join(cells)} |", flush=True)
    except LocalError as error:
        print(f"bench discovery: {error}", file=sys.stderr)
        return 1
    return 0


def once(network: Lan, source: str, rng: random.Random) -> list[float]:
    """Found a cluster. Returns the seconds until all daemons answer, until all see all, and until
    all are healthy."""
    with (
        tempfile.TemporaryDirectory(prefix="muster-bench-") as directory,
        nodes_on(network, Path(directory), SETTINGS[source]) as cluster,
    ):
        order = rng.sample(cluster.nodes, SIZE)
        for node in order:
            node.start()
            if node is not order[-1]:
                time.sleep(rng.uniform(0.0, PAUSE_S))
        began = time.monotonic()
        times = []
        for stage, is_reached in STAGES.items():
            wait_for(
                functools.partial(is_reached, cluster),
                STAGE_TIMEOUT_S,
                f"{source}: not all {stage}",
            )
            times.append(time.monotonic() - began)
        clusters = dict.fromkeys(ask(node, "status").cluster for node in cluster.nodes)
        if len(clusters) != 1:
            raise LocalError(f"{source}: {len(clusters)} clusters")
    names = " ".join(node.name for node in order)
    print(source, names, *(f"{each:.1f} s" for each in times), file=sys.stderr, flush=True)
    return times


def count_alive(cluster: LocalCluster) -> list[int]:
    """How many members each node sees alive; 0 if it does not answer."""
    statuses = [ask(node, "status") for node in cluster.nodes]
    return [0 if status is None else status.members_alive for status in statuses]


STAGES: Final[Mapping[str, Callable[[LocalCluster], bool]]] = {
    "answer": lambda cluster: all(count_alive(cluster)),
    "see all": lambda cluster: count_alive(cluster) == [SIZE] * SIZE,
    "are healthy": is_whole,
}


if __name__ == "__main__":
    sys.exit(main())
