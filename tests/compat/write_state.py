"""Write the disks of a small cluster, as a release leaves them, for the tests of later versions.

Run this with the release's own code, before any of that changes:

    PYTHONPATH=tests .venv/bin/python tests/compat/write_state.py tests/compat/states/VERSION

Three simulated nodes found a cluster, lose their leader, and cut one node off for a while.
Meanwhile, the cluster has users (`users.py`). Each directory is one node's whole state directory.
Only one node keeps its flight record. That has both files of the ring, so the second one begins
with the saved state of each machine. `records.json` is what the release itself reads in the store.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from compat import users
from muster.base.flight import recorder
from muster.base.flight.flight_records import FILE_NAMES
from muster.store import voter
from muster.store.replica import SnapshotPolicy
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.effects import Emit
from muster_protocol.types import Scope
from muster_simulator.deterministic import run_seeded
from simulation.test_programs import Site
from testkit.node_cluster import NodeCluster, SimNode, node_cluster

SNAPSHOTS = SnapshotPolicy(every_entries=10, keep_entries=3)
"""Small limits, so that even a short run takes snapshots."""


async def live(cluster: NodeCluster) -> SimNode:
    """Run the cluster through its events. Returns the node that saw most of them."""
    here = Site(cluster)
    await cluster.start()
    first = await cluster.founded()
    await users.use(here, first)
    for number in range(12):
        await cluster.put(first, f"key/{number % 4}", b"value %d" % number)
    await cluster.crash(first)
    survivors = [sim for sim in cluster.nodes if sim is not first]
    await cluster.until(lambda: cluster.leader(*survivors))
    second = cluster.leader(*survivors)
    assert second is not None
    await cluster.put(second, "without", first.name.encode())
    await cluster.until(lambda: second.member(first).state is MemberState.FAILED)
    await turn_the_ring(cluster, second)
    await cluster.start(first)
    await cluster.until(cluster.leader)
    emit = Emit("app.said", {"by": second.name}, scope=Scope.CLUSTER)
    second.parts.supervisor._executor.perform(emit)
    await cluster.get(second, "without")
    for other in cluster.nodes:
        if other is not second:
            cluster.fabric.cut(second.host.ip, other.host.ip)
    await cluster.until(lambda: not second.running.verdict().may_act)
    cluster.fabric.heal_all()
    await cluster.until(cluster.leader)
    await cluster.put(second, "last", b"value")
    await users.lock(second)
    for sim in cluster.nodes:
        await cluster.stop(sim)
    return second


async def turn_the_ring(cluster: NodeCluster, sim: SimNode) -> None:
    """Make the node's flight recorder continue in its second file."""
    usual = recorder.FILE_BYTES_MAX
    recorder.FILE_BYTES_MAX = 0
    await cluster.until(lambda: FILE_NAMES[1] in sim.host.disk.files)
    recorder.FILE_BYTES_MAX = usual


async def main() -> None:
    target = Path(sys.argv[1])
    async with node_cluster(3) as cluster:
        recorded = await live(cluster)
        for sim in cluster.nodes:
            directory = target / sim.name
            directory.mkdir(parents=True)
            for name, file in sim.host.disk.files.items():
                if sim is recorded or name not in FILE_NAMES:
                    (directory / name).write_bytes(bytes(file.data))
        read = users.records(recorded.host.disk.mount(), recorded.running.keys())
    text = json.dumps(read, indent=1, sort_keys=True)
    (target / "records.json").write_text(f"{text}\n", encoding="utf-8")


if __name__ == "__main__":
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(voter, "SNAPSHOTS", SNAPSHOTS)
        run_seeded(main, seed="1")
