"""Cut six hosts into three groups while all write shared data, and compare what they have then.

Run as root by `make acceptance NAME=shared`. The full form takes 20 minutes. Six daemons run in
network namespaces:

1. All hosts write, add, count, remove and delete, ten times a second each.
2. n6 is isolated, goes on alone, and loses its power. All clocks go forward by a month.
3. The others are cut into three groups, and all write on. After half of the time, n6 comes back in
   one of the groups, and n4 gets an old copy of its disk.
4. The network heals. The time counts until all hosts have the same.

`testkit.shared_ledger` has all writes, and checks the result. The exit code is 1 if something is
missing or back. The test also prints the traffic, times and memory.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import shutil
import signal
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Final

import psutil

from acceptance.catalog import require
from hostkit.network import Lan, lan, nodes_on
from muster.base.files import DiskFiles
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster.shared.disk import read_replica
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.shared import PARTS_MAX
from muster_protocol.errors import LocalError, MusterError
from muster_protocol.shared.entries import LOG_BYTES_MAX
from muster_protocol.shared.values import ENTRIES_MAX, VALUE_BYTES_MAX
from testkit.shared_ledger import Ledger, Place, Write
from testkit.wall_clock import WallClock, clean_up

now = time.monotonic
SIZE: Final = 6
ALL: Final = frozenset(f"n{number}" for number in range(1, SIZE + 1))
GROUPS: Final = ((1, 2), (3, 4), (5, 6))
AWAY, RESTORED, BESIDE = "n6", "n4", "n3"
"""The host that is away, the one that gets an old disk, and the other one of its group."""

MONTH_S: Final = 30 * 86_400.0
FIRST_S: Final = 20.0
"""How long all hosts write together, and then n6 alone."""

PAUSE_S: Final = 0.1
PARTS: Final = 50
KEYS: Final = 10
EQUAL_S: Final = 180.0
SETTLE_S: Final = 20.0
TURNS: Final = 3
OLD, OLD_REMOVED = 10_000, 300
"""Elements that are there before the month, and how many of them are removed in it."""

SAMPLES: Final = 300
APART_S: Final = 0.15
"""A watch batches changes that come sooner than this."""


# --- hosts that write -----------------------------------------------------------------------------


class Writer:
    """Writes on one host until it is stopped. `low`, `high`: which part of all places it uses, so
    that many are left alone after a while."""

    def __init__(
        self,
        ledger: Ledger,
        node: LocalNode,
        side: Collection[str],
        *,
        low: float = 0.0,
        high: float = 1.0,
        name: str = "",
    ) -> None:
        self.node = node
        self.name = name or node.name
        self._ledger = ledger
        self._side = frozenset(side)
        self._low = low
        self._high = high
        self._rng = random.Random(f"{self.name} {low}")
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._ends.set()

    def join(self) -> None:
        self.stop()
        self._thread.join()

    def _run(self) -> None:
        with self.node.client() as client:
            number = 0
            while not self._ends.wait(PAUSE_S):
                number += 1
                method, fields, places, value = self._random_write(f"{self.name} {number}")
                began = now()
                is_sure = True
                try:
                    client.call(method, **fields)
                except MusterError:
                    is_sure = False
                write = Write(self.name, self._side, value, began, now(), is_sure)
                for place in places:
                    self._ledger.writes[place].append(write)

    def _random_write(self, text: str) -> tuple[str, dict[str, object], list[Place], str | None]:
        """A request, the places that it changes, and what is there afterwards."""
        rng = self._rng
        at = rng.uniform(self._low, self._high)
        kind = rng.choice(("set", "set", "map", "value", "counter"))
        if kind == "counter":
            key = f"visits{int(at * KEYS)}"
            if self._low and at < 0.5:
                return "shared.remove", {"key": key}, [(kind, key, "")], None
            amount = rng.randint(-5, 20)
            return "shared.count", {"key": key, "amount": amount}, [(kind, key, "")], str(amount)
        if kind == "value":
            key = f"door{int(at * PARTS)}"
            part = ""
        else:
            key = f"{kind}{rng.randrange(KEYS)}"
            part = f"part{int(at * PARTS)}"
        place = (kind, key, part)
        if rng.random() < 0.6:
            value = "" if kind == "set" else text
            return "shared.put", {"key": key, "type": kind, "parts": {part: value}}, [place], value
        if part and rng.random() < 0.95:
            return "shared.remove", {"key": key, "parts": [part]}, [place], None
        every = [(kind, key, f"part{each}" if part else "") for each in range(PARTS if part else 1)]
        return "shared.remove", {"key": key}, every, None


# --- what hosts have ------------------------------------------------------------------------------


def content(node: LocalNode) -> dict[Place, str]:
    """All shared data of a host."""
    found = dict[Place, str]()
    with node.client() as client:
        for row in client.call("shared").keys:
            if row.type in ("value", "counter"):
                found[row.type, row.key, ""] = row.text
                continue
            for item in client.stream("shared.read", key=row.key, type=row.type):
                found.update({(row.type, row.key, part): text for part, text in item.parts.items()})
    return found


def are_equal(nodes: Sequence[LocalNode]) -> bool:
    """True if none of these hosts lacks anything that another one has."""
    replies = [ask(node, "shared", timeout_s=10.0) for node in nodes]
    names = {node.name for node in nodes}
    if any(each is None or names & {lag.name for lag in each.lags} for each in replies):
        return False
    if any(each.keys != replies[0].keys for each in replies):
        return False
    first, *others = map(content, nodes)
    return all(each == first for each in others)


def level(ledger: Ledger, writers: Sequence[Writer]) -> None:
    """Let these hosts become equal, and note it."""
    for writer in writers:
        writer.stop()
    for writer in writers:
        writer.join()
    wait_for(lambda: are_equal([each.node for each in writers]), EQUAL_S, "not all are equal")
    ledger.level(now(), [each.name for each in writers])


# --- the cut --------------------------------------------------------------------------------------


def cut(cluster: LocalCluster, network: Lan, clock: WallClock, seconds: float) -> bool:
    """Returns whether all is as it should be."""
    ledger = Ledger()
    nodes = {node.name: node for node in cluster.nodes}
    writers = [Writer(ledger, node, ALL, high=0.7) for node in cluster.nodes]
    change_old(ledger, nodes["n1"], range(OLD))
    time.sleep(FIRST_S)
    level(ledger, writers)

    away = nodes[AWAY]
    others = [node for node in cluster.nodes if node.name != AWAY]
    network.cut(cluster.nodes.index(away) + 1)
    alone = Writer(ledger, away, [AWAY], low=0.2, high=0.8)
    writers = [Writer(ledger, n, [o.name for o in others], low=0.2, high=0.8) for n in others]
    time.sleep(FIRST_S)
    alone.stop()
    power_off(away)
    alone.join()
    clock.set(MONTH_S)
    change_old(ledger, nodes["n2"], range(OLD_REMOVED), remove=True)
    fill_log(nodes["n2"])
    level(ledger, writers)

    network.split(*GROUPS)
    sides = {f"n{number}": [f"n{each}" for each in group] for group in GROUPS for number in group}

    def start(node: LocalNode, name: str = "") -> Writer:
        return Writer(ledger, node, sides[node.name], low=0.4, name=name)

    writing = {node.name: start(node) for node in others}
    time.sleep(seconds / 4)
    restored = nodes[RESTORED]
    old = photographed(restored)
    fill_log(restored)
    time.sleep(seconds / 4)
    away.start()
    writing[RESTORED].join()
    wait_for(lambda: has_all_of(nodes[BESIDE], restored), EQUAL_S, f"{BESIDE} lacks something")
    power_off(restored)
    state = restored.directory / "state"
    shutil.rmtree(state)
    old.rename(state)
    restored.start()
    for node, name in ((away, ""), (restored, f"{RESTORED} again")):
        wait_for(lambda node=node: ask(node, "shared"), EQUAL_S, f"{node.name} does not answer")
        writing[node.name] = start(node, name)
    print_repair(nodes["n1"], away)
    time.sleep(seconds / 2)
    for writer in writing.values():
        writer.stop()
    for writer in writing.values():
        writer.join()
    return healed(cluster, network, ledger)


def change_old(ledger: Ledger, node: LocalNode, numbers: range, *, remove: bool = False) -> None:
    """Add these elements to a set of which most are never touched again, or remove them."""
    with node.client() as client:
        for at in range(0, len(numbers), PARTS_MAX):
            parts = [f"192.0.2.{each}" for each in numbers[at : at + PARTS_MAX]]
            began = now()
            if remove:
                client.call("shared.remove", key="old", parts=parts)
            else:
                client.call("shared.put", key="old", type="set", parts=dict.fromkeys(parts, ""))
            write = Write(node.name, ALL, None if remove else "", began, now())
            for part in parts:
                ledger.writes["set", "old", part].append(write)


def fill_log(node: LocalNode) -> None:
    """Write more than hosts remember as single changes, so that who lacks it needs a repair."""
    with node.client() as client:
        for number in range(LOG_BYTES_MAX // VALUE_BYTES_MAX + 1):
            photo = f"{number:{VALUE_BYTES_MAX}}"
            client.call("shared.put", key="photo", type="value", parts={"": photo})
        client.call("shared.remove", key="photo")


def healed(cluster: LocalCluster, network: Lan, ledger: Ledger) -> bool:
    before = [content(node) for node in cluster.nodes]
    sent = sum(sent_bytes(network))
    began = now()
    for number in range(1, SIZE + 1):
        network.heal(number)
    wait_for(lambda: are_equal(cluster.nodes), EQUAL_S, "not all hosts are equal")
    took_s = now() - began
    sent = sum(sent_bytes(network)) - sent
    found = content(cluster.nodes[0])
    differ = sum(len({each.get(place) for each in before}) > 1 for place in {*found, *before[0]})
    wrong, checked = ledger.faults(found)
    writes = {id(write): write for each in ledger.writes.values() for write in each}
    sure = sum(write.is_sure for write in writes.values())
    print(f"{len(writes):,} writes, {sure:,} acknowledged; hosts differed in {differ} places")
    print(f"all equal {took_s:.1f} s after the cut, with {sent / 1024:,.0f} KiB sent")
    print(f"{checked} of {len(ledger.writes)} places judged, {len(wrong)} are wrong", flush=True)
    for line in wrong:
        print(line)
    return checked > 0 and not wrong


def has_all_of(other: LocalNode, node: LocalNode) -> bool:
    reply = ask(node, "shared")
    return reply is not None and other.name not in {lag.name for lag in reply.lags}


def power_off(node: LocalNode) -> None:
    node.kill()
    clean_up(node.pid)


def photographed(node: LocalNode) -> Path:
    """A copy of this host's disk, as it is at one moment."""
    node.signal(signal.SIGSTOP)
    try:
        return Path(shutil.copytree(node.directory / "state", node.directory / "old"))
    finally:
        node.signal(signal.SIGCONT)


