"""The daemons while 2 GB travel to an agent on another node, and back.

Run by `make bench NAME=blobs`. It needs 10 GB of memory and of disk. It fails if a daemon grows by
more than 20 MiB, if there is an election, or if a lease is lost. A put is made every 50 ms.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import numpy as np
import psutil

from muster.node.commands.local_cluster import LocalCluster, LocalNode
from muster_protocol.errors import LocalError
from support import array_agent
from support.turns import three_nodes
from testkit.daemons import muster
from testkit.recording import add_record_option, recording

NETWORK: Final = "127.0.73"
GROWTH_MIB_MAX: Final = 20
PUT_INTERVAL_S: Final = 0.05


def term_and_epochs(node: LocalNode) -> tuple[int, list[int]]:
    """An election raises the term, and a lost lease the epoch of that host's instance."""
    with node.client() as client:
        rows = client.call("programs.list").programs
        return client.call("status").term, [each.epoch for row in rows for each in row.copies]


def one_round(cluster: LocalCluster, array: np.ndarray, before: dict[int, int]) -> dict[str, float]:
    """`before`: the memory of each daemon, by pid. Errors: LocalError."""
    leader = cluster.wait_for_leader()
    other = next(node for node in cluster.nodes if node is not leader)
    growth = 0
    put_s = []
    with leader.client(60.0) as client, ThreadPoolExecutor() as threads:
        began = time.monotonic()
        call = threads.submit(
            client.agent("arrays", other.name).call, array_agent.Arrays.echo, array
        )
        while not call.done():
            put_at = time.monotonic()
            client.kv.put("key", b"value")
            put_s.append(time.monotonic() - put_at)
            growth = max(growth, *(memory(pid) - size for pid, size in before.items()))
            time.sleep(PUT_INTERVAL_S)
        seconds = time.monotonic() - began
    if not np.array_equal(call.result(), array):
        raise LocalError("the array has changed")
    return {"seconds": seconds, "growth_mib": growth / 2**20, "put_max_ms": 1000 * max(put_s)}


def memory(pid: int) -> int:
    return psutil.Process(pid).memory_info().rss


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=2048, help="default: 2048")
    parser.add_argument("--rounds", type=int, default=3, help="default: 3")
    add_record_option(parser)
    arguments = parser.parse_args()
    with (
        recording("blobs", arguments) as record,
        tempfile.TemporaryDirectory() as directory,
        three_nodes(Path(directory), NETWORK, has_workers=True) as cluster,
    ):
        first = cluster.nodes[0]
        muster(first, "run", "--name", "arrays", "--everywhere", array_agent.__file__)
        array = np.arange(arguments.mib * 2**20 // 8)
        settled = term_and_epochs(first)
        before = {node.pid: memory(node.pid) for node in cluster.nodes}
        for _ in range(arguments.rounds):
            figures = one_round(cluster, array, before)
            record.add("echo", **figures)
            print(", ".join(f"{name} {value:.1f}" for name, value in figures.items()), flush=True)
            if figures["growth_mib"] > GROWTH_MIB_MAX:
                raise LocalError("a daemon has grown too much")
        if (after := term_and_epochs(first)) != settled:
            raise LocalError(f"the term and the epochs were {settled}, and are {after}")
        print("no election, no lost lease")
    return 0


if __name__ == "__main__":
    sys.exit(main())
