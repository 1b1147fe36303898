"""Ask far more of the store than it can do. The writers must wait, and nothing else may suffer.

Run by `make acceptance NAME=overload FULL=1`, on a machine without other load. 200 agents each save
450 kB without pause, beside 900 concurrent puts of 250 kB. There must be no election, no stopped
program and no failed write. No daemon may grow by more than 200 MiB beyond what the stored data
needs, which a fresh process measures by storing as much.
"""

from __future__ import annotations

import argparse
import asyncio
import collections
import multiprocessing
import os
import re
import sys
import tempfile
import time
from pathlib import Path

import muster
from muster.node.commands.local_cluster import LocalCluster
from muster_protocol.programs.records import entries_of
from muster_protocol.store.commands import Command, Done, Put
from muster_protocol.store.registry import Registry
from testkit import daemons

AGENTS = 200
ENTRIES = 1_000
ENTRY_BYTES = 450
PUTS = 900
PUT_BYTES = 250_000
KEYS = 300
"""With a key for each put, the store would be full."""

GROWTH_MIB_MAX = 200
TIMEOUT_S = 240.0

AGENT = f"""
import os

import muster


class Big(muster.Agent):
    keyed = True

    @muster.action
    def save(self) -> None:
        for number in range({ENTRIES}):
            self.entries[f"{{number:06}}"] = os.urandom({ENTRY_BYTES})
"""


def memory_mib(pid, field):
    return int(re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) // 1024


def data_mib():
    """The memory of a store with this test's data."""
    before = memory_mib("self", "VmRSS")
    registry = Registry()

    def store(key, size):
        command = Command("0" * 32, registry.applied + 1, 0, 0.0, Put(key, os.urandom(size)))
        assert isinstance(registry.apply(command), Done)

    for agent in range(AGENTS):
        for number in range(ENTRIES):
            store(f"{entries_of(f'big/0/{agent:03}')}{number:06}", ENTRY_BYTES)
    for number in range(KEYS):
        store(f"large/{number}", PUT_BYTES)
    return memory_mib("self", "VmRSS") - before


async def write(node, seconds):
    """Returns the durations of each kind of write, and the errors."""
    until = time.monotonic() + seconds
    durations = collections.defaultdict(list)
    errors = collections.Counter()
    value = os.urandom(PUT_BYTES)

    async def repeat(kind, work, *arguments, pause_s=0.0):
        while (began := time.monotonic()) < until:
            try:
                await work(*arguments)
            except muster.MusterError as error:
                errors[f"{kind}: {error}"] += 1
                await asyncio.sleep(1.0)
            else:
                durations[kind].append(time.monotonic() - began)
                await asyncio.sleep(pause_s)

    async with muster.connect(str(node.socket), timeout_s=TIMEOUT_S) as client:
        agents = [client.agent("big", str(key), timeout_s=TIMEOUT_S) for key in range(AGENTS)]
        await asyncio.gather(
            *(repeat("saves", agent.call, "save") for agent in agents),
            *(repeat("large puts", client.kv.put, f"large/{n % KEYS}", value) for n in range(PUTS)),
            repeat("small puts", client.kv.put, "small", b"1", pause_s=0.5),
        )
    return durations, errors


def terms(cluster):
    return [daemons.ask(node, "raft").term for node in cluster.nodes]


def violations(cluster, seconds, needed_mib):
    first = daemons.with_workers(cluster)
    ledger = cluster.directory / "ledger"
    script = f"echo start >>{ledger}; trap 'echo stop >>{ledger}; exit' TERM; sleep infinity & wait"
    daemons.muster(first, "run", "--name", "calm", "--replicas", "3", "--", "sh", "-c", script)
    (cluster.directory / "big.py").write_text(AGENT)
    daemons.muster(first, "run", str(cluster.directory / "big.py"))
    terms_before = terms(cluster)
    idle_mib = [memory_mib(node.process.pid, "VmRSS") for node in cluster.nodes]
    leader = cluster.leader()
    follower = next(node for node in cluster.nodes if node is not leader)
    print(f"{leader.name} leads, and the clients use {follower.name}")
    durations, errors = asyncio.run(write(follower, seconds))
    for kind, times in durations.items():
        print(f"{len(times):,} {kind}; the slowest took {max(times):.1f} s")
    yield from (f"{count} of the {error}" for error, count in errors.most_common(10))
    for node, idle in zip(cluster.nodes, idle_mib, strict=True):
        peak = memory_mib(node.process.pid, "VmHWM")
        growth = peak - idle - needed_mib
        print(f"{node.name}: {peak} MiB = {idle} idle + {needed_mib} for the data + {growth}")
        if growth > GROWTH_MIB_MAX:
            yield f"{node.name} has grown by {growth} MiB beyond its data"
    if terms(cluster) != terms_before:
        yield f"there was an election: the terms went from {terms_before} to {terms(cluster)}"
    if (events := ledger.read_text().split()) != ["start"] * 3:
        yield f"instances were stopped: {' '.join(events)}"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=300, help="for how long new writes begin")
    seconds = parser.parse_args().seconds
    if seconds < 1:
        parser.error("--seconds must be at least 1")
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        needed_mib = pool.apply(data_mib)
    with (
        tempfile.TemporaryDirectory(prefix="muster-overload-") as directory,
        LocalCluster(Path(directory), 3, network="127.0.187") as cluster,
    ):
        found = list(violations(cluster, seconds, needed_mib))
        for node in cluster.nodes if found else ():
            lines = node.log_path.read_text().splitlines()
            notable = [line for line in lines if re.search(r"raft\.|lease|(?i:warn|error)", line)]
            print(f"the log of {node.name}:", *notable[:20], sep="\n    ")
    print("\n".join(found) or "no election, no stopped program, no failed write")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