# --- figures --------------------------------------------------------------------------------------


def sent_bytes(network: Lan) -> list[int]:
    """The bytes that each host has sent, with all headers."""
    found = []
    for number in range(1, network.size + 1):
        with network.at(number):
            lines = Path("/proc/thread-self/net/dev").read_text().splitlines()
        found += [int(line.split()[9]) for line in lines if line.strip().startswith("eth0")]
    return found


def idle(network: Lan, seconds: float) -> float:
    """The bytes that a host sends in a second: the mean of all."""
    before = sum(sent_bytes(network))
    time.sleep(seconds)
    return (sum(sent_bytes(network)) - before) / seconds / network.size


def print_repair(one: LocalNode, away: LocalNode) -> None:
    """Print how much a host needs that was away, from what both have on their disks."""
    replicas = []
    for node in (one, away):
        with tempfile.TemporaryDirectory() as name:
            shutil.copy(node.directory / "state" / "shared", name)
            replicas.append(read_replica(DiskFiles(Path(name)), [ask(node, "status").cluster])[0])
    have, lack = replicas
    size, whole = (
        sum(len(encode(x)) for x in have.repair(seen)) for seen in (lack.version_vector, {})
    )
    print(f"repair after a month: {size:,} bytes; {len(have.entries):,} entries: {whole:,} bytes")


