"""This version opens the disks that an earlier release left, and the cluster goes on from them.

`write_state.py` says what happened to that cluster.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import trio

from compat import users
from muster.base.files import write_atomically
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.types import Severity
from muster_simulator.cluster import SECRET
from simulation.test_programs import Site
from testkit.control import ask
from testkit.node_cluster import NodeCluster, SimNode, node_cluster
from testkit.releases import RELEASES, since

pytestmark = pytest.mark.slow

CLUSTERS = [Path(__file__).with_name("states") / release for release in RELEASES]
WITH_USERS = [states for states in CLUSTERS if (states / "records.json").exists()]


def lay_down(directory: Path, sim: SimNode) -> None:
    """Put this state on the node's disk."""
    files = sim.host.disk.mount()
    for path in directory.iterdir():
        write_atomically(files, path.name, path.read_bytes())
    sim.host.disk.unmount()


@pytest.mark.parametrize("states", CLUSTERS, ids=lambda path: path.name)
async def test_a_cluster_goes_on_from_the_disks_of_an_earlier_release(
    states: Path, autojump_clock: object
) -> None:
    async with node_cluster(3) as cluster:
        for sim in cluster.nodes:
            lay_down(states / sim.name, sim)
        await cluster.start()
        await cluster.founded()
        for sim in cluster.nodes:
            assert sim.me.encode() in (states / sim.name / "identity").read_bytes()
            assert await cluster.get(sim, "key/3") == b"value 11", "it is in the snapshot"
            assert await cluster.get(sim, "last") == b"value", "it is in the log only"
            kinds = [event.kind for event in sim.running.event_store.events()]
            assert kinds.count("cluster.founded") == 1, "it goes on, and founds nothing"
            assert kinds.count("node.started") >= 2
            assert [note for _, note in sim.notes if note.severity is Severity.ERROR] == []


# --- what the users had ---------------------------------------------------------------------------


@pytest.mark.parametrize("states", WITH_USERS, ids=lambda path: path.name)
async def test_every_record_is_read_as_the_earlier_release_reads_it(states: Path) -> None:
    """Pages are in the simulator's format here. `test_stored_files.py` opens those in SQLite."""
    recorded = json.loads((states / "records.json").read_text(encoding="utf-8"))
    async with node_cluster(3) as cluster:
        for sim in cluster.nodes:
            lay_down(states / sim.name, sim)
            found = users.records(sim.host.disk.mount(), Keyring([SECRET], label="muster"))
            for key, record in recorded.items():
                assert has_all(found.get(key), record), f"{key} is read as {found.get(key)}"


def has_all(now: Any, then: Any) -> bool:
    """Whether all that was read then is read now. Later releases may add fields."""
    if isinstance(then, dict):
        return isinstance(now, dict) and all(has_all(now.get(key), then[key]) for key in then)
    if isinstance(then, list):
        return isinstance(now, list) and all(map(has_all, now, then)) and len(now) >= len(then)
    return bool(now == then)


@pytest.mark.parametrize("states", WITH_USERS, ids=lambda path: path.name)
async def test_programs_agents_and_locks_go_on(states: Path, autojump_clock: object) -> None:
    # The states were written with the seed "1". Its sessions must not come again.
    async with node_cluster(3, seed="2") as cluster:
        here = Site(cluster)
        for sim in cluster.nodes:
            lay_down(states / sim.name, sim)
        await cluster.start()
        sim = await cluster.founded()
        await locks_go_on(cluster, sim)
        async with users.running(here, "threads") as call:
            assert {row["value"]: row["results"] for row in await call("Tried")} == {1: 2, 33: 1}
        async with users.running(here, "shop") as call:
            assert await call("Add", items=1) == 4
            await trio.sleep(40.0)
            assert await call("Add", items=1) == 10, "the planned action has added five"
        rolled_back = await ask(sim, "programs.rollback", name="shop")
        assert "with the state that it had then" in rolled_back.message
        shown = await here.ask(sim, "programs.list")
        states_now = {program.name: program.state for program in shown.programs}
        assert states_now["web"] == "running"
        assert states_now["idle"] == "stopped"
        assert states_now["report"] == "scheduled"
        assert [host.copies for host in shown.hosts if host.is_drained] == [0]
        assert (await ask(sim, "locks.list")).locks == [], "nobody has renewed the lease"
        (silence,) = (await ask(sim, "alerts")).silences
        assert (silence.what, silence.reason) == ("memory", "a test")


async def locks_go_on(cluster: NodeCluster, sim: SimNode) -> None:
    """A client that is still there keeps its lock, and the key that it has attached."""
    await ask(sim, "leases.renew", lease=users.LEASE)
    (lock,) = (await ask(sim, "locks.list")).locks
    assert [(claim.value, bool(claim.token)) for claim in lock.claims] == [("n1:80", True)]
    assert await cluster.get(sim, "attached") == b"to the lease"


@pytest.mark.parametrize("release", since("0.4.0"))
async def test_histories_and_grants_go_on(release: str, autojump_clock: object) -> None:
    async with node_cluster(3, seed="2") as cluster:
        Site(cluster)  # gives each node a worker
        for sim in cluster.nodes:
            lay_down(CLUSTERS[0].with_name(release) / sim.name, sim)
        await cluster.start()
        sim = await cluster.founded()
        await trio.sleep(30.0)
        assert {"anna", "ci"} <= {each.name for each in (await ask(sim, "access.list")).entries}
        await ask(sim, "programs.rollback", name="wiki")
        await trio.sleep(20.0)
        (wiki,) = (await ask(sim, "programs.list", name="wiki")).programs
        assert (wiki.state, wiki.rollout.state) == ("running", "healthy")
        assert wiki.program.task.container.image == "registry.example.org/wiki:1"


def test_the_state_of_the_next_release_can_be_written(tmp_path: Path) -> None:
    here = Path(__file__).parent
    subprocess.run(
        [sys.executable, str(here / "write_state.py"), str(tmp_path / "next")],
        env={**os.environ, "PYTHONPATH": str(here.parent)},
        check=True,
    )
    written = kinds(tmp_path / "next")
    assert [kinds(states) - written for states in WITH_USERS] == [set()] * len(WITH_USERS)


def kinds(states: Path) -> set[str]:
    """The kinds of records that users have left."""
    records = json.loads((states / "records.json").read_text(encoding="utf-8"))
    return {key.partition("/")[0] for key in records}
