"""The outage of a move with a volume, beside the last release.

Run by `make bench NAME=outage`. Each release has a cluster of two nodes on this machine, and the
two take turns. The program notes the time every 5 ms, outside of its volume, and changes one file
of the volume every second. The outage is the gap between its last note on one host and its first on
the other. Both hosts share the processors, the disk and the page cache.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from muster.entry_points import WORKER
from muster.node.commands.local_cluster import LocalCluster, ask, launch, wait_for
from testkit.daemons import muster
from testkit.releases import environment, unpack

VOLUMES = {"100MB": (1, 10**8), "1GB": (1, 10**9), "50000files": (49_400, 2_000)}
"""Files, and the bytes of each. With their folders, they stay just below the limit."""

PROGRAM = """
import os, sys, time
notes, node = open(sys.argv[1], "a", buffering=1), os.environ["MUSTER_NODE"]
for turn in range(10**9):
    print(node, time.monotonic(), file=notes)
    if turn % 200 == 0:
        open(os.environ["MUSTER_DATA"] + "/log", "a").write("line")
    time.sleep(0.005)
"""


@contextlib.contextmanager
def started(
    directory: Path, network: str, environ: Mapping[str, str], volume: tuple[int, int]
) -> Iterator[LocalCluster]:
    """A cluster of one release, whose program has a replica."""
    with LocalCluster(directory, 2, network=network) as cluster:
        top = cluster.nodes[0].directory / "data/srv/app"
        for number in range(volume[0]):
            (folder := top / str(number // 100)).mkdir(parents=True, exist_ok=True)
            (folder / str(number)).write_bytes(os.urandom(volume[1]))
        for node in cluster.nodes:
            node.start(environ)
            node.worker = launch(WORKER, node.config_path, environ=environ)
        first = cluster.nodes[0]
        wait_for(lambda: has_hosts(cluster), 60, "the cluster does not start")
        command = ("--", "python3", "-ISc", PROGRAM, str(directory / "notes"))
        data = ("--data", "/srv/app", "--data-from", "n1", "--data-every", "1h")
        muster(first, "run", "--name", "app", *data, *command)
        yield cluster


def has_hosts(cluster: LocalCluster) -> bool:
    listed = ask(cluster.nodes[0], "programs.list")
    return listed is not None and len(listed.hosts) == len(cluster.nodes)


def outage(cluster: LocalCluster, to: str) -> float:
    node = cluster.nodes[0]
    notes = cluster.directory / "notes"
    with node.client() as client:
        client.call("programs.sync", timeout_s=600, name="app")
    os.sync()
    time.sleep(1)  # the receiver applies the snapshot after it has confirmed it
    muster(node, "move", "app", "--to", to)
    lines = [line.split() for line in notes.read_text().splitlines()[:-1]]
    last = max(number for number, (host, _) in enumerate(lines) if host != to)
    with node.client() as client:  # so that nothing of this goes on while the other release moves
        client.call("programs.sync", timeout_s=600, name="app")
    return float(lines[last + 1][1]) - float(lines[last][1])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--moves", type=int, default=5)
    parser.add_argument("--volumes", nargs="+", choices=VOLUMES, default=list(VOLUMES))
    args = parser.parse_args()
    for name in args.volumes:
        with contextlib.ExitStack() as stack:
            work = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp")))
            work.chmod(0o755)
            previous = environment(unpack("0.3.0", work / "release"))
            clusters = [
                stack.enter_context(started(work / side, network, environ, VOLUMES[name]))
                for side, network, environ in (
                    ("old", "127.0.31", previous),
                    ("new", "127.0.32", {}),
                )
            ]
            times = [
                [outage(cluster, "n1" if move % 2 else "n2") for cluster in clusters]
                for move in range(args.moves)
            ]
        old, new = (statistics.median(each) for each in zip(*times, strict=True))
        worst = [max(each) for each in zip(*times, strict=True)]
        print(
            f"{name}: 0.3.0 {old:.2f} s ({worst[0]:.2f}), now {new:.2f} s "
            f"({worst[1]:.2f}); {new - old:+.2f} s, ratio {new / old:.1f}",
            flush=True,
        )
    return 0


if __name__ == "__main__":
    sys.exit(main())
