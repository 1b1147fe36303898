"""The disks of whole nodes fill up, stall or become slow, and recover later."""

from __future__ import annotations

import pytest
import trio

from muster_protocol.errors import Refused
from muster_protocol.store.commands import Put
from muster_simulator.machines.disk import CAPACITY_BYTES
from muster_simulator.troubled_disks import DisksOptions, DisksRun
from testkit.control import ask
from testkit.node_cluster import NodeCluster, SimNode, node_cluster

pytestmark = pytest.mark.slow


def fill(*nodes: SimNode, use_reserve: bool = True) -> None:
    """With or without the space that they have reserved for this."""
    for sim in nodes:
        disk = sim.host.disk
        disk.capacity_bytes = disk.used_bytes() - (0 if use_reserve else disk.reserved_bytes)


def free_space(*nodes: SimNode) -> None:
    for sim in nodes:
        sim.host.disk.capacity_bytes = CAPACITY_BYTES


def level(*nodes: SimNode) -> bool:
    ends = {sim.components.consistency.voter.journal.durable_index for sim in nodes}
    return len(ends) == 1


async def reasons(sim: SimNode) -> list[str]:
    return [problem.what for problem in (await ask(sim, "status")).problems]


async def founded(cluster: NodeCluster) -> tuple[SimNode, list[SimNode]]:
    await cluster.start()
    leader = await cluster.founded()
    await cluster.put(leader, "before", b"1")
    return leader, [sim for sim in cluster.nodes if sim is not leader]


async def test_one_full_disk_is_reported_and_missed_by_nobody(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        leader, (follower, _) = await founded(cluster)
        fill(follower)
        await trio.sleep(15.0)
        for number in range(20):
            await cluster.put(leader, f"k{number}", b"1")
        for sim in (leader, follower):
            (reason,) = await reasons(sim)
            assert reason.startswith(f"the disk of {follower.name} is full: ")
        free_space(follower)
        await cluster.until(lambda: level(*cluster.nodes), 30.0)
        await trio.sleep(15.0)
        assert await reasons(leader) == []


async def test_a_leader_without_space_lets_another_lead(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        leader, others = await founded(cluster)
        fill(leader)
        await cluster.until(lambda: cluster.leader(*others), 15.0)
        await cluster.put(leader, "through", b"another")
        assert leader.is_up
        free_space(leader)
        await cluster.until(lambda: level(*cluster.nodes), 30.0)


async def test_two_full_disks_of_three_make_the_cluster_read_only_until_there_is_free_space(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        leader, others = await founded(cluster)
        fill(*others)
        await cluster.until(lambda: leader.running.full_disks.read_only, 10.0)
        for sim in cluster.nodes:
            with pytest.raises(Refused, match=r"read-only: the disks of .* are full"):
                await cluster.put(sim, "k", b"1")
            assert await cluster.get(sim, "before") == b"1"
        assert (await reasons(leader))[0].startswith("read-only")
        free_space(*others)
        await cluster.until(lambda: not leader.running.full_disks.read_only, 10.0)
        await cluster.put(others[0], "after", b"1")
        await cluster.until(lambda: level(*cluster.nodes), 30.0)


async def test_a_lone_voter_without_space_still_answers_reads(autojump_clock: object) -> None:
    async with node_cluster(1) as cluster:
        leader, _ = await founded(cluster)
        fill(leader)
        await cluster.until(lambda: leader.running.full_disks.read_only, 10.0)
        with pytest.raises(Refused, match="read-only"):
            await cluster.put(leader, "k", b"1")
        assert await cluster.get(leader, "before") == b"1"
        free_space(leader)
        await cluster.until(lambda: not leader.running.full_disks.read_only, 10.0)
        await cluster.put(leader, "k", b"1")


async def test_what_was_asked_before_the_disks_were_known_to_be_full_is_not_lost(
    autojump_clock: object,
) -> None:
    """Between the last check and the first write without space there is always a moment."""
    async with node_cluster(3) as cluster:
        leader, others = await founded(cluster)
        fill(*others, use_reserve=False)
        done = trio.Event()

        async def put() -> None:
            await cluster.do(leader, Put("caught", b"1"), within_s=60.0)
            done.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(put)
            await trio.sleep(20.0)
            assert not done.is_set(), "nobody has it on a disk but one"
            free_space(*others)
            with trio.fail_after(30.0):
                await done.wait()
        assert await cluster.get(others[0], "caught") == b"1"


async def test_full_disks_still_elect_a_leader_and_answer_reads(autojump_clock: object) -> None:
    """Votes have to be written down: there is space reserved for that."""
    async with node_cluster(3) as cluster:
        leader, others = await founded(cluster)
        fill(*others)
        await cluster.until(lambda: leader.running.full_disks.read_only, 10.0)
        await cluster.crash(leader)
        await cluster.until(lambda: cluster.leader(*others), 30.0)
        assert await cluster.get(others[0], "before") == b"1"
        with pytest.raises(Refused, match="read-only"):
            await cluster.put(others[1], "k", b"1")


async def test_who_loses_its_seat_on_a_full_disk_stays_a_member(autojump_clock: object) -> None:
    async with node_cluster(4, founders=3) as cluster:
        leader, others = await founded(cluster)
        goes = next(sim for sim in others if sim.components.consistency.has_seat)
        fill(goes, use_reserve=False)
        await ask(leader, "raft.remove", node=goes.name)
        await trio.sleep(20.0)
        assert goes.is_up
        free_space(goes)
        await cluster.until(lambda: not goes.components.consistency.has_seat, 30.0)
        assert await cluster.get(goes, "before") == b"1"


async def test_a_node_starts_on_a_full_disk(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        leader, (follower, _) = await founded(cluster)
        await cluster.crash(follower)
        fill(follower)
        await cluster.start(follower)
        await cluster.until(lambda: follower.components.consistency.voter is not None, 30.0)
        await cluster.put(leader, "k", b"1")
        assert any("the disk of" in what for what in await reasons(follower))


@pytest.mark.parametrize(
    "options",
    [
        DisksOptions(seed=1, trouble="full", spared=1, spares_leader=True),
        DisksOptions(seed=2, trouble="full", spared=1, spares_leader=True, election="handover"),
        DisksOptions(seed=3, trouble="stalled", spared=1),
        DisksOptions(seed=4, trouble="slow", election="handover"),
        DisksOptions(seed=5, trouble="slow", election="crash", sync_s=3.0),
        DisksOptions(seed=73, trouble="slow", nodes=5, spared=2, sync_s=3.0),
    ],
    ids=lambda options: f"{options.trouble}-{options.election}",
)
def test_the_cluster_makes_progress_with_troubled_disks_on_a_majority(
    options: DisksOptions,
) -> None:
    DisksRun(options).run()


async def test_the_status_reports_hanging_disks_before_a_write_times_out(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        leader, _ = await founded(cluster)
        await trio.sleep(5.0)
        for sim in cluster.nodes:
            sim.host.disk.hang()
        try:
            with trio.move_on_after(6.0):
                await cluster.put(leader, "k", b"1")
            early = await reasons(leader)
            await trio.sleep(20.0)
            late = await reasons(leader)
        finally:
            cluster.unblock_all()
        assert any(what.startswith(f"the disk of {leader.name} hangs") for what in early)
        assert sum("hangs" in what for what in late) == 3
        await trio.sleep(20.0)
        assert await reasons(leader) == []
