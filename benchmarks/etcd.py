"""Durable writes, compared with etcd.

Run by `make bench NAME=etcd` (10 minutes; `--rounds 1 --seconds 1 --cells 256/3` gives a quick
look). Each round founds a new cluster of three on each side, on the same disk and with TLS between
the nodes. A cell is one kind of load. In each cell, one side after the other is under load while
the others are idle. The side that begins rotates. The figures are medians over the rounds.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from muster_protocol.errors import LocalError, MusterError
from support.etcd_cluster import EtcdCluster, missing, version
from support.put_load import LOAD
from support.turns import (
    RELEASE,
    Figures,
    compiled_release,
    in_turn,
    medians,
    print_ratios,
    three_nodes,
)
from testkit.recording import Record, add_record_option, recording

SIDES: Final = ("muster", RELEASE, "etcd")
WIRE: Final = {"muster": "muster", RELEASE: "muster", "etcd": "etcd"}
"""The protocol that the clients of each side speak."""

PAUSE_S: Final = 0.3
"""The pause before each load. The kernel then writes what the last load left in the page cache."""

CLIENTS: Final = (1, 8, 64, 256)
COMPARED: Final = {
    "puts_per_s": "puts/s",
    "p50_ms": "p50",
    "p99_ms": "p99",
    "cpu_us": "CPU a put",
    "rss_mib": "RSS",
}
SYNCS: Final = 200
SYNC_BYTES: Final = 4_096


@dataclass(frozen=True, order=True)
class Cell:
    """One kind of load. `connections` 0: one for each client."""

    value_bytes: int
    connections: int
    clients: int

    @classmethod
    def read(cls, text: str, value_bytes: int) -> Cell:
        """Parse CLIENTS/CONNECTIONS, such as "256/3" or "256/each"."""
        clients, _, connections = text.partition("/")
        return cls(value_bytes, 0 if connections == "each" else int(connections), int(clients))

    def __str__(self) -> str:
        return f"{self.clients}/{self.connections or 'each'}"


Runs = dict[Any, dict[str, list[Figures]]]
"""By cell and side."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0, help="for each cell and side")
    parser.add_argument("--values", type=int, nargs="+", default=[64, 1024], help="bytes")
    default = [f"{clients}/3" for clients in CLIENTS] + [f"{n}/each" for n in CLIENTS if n > 3]
    parser.add_argument("--cells", nargs="+", default=default, metavar="CLIENTS/CONNECTIONS")
    parser.add_argument("--at", choices=("leader", "all"), default="leader", help="who is asked")
    third = parser.add_mutually_exclusive_group()
    third.add_argument("--release", action="store_true", help=f"take turns with {RELEASE}")
    third.add_argument("--commit", default="", help="take turns with this commit")
    add_record_option(parser)
    arguments = parser.parse_args()
    if lacking := missing():
        print(f"bench etcd: {lacking}", file=sys.stderr)
        return 1
    if strange := [text for text in arguments.cells if not re.fullmatch(r"\d+/(\d+|each)", text)]:
        parser.error(f"--cells {strange[0]}: CLIENTS/CONNECTIONS, such as 256/3 or 256/each")
    cells = [Cell.read(text, size) for size in arguments.values for text in arguments.cells]
    commit = RELEASE if arguments.release else arguments.commit
    sides = [side for side in ("muster", commit, "etcd") if side]
    runs: Runs = {cell: {side: [] for side in sides} for cell in cells}
    syncs: list[float] = []
    loads: list[float] = []
    try:
        with (
            recording("etcd", arguments, round_s=arguments.seconds) as record,
            compiled_release(commit) if commit else contextlib.nullcontext() as release,
        ):
            record.versions["etcd"] = version()
            for number in range(arguments.rounds):
                loads.append(os.getloadavg()[0])
                syncs += sync_times()
                record.add("disk", sync_ms=1e3 * statistics.median(syncs[-SYNCS:]))
                with all_clusters(release, commit) as clusters:
                    one_round(clusters, arguments, number, runs, record)
    except MusterError as error:
        print(f"bench etcd: {error}", file=sys.stderr)
        return 1
    report(runs, cells, syncs, loads, arguments)
    return 0


def sync_times() -> list[float]:
    """The seconds that it takes to append a page and call fdatasync, on the clusters' disk."""
    times = []
    page = os.urandom(SYNC_BYTES)
    with tempfile.TemporaryFile(buffering=0) as file:
        for _ in range(SYNCS):
            started = time.perf_counter()
            file.write(page)
            os.fdatasync(file.fileno())
            times.append(time.perf_counter() - started)
    return times


