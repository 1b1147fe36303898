"""Idle traffic, delays and memory of shared data on six hosts (root).

Run as root by `make bench NAME=shared`. Idle clusters without and with shared data take turns.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import statistics
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import psutil

from hostkit.cluster import Cluster
from hostkit.host import Service
from hostkit.lab import Lab
from hostkit.namespace import NamespaceHost
from hostkit.waiting import until
from muster_protocol.control.shared import PARTS_MAX
from muster_protocol.errors import MusterError
from muster_protocol.shared.values import ENTRIES_MAX
from support.real_hosts import enter_sandbox

SETTLE_S: Final = 20.0
APART_S: Final = 0.15
"""A watch batches changes that come sooner than this."""

Hosts = Cluster[NamespaceHost]


@contextlib.contextmanager
def daemons(*, shared: bool) -> Iterator[Hosts]:
    with Lab() as lab:
        yield lab.namespaces(6, services=[Service.DAEMON], settings={"agents": {"shared": shared}})


def idle_bytes_per_s(cluster: Hosts, seconds: float) -> float:
    """Measure a host's outgoing traffic, with all headers."""

    def sent() -> int:
        tables = (Path(f"/proc/{host.node.pid}/net/dev").read_text() for host in cluster)
        return sum(int(table.partition("eth0:")[2].split()[8]) for table in tables)

    time.sleep(SETTLE_S)  # no request tells whether a node has settled
    before = sent()
    time.sleep(seconds)  # the traffic is measured for this long
    return (sent() - before) / seconds / len(cluster)


def print_delays(cluster: Hosts, writes: int) -> None:
    first, *others = cluster
    arrived = collections.defaultdict[str, list[float]](list)

    def follow(host: NamespaceHost) -> None:
        with host.client() as client, contextlib.suppress(MusterError):  # it ends with the host
            for item in client.stream("shared.read", key="delays", follow=True):
                for part in item.parts:
                    arrived[part].append(time.monotonic())

    for host in others:
        threading.Thread(target=follow, args=(host,), daemon=True).start()
    took_s, reached_s = [], []
    with first.client() as client:
        for part in map(str, range(writes)):
            began = time.monotonic()
            client.call("shared.put", key="delays", type="set", parts={part: ""})
            took_s.append(time.monotonic() - began)
            until(lambda part=part: len(arrived[part]) == len(others), "a write does not arrive")
            reached_s.append(max(arrived[part]) - began)
            time.sleep(APART_S)  # each write travels alone
        client.call("shared.remove", key="delays")
    for what, times in (("a write", took_s), ("until all have it", reached_s)):
        median, most = statistics.median(times), statistics.quantiles(times, n=100)[98]
        print(f"{what}: median {1000 * median:.1f} ms, 99 % {1000 * most:.1f} ms")


def print_memory(cluster: Hosts) -> None:
    def mib() -> float:
        sizes = (psutil.Process(host.node.pid).memory_info().rss for host in cluster)
        return statistics.median(sizes) / 2**20

    def are_equal() -> bool:
        first, *others = (host.call("shared") for host in cluster)
        return not first.lags and all(each.keys == first.keys for each in others)

    before, began = mib(), time.monotonic()
    for at in range(0, ENTRIES_MAX, PARTS_MAX):
        parts = {f"192.0.2.{at + each}": "" for each in range(PARTS_MAX)}
        cluster.up.call("shared.put", key="full", type="set", parts=parts)
    until(are_equal, "not all hosts have the entries")
    print(f"{ENTRIES_MAX:,} entries: on all hosts after {time.monotonic() - began:.1f} s, "
          f"which take {mib():.0f} MiB each instead of {before:.0f}")  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="of the idle clusters")
    parser.add_argument("--idle", type=float, default=60.0, help="seconds in each round")
    parser.add_argument("--writes", type=int, default=300, help="for the delays")
    args = parser.parse_args()
    enter_sandbox("shared")
    for shared in [False, True] * args.rounds:
        with daemons(shared=shared) as cluster:
            rate = idle_bytes_per_s(cluster, args.idle)
        print(f"{'with' if shared else 'without'} shared data: {rate:,.0f} bytes/s from each host")
    with daemons(shared=True) as cluster:
        print_delays(cluster, args.writes)
        print_memory(cluster)


if __name__ == "__main__":
    main()
