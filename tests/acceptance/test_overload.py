"""Ask far more of the store than it can do. The writers must wait, and nothing else may suffer.

In the long form, 200 agents each save 450 kB without pause, beside 900 concurrent puts of 250 kB.
"""

import asyncio
import multiprocessing
import os
import time

import muster
from muster_protocol.programs.records import entries_of
from muster_protocol.store.commands import Command, Done, Put
from muster_protocol.store.registry import Registry
from testkit.daemons import answer_of
from testkit.memory_limits import memory_mib

ENTRIES = 1_000
ENTRY_BYTES = 450
PUT_BYTES = 250_000
PUTS_PER_KEY = 3
"""With a key for each put, the store would be full."""

GROWTH_MIB_MAX = 200
"""A daemon may grow by this much beyond what the stored data needs."""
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


def data_mib(agents, keys):
    """The memory of a store with this test's data. It needs a fresh process."""
    before = memory_mib("self", "VmRSS")
    registry = Registry()

    def store(key, size):
        command = Command("0" * 32, registry.applied + 1, 0, 0.0, Put(key, os.urandom(size)))
        assert isinstance(registry.apply(command), Done)

    for agent in range(agents):
        for number in range(ENTRIES):
            store(f"{entries_of(f'big/0/{agent:03}')}{number:06}", ENTRY_BYTES)
    for number in range(keys):
        store(f"large/{number}", PUT_BYTES)
    return memory_mib("self", "VmRSS") - before


async def write(host, agents, keys, seconds):
    """Returns the durations of the writes. The first one that fails raises its error."""
    ends = time.monotonic() + seconds
    value = os.urandom(PUT_BYTES)
    durations = []

    async def repeat(work, *arguments, pause_s=0.0):
        while (began := time.monotonic()) < ends:
            await work(*arguments)
            durations.append(time.monotonic() - began)
            await asyncio.sleep(pause_s)  # the small puts stand for an ordinary client

    async with muster.connect(host.socket, timeout_s=TIMEOUT_S) as client:
        big = [client.agent("big", str(key), timeout_s=TIMEOUT_S) for key in range(agents)]
        large = [f"large/{number}" for number in range(keys)] * PUTS_PER_KEY
        await asyncio.gather(
            *(repeat(agent.call, "save") for agent in big),
            *(repeat(client.kv.put, key, value) for key in large),
            repeat(client.kv.put, "small", b"1", pause_s=0.5),
        )
    return durations


def test_overload_causes_no_election_no_stopped_program_and_no_failed_write(lab):
    agents, keys, seconds = lab.size((20, 100, 15), (200, 300, 300))
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        needed_mib = pool.apply(data_mib, (agents, keys))
    cluster = lab.namespaces()
    events = lab.shared / "events"
    script = f'echo start >>{events}; trap "echo stop >>{events}; exit" TERM; sleep infinity & wait'
    cluster.run(f"muster run --name calm --replicas 3 -- sh -c '{script}'")
    (lab.shared / "big.py").write_text(AGENT)
    cluster.run(f"muster run {lab.shared}/big.py")
    terms = [answer_of(host.node, "raft").term for host in cluster]
    idle_mib = {host: memory_mib(host.node.pid, "VmRSS") for host in cluster}

    durations = asyncio.run(write(cluster.without(cluster.leader())[0], agents, keys, seconds))

    growth_mib = [memory_mib(x.node.pid, "VmHWM") - idle_mib[x] - needed_mib for x in cluster]
    lab.report(f"{len(durations)} writes, the slowest in {max(durations):.1f} s; {growth_mib=}")
    assert max(growth_mib) <= GROWTH_MIB_MAX
    assert [answer_of(host.node, "raft").term for host in cluster] == terms
    assert events.read_text().split() == ["start"] * 3