def delays(cluster: LocalCluster) -> None:
    """Print how long a write takes, and until all other hosts have it."""
    arrived: dict[str, list[float]] = {}

    def follow(node: LocalNode) -> None:
        with node.client() as client, contextlib.suppress(MusterError):
            for item in client.stream("shared.read", key="delays", follow=True):
                for part in item.parts:
                    arrived.setdefault(part, []).append(now())

    first, *others = cluster.nodes
    for node in others:
        threading.Thread(target=follow, args=(node,), daemon=True).start()
    took = []
    reached = []
    with first.client() as client:
        for number in range(SAMPLES):
            part = str(number)
            began = now()
            client.call("shared.put", key="delays", type="set", parts={part: ""})
            took.append(now() - began)
            wait_for(lambda part=part: len(arrived.get(part, ())) == len(others), 10.0, "not there")
            reached.append(max(arrived[part]) - began)
            time.sleep(APART_S)
        client.call("shared.remove", key="delays")
    for what, times in (("a write", took), ("until all have it", reached)):
        median = statistics.median(times)
        most = statistics.quantiles(times, n=100)[98]
        print(f"{what}: median {1000 * median:.1f} ms, 99 % {1000 * most:.1f} ms", flush=True)


def memory(cluster: LocalCluster) -> None:
    """Delete all, and print what a full copy costs."""

    def rss() -> list[float]:
        return [psutil.Process(node.pid).memory_info().rss / 2**20 for node in cluster.nodes]

    with cluster.nodes[0].client(60.0) as client:
        for row in client.call("shared").keys:
            client.call("shared.remove", key=row.key)
        wait_for(lambda: are_equal(cluster.nodes), EQUAL_S, "not all have deleted everything")
        assert not content(cluster.nodes[0]), "something is left"
        before = rss()
        began = now()
        for at in range(0, ENTRIES_MAX, PARTS_MAX):
            parts = {f"192.0.2.{at + each}": "" for each in range(PARTS_MAX)}
            client.call("shared.put", key="full", type="set", parts=parts)
        wrote_s = now() - began
        wait_for(lambda: are_equal(cluster.nodes), EQUAL_S, "not all have the entries")
        took_s = now() - began
    more = [after - was for after, was in zip(rss(), before, strict=True)]
    print(f"{ENTRIES_MAX:,} entries: {statistics.median(more):.0f} MiB more on a host, from "
          f"{statistics.median(before):.0f}; written in {wrote_s:.1f} s, on all hosts after "
          f"{took_s:.1f} s", flush=True)  # fmt: skip