@contextlib.contextmanager
def all_clusters(release: Path | None, commit: str = RELEASE) -> Iterator[dict[str, Any]]:
    """A new cluster of each side, on the same disk. Errors: LocalError."""
    with (
        tempfile.TemporaryDirectory(prefix="muster-bench-") as directory,
        EtcdCluster(Path(directory, "etcd"), network="127.0.79") as theirs,
    ):
        theirs.start()
        theirs.wait_for_leader()
        with (
            three_nodes(Path(directory, "muster"), "127.0.78") as ours,
            three_nodes(Path(directory, "earlier"), "127.0.80", release)
            if release
            else contextlib.nullcontext() as earlier,
        ):
            yield {"muster": ours, commit: earlier, "etcd": theirs}


def one_round(
    clusters: dict[str, Any],
    arguments: argparse.Namespace,
    number: int,
    runs: Runs,
    record: Record,
) -> None:
    for position, cell in enumerate(runs):
        for side in in_turn(list(runs[cell]), position + number):
            figures = measure(side, clusters[side], cell, arguments)
            runs[cell][side].append(figures)
            record.add(f"{cell.value_bytes} B, {cell}", side, **figures)
            if figures["has_errors"]:
                record.failures.append(f"{side} refused writes in the cell {cell}")
            print(
                f"round {number + 1}: {cell.value_bytes} B, {cell}, {side}: "
                f"{figures['puts_per_s']:.0f} puts/s",
                file=sys.stderr,
            )


def measure(side: str, cluster: Any, cell: Cell, arguments: argparse.Namespace) -> Figures:
    """Run one load on one side, in a separate process. Errors: LocalError with the error output of
    that process."""
    time.sleep(PAUSE_S)
    leader = cluster.wait_for_leader()
    asked = [leader] if arguments.at == "leader" else cluster.nodes
    command = [
        sys.executable, str(LOAD), "--side", WIRE.get(side, "muster"),
        "--sockets", *(str(node.socket) for node in asked),
        "--pids", *(str(node.pid) for node in cluster.nodes),
        "--clients", str(cell.clients),
        "--connections", str(cell.connections),
        "--bytes", str(cell.value_bytes),
        "--seconds", str(arguments.seconds),
    ]  # fmt: skip
    ran = subprocess.run(
        command, capture_output=True, text=True, check=False, timeout=arguments.seconds + 60
    )
    if ran.returncode:
        raise LocalError(f"the load on {side}, {cell}: {ran.stderr.strip()}")
    figures: dict[str, Any] = json.loads(ran.stdout)
    if errors := figures.pop("errors"):
        print(f"{side}, {cell}: errors: {errors}", file=sys.stderr)
    return figures | {"has_errors": bool(errors)}


def report(
    runs: Runs,
    cells: list[Cell],
    syncs: list[float],
    loads: list[float],
    arguments: argparse.Namespace,
) -> None:
    syncs.sort()
    print(
        f"three nodes each on loopback, {os.cpu_count()} cores, TLS between the nodes; "
        f"clients at {'the leader' if arguments.at == 'leader' else 'all nodes in turn'}; "
        f"etcd {version()}; medians of {arguments.rounds}, {arguments.seconds:g} s each; "
        f"{statistics.median(loads):.1f} processes wanted a core before a round began"
    )
    print(
        f"the disk: {SYNC_BYTES} B and fdatasync take {statistics.median(syncs) * 1000:.2f} ms "
        f"(p99 {syncs[int(len(syncs) * 0.99)] * 1000:.2f} ms)"
    )
    print()
    columns = ["value", "clients/connections", "side", "puts/s", "p50 ms", "p99 ms",
               "daemons' CPU us a put", "load's", "largest RSS MiB"]  # fmt: skip
    print(f"| {' | '.join(columns)} |")
    print("|" + "---|" * len(columns))
    for cell in cells:
        for side in runs[cell]:
            got = medians(runs[cell][side])
            print(
                f"| {cell.value_bytes} B | {cell} | {side} | {got['puts_per_s']:.0f} "
                f"| {got['p50_ms']:.2f} | {got['p99_ms']:.1f} | {got['cpu_us']:.0f} "
                f"| {got['own_cpu_us']:.0f} | {got['rss_mib']:.0f} |"
            )
    print()
    for cell in cells:
        print_ratios(f"{cell.value_bytes} B, {cell}", runs[cell], COMPARED)


if __name__ == "__main__":
    sys.exit(main())