# --- the run --------------------------------------------------------------------------------------


def sees_all(node: LocalNode) -> bool:
    status = ask(node, "status")
    return status is not None and status.members_alive == SIZE


@contextlib.contextmanager
def daemons(
    network: Lan, directory: Path, clock: WallClock, *, shared: bool
) -> Iterator[LocalCluster]:
    """The cluster, with or without shared data. Its hosts keep their disks."""
    with nodes_on(network, directory, {"agents": {"shared": shared}}) as cluster:
        for node in cluster.nodes:
            node.prefix = (*node.prefix, *clock.prefix())
        cluster.start()
        cluster.wait_for_leader()
        wait_for(lambda: all(map(sees_all, cluster.nodes)), EQUAL_S, "not all see each other")
        yield cluster


def run(seconds: float, idle_s: float) -> bool:
    with (
        tempfile.TemporaryDirectory(prefix="muster-bench-") as name,
        lan(f"shared-{os.getpid()}", SIZE) as network,
    ):
        directory = Path(name)
        clock = WallClock(Path(name, "clock"))
        sent: dict[bool, list[float]] = {False: [], True: []}
        for shared in [False, True] * TURNS if idle_s else []:
            with daemons(network, directory, clock, shared=shared):
                time.sleep(SETTLE_S)  # no request tells whether a node has settled
                sent[shared].append(idle(network, idle_s))
        if idle_s:
            means = (f"{statistics.mean(each):,.0f}" for each in sent.values())
            print("bytes per second and host without shared data, and with it:", *means, flush=True)
        with daemons(network, directory, clock, shared=True) as cluster:
            if idle_s:
                delays(cluster)
            is_well = cut(cluster, network, clock, seconds)
            if idle_s:
                memory(cluster)
    return is_well


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=5.0, help="of the cut")
    parser.add_argument("--idle", type=float, default=60.0, help="seconds; 0 measures no figures")
    arguments = parser.parse_args()
    require("shared")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so clean-up runs
    try:
        return 0 if run(60 * arguments.minutes, arguments.idle) else 1
    except LocalError as error:
        print(f"shared: {error}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
