"""Whole production nodes on virtual time: components, gossip, Raft and signals together."""

from __future__ import annotations

import copy
import itertools
from dataclasses import replace
from typing import Any

import pytest
import trio
import trio.lowlevel

from muster.base.disk_space import RESERVE_BYTES
from muster.base.files import write_atomically
from muster.base.world import SeededEntropy
from muster.membership.other_clusters import PROBE_INTERVAL_S
from muster.runtime.host import HostState
from muster.store.disaster_recovery import restore
from muster.store.disk.backups import Backup, BackupFileHeader
from muster.store.disk.state_replacement import rejoin
from muster.store.replica import SnapshotPolicy
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.effects import Emit
from muster_protocol.errors import OutcomeUnknown, Refused, RemoteError
from muster_protocol.membership.peers import DISCOVERED, MemberSeen
from muster_protocol.signals.relay import StreamUp
from muster_protocol.signals.signal import SIGNALS_MISSED
from muster_protocol.store.commands import Command, Done, Expired, Get, Put, StoreResult
from muster_protocol.store.registry import Registry
from muster_protocol.types import Address, ClusterId, NodeId, Scope
from muster_simulator.cluster import SECRET
from muster_simulator.links import Link
from muster_simulator.machines.disk import CAPACITY_BYTES
from testkit.control import ask
from testkit.node_cluster import NodeCluster, SimNode, node_cluster, registry_of

pytestmark = pytest.mark.slow


async def a_fourth_without_a_seat(cluster: NodeCluster) -> SimNode:
    """Start three founders of four, and then the fourth."""
    *founders, fourth = cluster.nodes
    await cluster.start(*founders)
    await cluster.until(lambda: cluster.leader(*founders))
    await cluster.start(fourth)
    await cluster.until(lambda: fourth.components.consistency.cluster)
    await cluster.until(lambda: fourth.running.verdict().may_act)
    return fourth


async def test_three_nodes_found_a_cluster_and_agree(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        for node in cluster.nodes:
            await cluster.put(node, f"from {node.number}", b"value")
        for reader in cluster.nodes:
            for writer in cluster.nodes:
                assert await cluster.get(reader, f"from {writer.number}") == b"value"


async def test_a_killed_leader_is_detected_replaced_and_comes_back(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        others = [n for n in cluster.nodes if n is not leader]
        await cluster.put(leader, "k", b"before")
        gone = leader.me
        await cluster.crash(leader)
        assert await cluster.until(lambda: cluster.leader(*others)) < 1.0
        await cluster.put(others[0], "k", b"after")
        states = lambda: [  # noqa: E731 (one line of meaning)
            m.state for o in others for m in o.running.members() if m.id == gone
        ]
        assert await cluster.until(lambda: states() == [MemberState.FAILED] * 2) < 6.0
        await cluster.start(leader)
        await cluster.until(cluster.leader)
        assert await cluster.get(leader, "k") == b"after"


async def test_power_loss_of_all_loses_nothing_acknowledged(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        for number in range(20):
            await cluster.put(cluster.nodes[number % 3], f"k{number}", b"%d" % number)
        for node in cluster.nodes:
            node.scope.cancel()
            node.host.power_off(tear=True)
        await trio.sleep(1)
        await cluster.start()
        await cluster.founded()
        for number in range(20):
            assert await cluster.get(cluster.nodes[0], f"k{number}") == b"%d" % number


async def test_a_node_that_is_far_behind_may_still_write(autojump_clock: object) -> None:
    """A node that is no voter keeps no replica of the store and has heard of no revision: its new
    change looks as old as a forgotten one until the cluster has told it where it stands."""
    async with node_cluster(4, founders=3) as cluster:
        fourth = await a_fourth_without_a_seat(cluster)
        leader = await cluster.founded()
        for node in cluster.nodes[:3]:
            registry_of(node).sessions_max = 2
        for number in range(5):
            await cluster.put(leader, "k", b"%d" % number)
        assert fourth.components.consistency.revision() == 0
        assert isinstance(await cluster.put(fourth, "k", b"fourth"), Done)
        assert fourth.components.consistency.revision() == registry_of(leader).revision == 6
        old = Command("f" * 32, 1, 0, 0.0, Put("k", b"old"))
        deadline = trio.current_time() + 10.0
        submit = fourth.components.consistency.submit
        assert isinstance(await submit(old, is_first=False, deadline=deadline), Expired)
        assert await cluster.get(fourth, "k") == b"fourth"


async def test_a_cut_off_minority_refuses_at_once_and_recovers(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        others = [n for n in cluster.nodes if n is not leader]
        for other in others:
            cluster.fabric.cut(leader.host.ip, other.host.ip)
        await cluster.until(lambda: cluster.leader(*others))
        await cluster.until(lambda: not leader.running.verdict().may_act, 5.0)
        started = trio.current_time()
        with pytest.raises(Refused, match="1 of 3 voters in reach"):
            await cluster.put(leader, "k", b"must not be")
        assert trio.current_time() - started < 0.1
        await cluster.until(lambda: leader.notices("partition.minority"), 2.0)
        await cluster.put(others[0], "k", b"majority")
        cluster.fabric.heal_all()
        await cluster.until(lambda: leader.running.verdict().may_act)
        await cluster.until(cluster.leader)
        assert await cluster.get(leader, "k") == b"majority"


async def test_a_write_that_the_leader_could_not_confirm_is_unknown_or_done(
    autojump_clock: object,
) -> None:
    """Cut off in the middle: the client is told that it is not known, never that it failed."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        outcomes: list[str] = []

        async def write() -> None:
            try:
                await cluster.put(leader, "k", b"v")
                outcomes.append("committed")
            except OutcomeUnknown:
                outcomes.append("unknown")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            await trio.lowlevel.checkpoint()
            for other in cluster.nodes:
                if other is not leader:
                    cluster.fabric.cut(leader.host.ip, other.host.ip)
        assert outcomes[0] in ("committed", "unknown")


async def test_a_signal_of_scope_cluster_reaches_every_member_once_and_in_order(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(5)
        inboxes = [node.parts.bus.subscribe([REPORTED], name="test") for node in cluster.nodes]
        for number in range(100):
            emit(cluster.nodes[0], number)
        await trio.sleep(5)
        for inbox in inboxes:
            numbers = []
            while (signal := inbox.next_nowait()) is not None:
                numbers.append(signal.data["number"])
            assert numbers == list(range(100))


async def test_who_went_back_to_a_snapshot_of_its_memory_is_heard_when_its_clock_is_set(
    autojump_clock: object,
) -> None:
    """Its packets have numbers that the others have seen, for as long as it went back."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        gone_back, other, _ = cluster.nodes

        def refused() -> int:
            return dict(other.parts.channel.statistics().refused).get("replayed", 0)

        sealer = gone_back.parts.channel.sealer
        counter = sealer._counter
        await trio.sleep(120.0)
        sealer._counter = counter
        await trio.sleep(10.0)
        assert refused() > 0
        gone_back.host.clock.step_wall(120.0)
        await trio.sleep(2.0)
        before = refused()
        await trio.sleep(30.0)
        assert refused() == before


async def test_what_a_burst_of_signals_costs_is_reported_to_the_other_members(
    autojump_clock: object,
) -> None:
    """More than fit into the relay's mailbox, in one turn of the loop."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(5)
        patterns = [REPORTED, SIGNALS_MISSED]
        inboxes = [
            node.parts.bus.subscribe(patterns, name="test", queue_max=16_384)
            for node in cluster.nodes[1:]
        ]
        for number in range(10_000):
            emit(cluster.nodes[0], number)
        await trio.sleep(15)
        for inbox in inboxes:
            numbers = []
            missed = 0
            while (signal := inbox.next_nowait()) is not None:
                if signal.type == REPORTED:
                    numbers.append(signal.data["number"])
                else:
                    missed += signal.data["count"]
                    assert signal.data["origin"] == cluster.nodes[0].me
            assert numbers == sorted(set(numbers))
            assert len(numbers) + missed == 10_000


@pytest.mark.parametrize("address", [["10.0.0.9", 70_000], ["web9.example", 7411]])
async def test_what_is_no_address_is_looked_for_by_nobody(
    address: list[Any], autojump_clock: object
) -> None:
    """A name would be looked up in the daemon's loop, and there is no such port."""
    async with node_cluster(1) as cluster:
        await cluster.start()
        (node,) = cluster.nodes
        await trio.sleep(2.0)
        node.parts.supervisor._executor.perform(Emit(DISCOVERED, {"addresses": [address]}))
        await trio.sleep(2.0)
        state = agent_state(node, "failure")
        assert (state.state, state.restarts) == (HostState.RUNNING, 0)
        assert node.parts.channel.statistics().packets_sent == 0


REPORTED = "cluster.load.reported"


def emit(node: SimNode, number: int) -> None:
    effect = Emit(REPORTED, {"number": number}, scope=Scope.CLUSTER)
    node.parts.supervisor._executor.perform(effect)


def agent_state(node: SimNode, name: str) -> Any:
    return next(c for c in node.parts.supervisor.statistics() if c.name == name)


VOTER_SNAPSHOTS = "muster.store.voter.SNAPSHOTS"


async def break_until_parked(cluster: NodeCluster, node: SimNode, name: str) -> None:
    """Break a component again and again, each time that it works."""
    while agent_state(node, name).state is not HostState.PARKED:
        if agent_state(node, name).state is HostState.RUNNING:
            break_agent(cluster, node, name)
            getattr(node.components, name).surroundings.post(object())
        await trio.sleep(0.05)


def break_agent(cluster: NodeCluster, node: SimNode, name: str) -> None:
    """The next thing that this component handles raises."""

    def broken(event: Any, *, now: float) -> Any:
        raise RuntimeError("a bug")

    node.components.__getattribute__(name).handle = broken


@pytest.mark.parametrize("name", ["failure", "signals", "discovery", "consistency", "partition"])
async def test_a_component_that_raises_is_restarted_and_takes_nothing_else_down(
    autojump_clock: object, name: str
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        node = cluster.nodes[0]
        await cluster.put(node, "k", b"before")
        break_agent(cluster, node, name)
        agent = getattr(node.components, name)
        agent.surroundings.post(object())
        await cluster.until(lambda: agent_state(node, name).restarts == 1)
        await cluster.until(lambda: agent_state(node, name).state is HostState.RUNNING)
        parts = node.parts
        assert all(c.restarts == (c.name == name) for c in parts.supervisor.statistics())
        await cluster.until(cluster.leader)
        await cluster.put(node, "k", b"after")
        assert await cluster.get(cluster.nodes[1], "k") == b"after"


@pytest.mark.parametrize("name", ["failure", "consistency"])
async def test_a_component_that_is_parked_is_the_reason_and_not_what_comes_of_it(
    autojump_clock: object, name: str
) -> None:
    """No voter was reached, it said first, that something drops packets, or who had been refused
    some time ago."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        node = cluster.nodes[0]
        refusal = RemoteError("foreign-key", "another secret")
        node.parts.channel.refusals.count(refusal, Address("127.0.0.9", 7411))
        await break_until_parked(cluster, node, name)
        await trio.sleep(15.0)
        assert (await ask(node, "status")).reason == (
            f"the component {name} of musterd on {node.name} has failed too often, and is parked: "
            "RuntimeError: a bug"
        )


def relabel(cluster: NodeCluster) -> None:
    """Give another label to the nodes that start from now on."""
    cluster._settings["cluster.label"] = "other"
    cluster._keys = Keyring([SECRET], label="other")


async def test_a_new_node_with_another_label_says_so_by_itself(autojump_clock: object) -> None:
    """The others do not answer its packets. Its status had only `muster doctor` to advise."""
    async with node_cluster(3, founders=2) as cluster:
        *founders, new = cluster.nodes
        await cluster.start(*founders)
        await cluster.until(lambda: cluster.leader(*founders))
        relabel(cluster)
        await cluster.start(new)
        await trio.sleep(2 * PROBE_INTERVAL_S)
        status = await ask(new, "status")
        assert (status.verdict, status.reason.partition(": ")[2]) == (
            "FOUNDING",
            "it has another label",
        )


@pytest.mark.parametrize("joins", [[], ["127.0.0.1", "127.0.0.2", "127.0.0.3"]])
async def test_a_neighbouring_cluster_is_not_blamed_for_a_missing_host(
    autojump_clock: object, joins: list[str]
) -> None:
    """The status advised copying the secret to it."""
    async with node_cluster(3, cluster__join=joins) as cluster:
        one, two, _ = cluster.nodes
        await cluster.start(one, two)
        await ask(one, "join", addresses=["127.0.0.2"])
        await trio.sleep(15.0)
        refusal = RemoteError("foreign-key", "another secret")
        one.parts.channel.refusals.count(refusal, Address("127.0.0.9", 7411))
        reason, neighbour = (await ask(one, "status")).problems
        who = "; no member at 127.0.0.3:7411" if joins else " (n1, n2)"
        assert reason.what == f"no cluster yet: 2 of 3 expected nodes are here{who}"
        assert neighbour.next.startswith("nothing, if it is another cluster's")


async def test_a_member_that_returns_with_another_label_was_not_just_stopped(
    autojump_clock: object,
) -> None:
    """The others advised to start it."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        one, two, changed = cluster.nodes
        await cluster.stop(changed)
        relabel(cluster)
        await cluster.start(changed)
        await trio.sleep(10.0)
        for how in ("status", "members"):
            assert "systemctl start" not in str(await ask(one, how))
        assert await problems(one) == (
            f"{changed.name} runs, but it has another cluster secret or label"
        )
        await cluster.crash(two)
        await cluster.until(lambda: not one.running.verdict().may_act)
        assert "copy the secret file" in (await ask(one, "status")).problems[0].next


async def test_a_restarted_failure_detector_takes_nobody_for_a_firewall(
    autojump_clock: object,
) -> None:
    """It knows no member at first, and the streams of all are open."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        node = cluster.nodes[0]
        await trio.sleep(20.0)
        break_agent(cluster, node, "failure")
        node.components.failure.surroundings.post(object())
        reported = []
        for _ in range(200):
            await trio.sleep(0.02)
            reported.append(await problems(node))
        assert "the component failure of musterd on n1 has failed" in reported[0]
        assert not any("get lost, but TCP works" in what for what in reported)
        assert reported[-1] == ""


async def test_a_restarted_consistency_component_is_reached_by_its_peers_again(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        last = max(cluster.nodes, key=lambda node: node.me)  # all others dial it
        before = last.components.consistency
        break_agent(cluster, last, "consistency")
        before.surroundings.post(object())

        def is_linked() -> bool:
            voter = last.components.consistency.voter
            is_new = last.components.consistency is not before
            return is_new and voter is not None and len(voter.core.guard.connected()) == 2

        await cluster.until(is_linked)


async def test_an_error_in_an_accepted_link_restarts_its_component_and_nothing_else(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        last = max(cluster.nodes, key=lambda node: node.me)
        voter = last.components.consistency.voter
        assert voter is not None

        def broken(peer: object, message: object) -> None:
            raise KeyError("a bug")

        voter.core._engine.receive = broken
        await cluster.until(lambda: agent_state(last, "consistency").restarts == 1)
        await cluster.until(lambda: last.components.consistency.voter not in {None, voter})
        assert last.running.parts is not None


@pytest.mark.parametrize("partition", [True, False])
async def test_a_request_while_the_consistency_component_is_down_is_refused(
    autojump_clock: object, partition: bool
) -> None:
    async with node_cluster(3, agents__partition=partition) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        node = next(n for n in cluster.nodes if n is not leader)
        await cluster.put(node, "k", b"before")
        break_agent(cluster, node, "consistency")
        node.components.consistency.surroundings.post(object())
        await trio.sleep(0.02)
        assert agent_state(node, "consistency").state is HostState.BACKING_OFF
        with pytest.raises(Refused, match="is not running on this node"):
            await cluster.put(node, "k", b"down")
        await cluster.until(cluster.leader)
        await cluster.put(node, "k", b"after")


async def test_a_request_that_waits_while_its_component_fails_ends(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        node = next(n for n in cluster.nodes if n is not leader)
        for other in cluster.nodes:
            if other is not leader:
                cluster.fabric.cut(leader.host.ip, other.host.ip)
        ended: list[BaseException | StoreResult] = []

        async def ask() -> None:
            try:
                ended.append(await cluster.put(leader, "k", b"v"))
            except (OutcomeUnknown, Refused) as error:
                ended.append(error)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask)
            await trio.sleep(0.1)
            break_agent(cluster, leader, "consistency")
            leader.components.consistency.surroundings.post(object())
            await cluster.until(lambda: ended, within_s=1.0)
        assert isinstance(ended[0], OutcomeUnknown)
        assert node.running.parts is not None


async def test_a_voter_that_no_longer_runs_claims_nothing(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        node = next(n for n in cluster.nodes if n is not leader)
        await break_until_parked(cluster, node, "consistency")
        consistency = node.components.consistency
        assert not node.running.verdict().may_act
        assert (consistency.voter, consistency.leader(), consistency.role) == (None, None, "down")
        assert not consistency.leads()
        assert consistency.evidence().reachable == ()
        with pytest.raises(Refused, match="is not running on this node"):
            await cluster.put(node, "k", b"v")


async def test_an_overloaded_leader_refuses_at_once(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        monkeypatch.setattr("muster.store.proposals.WAITING_COMMANDS_MAX", 0)
        started = trio.current_time()
        for node in cluster.nodes:
            with pytest.raises(Refused, match="too many requests"):
                await cluster.put(node, "k", b"v")
        assert trio.current_time() - started < 1.0


async def test_a_restarted_voter_has_another_origin(autojump_clock: object) -> None:
    """It counts its batches from 1 again, and batches of its earlier run may still be applied."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        node = cluster.nodes[0]
        before = node.components.consistency.voter.proposals.origin
        break_agent(cluster, node, "consistency")
        node.components.consistency.surroundings.post(object())
        await cluster.until(lambda: agent_state(node, "consistency").restarts == 1)
        await cluster.until(lambda: node.components.consistency.voter is not None)
        assert node.components.consistency.voter.proposals.origin != before


async def a_follower_left_behind(cluster: NodeCluster) -> tuple[SimNode, SimNode]:
    """The leader of three, and a follower that was down while the others wrote 200 entries."""
    await cluster.start()
    leader = await cluster.founded()
    behind = next(n for n in cluster.nodes if n is not leader)
    await cluster.crash(behind)
    for number in range(200):
        await cluster.put(leader, f"k{number}", b"%d" % number)
    return leader, behind


async def test_a_node_may_stop_while_it_installs_a_snapshot(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(VOTER_SNAPSHOTS, SnapshotPolicy(every_entries=50, keep_entries=10))
    async with node_cluster(3) as cluster:
        _, behind = await a_follower_left_behind(cluster)
        behind.host.durations_s["snapshot"] = 0.5
        await cluster.start(behind)
        await cluster.until(lambda: behind.components.consistency.voter is not None)
        voter = behind.components.consistency.voter
        await cluster.until(lambda: voter.snapshots._store_in_use.locked())
        await trio.sleep(0.3)
        assert voter.compaction.installed == 0
        behind.scope.cancel()
        await trio.sleep(1.0)
        assert not behind.notices("agent.failed")
        await cluster.start(behind)
        await cluster.until(cluster.leader)
        assert await cluster.get(behind, "k150") == b"150"


async def test_large_values_bring_a_snapshot_before_many_entries_do(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    policy = SnapshotPolicy(every_bytes=100_000, keep_bytes=25_000)
    monkeypatch.setattr(VOTER_SNAPSHOTS, policy)
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        voter = leader.components.consistency.voter
        for number in range(30):
            await cluster.put(leader, f"k{number}", b"x" * 10_000)
        await cluster.until(lambda: voter.compaction.taken >= 2)
        assert voter.journal.log_bytes < 2 * policy.every_bytes


async def test_small_changes_of_a_large_store_bring_fewer_snapshots(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each snapshot writes the whole store."""
    policy = SnapshotPolicy(every_entries=50, keep_entries=10, keep_bytes=25_000)
    monkeypatch.setattr(VOTER_SNAPSHOTS, policy)
    async with node_cluster(1) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        voter = leader.components.consistency.voter
        for number in range(60):
            await cluster.put(leader, f"k{number}", b"x" * 2_000)
        await cluster.until(lambda: voter.compaction.taken == 1)
        taken_at = voter.journal.manifest.last.index
        while voter.compaction.taken == 1:
            await cluster.put(leader, "k", b"x")
        assert 200 < voter.core.applied_index - taken_at < 210


async def test_a_member_finds_the_next_leader_as_soon_as_there_is_one(
    autojump_clock: object,
) -> None:
    """It went on to ask the dead one, for as long as it believed in it: three seconds."""
    async with node_cluster(4, founders=3) as cluster:
        member = await a_fourth_without_a_seat(cluster)
        for _ in range(4):
            await cluster.put(member, "k", b"1")
            leader = next(sim for sim in cluster.up if sim.components.consistency.leads())
            await cluster.crash(leader)
            began = trio.current_time()
            await cluster.put(member, "k", b"2")
            assert trio.current_time() - began < 1.0
            await cluster.start(leader)
            await trio.sleep(10.0)


async def test_an_operator_at_a_member_finds_the_next_leader_as_soon(
    autojump_clock: object,
) -> None:
    async with node_cluster(4, founders=3) as cluster:
        member = await a_fourth_without_a_seat(cluster)
        leader = next(sim for sim in cluster.up if sim.components.consistency.leads())
        other = next(sim for sim in cluster.nodes if sim not in (leader, member))
        await cluster.crash(leader)
        began = trio.current_time()
        await ask(member, "raft.add", node=other.name)
        assert trio.current_time() - began < 2.0


async def test_a_component_that_raises_again_and_again_is_parked_shown_and_alerted(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        node = cluster.nodes[0]
        parts = node.parts
        alerts = parts.bus.subscribe(["cluster.health.alerted"], name="test")
        await break_until_parked(cluster, node, "partition")
        assert node.notices("agent.parked")
        assert (await alerts.next()).data["data"]["agent"] == "partition"
        assert agent_state(node, "partition").last_error.startswith("RuntimeError")
        parts.supervisor.unpark("partition")
        await cluster.until(lambda: agent_state(node, "partition").state is HostState.RUNNING)


async def test_a_far_behind_follower_is_refilled_by_a_snapshot(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(VOTER_SNAPSHOTS, SnapshotPolicy(every_entries=50, keep_entries=10))
    async with node_cluster(3) as cluster:
        leader, behind = await a_follower_left_behind(cluster)
        await cluster.until(lambda: leader.components.consistency.voter.compaction.taken >= 2)
        await cluster.start(behind)
        await cluster.until(lambda: cluster.leader())
        await cluster.until(lambda: behind.components.consistency.voter.compaction.installed == 1)
        await cluster.until(
            lambda: (
                behind.components.consistency.voter.replica.registry.digest()
                == leader.components.consistency.voter.replica.registry.digest()
            )
        )
        await cluster.crash(behind)
        await cluster.start(behind)
        await cluster.until(cluster.leader)
        assert await cluster.get(behind, "k150") == b"150"


async def test_a_snapshot_that_has_no_space_is_declined_reported_once_and_taken_later(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Declined, and not waited for: who waits takes nothing else meanwhile, of no leader."""
    monkeypatch.setattr(VOTER_SNAPSHOTS, SnapshotPolicy(every_entries=50, keep_entries=10))
    async with node_cluster(3) as cluster:
        _, behind = await a_follower_left_behind(cluster)
        disk = behind.host.disk
        disk.capacity_bytes = disk.used_bytes() + RESERVE_BYTES - 1
        await cluster.start(behind)
        await cluster.until(lambda: behind.components.consistency.voter is not None)
        voter = behind.components.consistency.voter
        declined = 0
        for _ in range(300):
            await trio.sleep(0.1)
            declined += not voter.core.guard._installing.is_under_way
        assert declined, "it takes something else now and then"
        assert voter.compaction.installed == 0
        reasons = [note.fields["reason"] for note in behind.notices("raft.snapshot.failed")]
        assert reasons
        assert len(set(reasons)) == len(reasons), "each snapshot once, and not with each offer"
        disk.capacity_bytes = CAPACITY_BYTES
        await cluster.until(lambda: voter.compaction.installed == 1)


async def test_a_fourth_node_forwards_without_a_seat(autojump_clock: object) -> None:
    async with node_cluster(4, founders=3) as cluster:
        fourth = await a_fourth_without_a_seat(cluster)
        await cluster.put(fourth, "k", b"v")
        assert await cluster.get(fourth, "k") == b"v"
        with pytest.raises(Refused, match="no replica of the store"):
            await fourth.components.consistency.local_state()


async def test_the_partition_component_can_be_switched_off(autojump_clock: object) -> None:
    async with node_cluster(3, agents__partition=False) as cluster:
        await cluster.start()
        await cluster.founded()
        await cluster.put(cluster.nodes[0], "k", b"v")
        parts = cluster.nodes[0].parts
        assert "partition" not in parts.supervisor.names()


async def test_gossip_alone_watches_without_a_store(autojump_clock: object) -> None:
    """Incremental deployment: no consistency, no partition, no discovery."""
    async with node_cluster(
        3, agents__partition=False, agents__consistency=False, cluster__bootstrap_expect=0
    ) as cluster:
        await cluster.start()
        await cluster.until(lambda: all(len(n.running.members()) == 3 for n in cluster.nodes))
        gone = cluster.nodes[2]
        gone_id = gone.me
        await cluster.crash(gone)
        await cluster.until(
            lambda: (
                [m.state for m in cluster.nodes[0].running.members() if m.id == gone_id]
                == [MemberState.FAILED]
            )
        )


async def test_a_stopped_node_is_shown_as_stopped_and_leadership_was_handed_over(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        await trio.sleep(2)
        gone = leader.me
        others = [n for n in cluster.nodes if n is not leader]
        leader.running.request_stop()
        assert await cluster.until(lambda: cluster.leader(*others)) < 1.0
        await cluster.until(
            lambda: all(
                m.state is MemberState.STOPPED
                for o in others
                for m in o.running.members()
                if m.id == gone
            ),
            3.0,
        )


async def test_garbage_from_a_voter_costs_its_link_and_nothing_else(
    autojump_clock: object,
) -> None:
    """Both ways round: from the side that dialled, and from the side that was dialled."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        one = cluster.nodes[0]
        two = cluster.nodes[1]
        for sender, receiver in ((one, two), (two, one)):
            link = sender.components.consistency.voter.links._links[receiver.me]
            await link.connection.send(b"garbage")
            await trio.sleep(3)
            assert agent_state(receiver, "consistency").restarts == 0
            assert sender.me in receiver.components.consistency.voter.core.guard.connected()
        await cluster.put(one, "k", b"v")


@pytest.mark.parametrize("off_s", [1.0, 20.0])
async def test_a_member_back_from_lost_power_gets_its_signal_streams_again(
    autojump_clock: object, off_s: float
) -> None:
    """Nobody told the others that their streams to it lead nowhere, and they had nothing to say;
    it was up to them to dial, so it neither got nor sent signals, for ever."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(5)
        highest = max(cluster.nodes, key=lambda node: node.me)
        await cluster.power_off(highest)
        await trio.sleep(off_s)
        await cluster.start(highest)
        streams = lambda: [len(node.components.signals._members._streams) for node in cluster.nodes]  # noqa: E731
        await cluster.until(lambda: streams() == [2, 2, 2], 30.0)
        await trio.sleep(60)
        assert streams() == [2, 2, 2]


async def test_who_waits_for_a_leader_that_is_cut_off_asks_the_next_one(
    autojump_clock: object,
) -> None:
    """Nobody is notified of the cut: the request was sent, and the follower knows a new leader long
    before its client's time is up. Repeating is harmless; it is made once."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        follower = next(sim for sim in cluster.nodes if sim is not leader)
        await cluster.put(follower, "k", b"0")
        for other in cluster.nodes:
            if other is not leader:
                cluster.fabric.cut(leader.host.ip, other.host.ip)
        began = trio.current_time()
        await cluster.put(follower, "k", b"1")
        assert trio.current_time() - began < 2.5
        read = await cluster.do(follower, Get("k"))
        assert isinstance(read, Done)
        assert read.entry is not None
        assert read.entry.version == 2
        assert trio.current_time() - began < 2.6


async def test_a_voter_with_an_older_copy_of_its_state_is_reported_and_given_the_rest(
    autojump_clock: object,
) -> None:
    """A virtual machine's snapshot, or last night's backup of the files. The leader believed that
    it still had what it had acknowledged, and counted on it."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        leader = next(sim for sim in cluster.nodes if sim.components.consistency.leads())
        rolled_back, other = (sim for sim in cluster.nodes if sim is not leader)
        await cluster.crash(rolled_back)
        older = copy.deepcopy(rolled_back.host.disk.files)
        await cluster.start(rolled_back)
        for number in range(5):
            await cluster.put(leader, f"k{number}", b"v")

        def level() -> bool:
            here = rolled_back.components.consistency.voter
            there = registry_of(leader).revision
            return here is not None and here.replica.registry.revision == there

        await cluster.until(level)
        await cluster.crash(rolled_back)
        rolled_back.host.disk.files = older
        await cluster.start(rolled_back)
        await cluster.until(level, within_s=10.0)
        warnings = [note for _, note in leader.notes if note.event == "raft.follower.lost.log"]
        assert [note.fields["node"] for note in warnings] == [rolled_back.me]
        await cluster.crash(other)
        await cluster.put(leader, "with it", b"v")


async def test_who_was_told_to_rejoin_a_cluster_that_does_not_exist_sends_nobody_there(
    autojump_clock: object,
) -> None:
    """A digit of `muster raft recover --rejoin` was wrong."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        *others, mistaken = cluster.nodes
        old = mistaken.running.cluster_identity.cluster
        await cluster.crash(mistaken)
        rejoin(mistaken.host.disk.mount(), ClusterId("9" * 32), token="7" * 16, old=old)
        mistaken.host.disk.unmount()
        await cluster.start(mistaken)
        await trio.sleep(60.0)
        for sim in others:
            assert sim.running.parts is not None
            assert sim.running.parts.streams.superseded == ""
            await cluster.put(sim, "k", b"v")


async def problems(sim: SimNode) -> str:
    return "; ".join(problem.what for problem in (await ask(sim, "status")).problems)


async def test_packets_that_something_drops_are_a_problem_though_streams_stand_in(
    autojump_clock: object,
) -> None:
    """All were HEALTHY, until one of them was restarted. They are dropped one way here: those of
    `three` come, so nobody may say that they do not."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        one, two, three = cluster.nodes
        for other in (one, two):
            cluster.fabric.paths.links[other.host.ip, three.host.ip] = Link(mtu_bytes=1)
        await trio.sleep(10.0)
        heard: list[NodeId] = []
        one.parts.channel.watchers.append(lambda inbound: heard.append(inbound.sender))
        await trio.sleep(50.0)
        assert three.me in heard
        for sim in cluster.nodes:
            expected = "UDP packets between n3 and n1, n2 get lost, but TCP works"
            assert await problems(sim) == expected
        cluster.fabric.heal_all()
        for other in (one, two):
            cluster.fabric.paths.links[other.host.ip, three.host.ip] = Link()
        await trio.sleep(30.0)
        assert not any([await problems(sim) for sim in cluster.nodes])


async def test_each_side_of_a_split_names_the_other_once(autojump_clock: object) -> None:
    async with node_cluster(5) as cluster:
        await cluster.start()
        await cluster.founded()
        few = cluster.nodes[:2]
        many = cluster.nodes[2:]
        for one, other in itertools.product(few, many):
            cluster.fabric.cut(one.host.ip, other.host.ip)
        await trio.sleep(30.0)
        assert await problems(many[0]) == (
            "n1 has failed: nothing answers at 127.0.0.1:7411; "
            "n2 has failed: nothing answers at 127.0.0.2:7411"
        )
        (problem,) = (await ask(few[0], "status")).problems
        assert problem.what == "n1, n2 have lost the quorum: 2 of 5 voters in reach, 3 needed"
        assert problem.next.startswith("check n3, n4, n5 and the network")


async def test_a_host_that_is_unresponsive_is_not_taken_for_a_firewall(
    autojump_clock: object,
) -> None:
    """Its streams stay open for a while."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        one, two, three = cluster.nodes
        await trio.sleep(20.0)
        for other in (one, two):
            cluster.fabric.cut(other.host.ip, three.host.ip)
            cluster.fabric.cut(three.host.ip, other.host.ip)
        reported = []
        for _ in range(200):
            await trio.sleep(0.1)
            reported.append(await problems(one))
        assert "n3 has failed: nothing answers at" in reported[-1]
        assert not any("get lost, but TCP works" in what for what in reported)


async def test_a_new_leader_does_not_say_of_who_has_just_died_that_it_lives(
    autojump_clock: object,
) -> None:
    """Nobody had answered it yet, and that was taken for silence."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        dead = await cluster.founded()
        others = [sim for sim in cluster.nodes if sim is not dead]
        await trio.sleep(20.0)
        for sim in others:
            cluster.fabric.cut(sim.host.ip, dead.host.ip)
            cluster.fabric.cut(dead.host.ip, sim.host.ip)
        reported = []
        for _ in range(400):
            await trio.sleep(0.05)
            reported += [await problems(sim) for sim in others]
        assert cluster.leader(*others)
        assert not any("does not answer as a voter" in what for what in reported)


async def test_two_clusters_that_meet_both_report_it(autojump_clock: object) -> None:
    """A backup was restored on a node of a cluster that lives: each side is quorate, and writes."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        *others, stray = cluster.nodes
        state = registry_of(others[0])
        me = stray.me
        header = BackupFileHeader(
            1, "a" * 32, "lab", "n1", "1", 0.0, state.revision, state.version, 3
        )
        await cluster.crash(stray)
        backup = Backup(header, tuple(state.capture().slices()), "", 0)
        restore(stray.host.disk.mount(), me, backup, SeededEntropy("another cluster"), wall=1.8e9)
        stray.host.disk.unmount()
        await cluster.start(stray)
        await trio.sleep(30.0)
        for sim in cluster.nodes:
            shown = await ask(sim, "status")
            assert shown.verdict == "DEGRADED"
            assert any("belongs to another cluster" in problem.what for problem in shown.problems)
            events = [event.kind for event in sim.running.event_store.events()]
            assert events.count("cluster.foreign") == 1


async def test_who_looks_for_members_in_another_cluster_is_notified_though_nobody_looks_for_it(
    autojump_clock: object,
) -> None:
    """It was HEALTHY there: the only voter of its own cluster, which takes writes."""
    async with node_cluster(4, founders=3, cluster__join=["127.0.0.1"]) as cluster:
        *others, stray = cluster.nodes
        await cluster.start(stray)
        await cluster.crash(stray)
        header = BackupFileHeader(1, "a" * 32, "lab", "n4", "1", 0.0, 0, 0, 0)
        backup = Backup(header, tuple(Registry().capture().slices()), "", 0)
        restore(
            stray.host.disk.mount(), stray.me, backup, SeededEntropy("another cluster"), wall=1.8e9
        )
        stray.host.disk.unmount()
        await cluster.start(*others)
        await cluster.until(lambda: cluster.leader(*others))
        await cluster.start(stray)
        await trio.sleep(30.0)
        for sim in (others[0], stray):
            reported = [problem.what for problem in (await ask(sim, "status")).problems]
            assert any("belongs to another cluster" in what for what in reported)
        events = [event.kind for event in stray.running.event_store.events()]
        assert events.count("cluster.foreign") == 1


@pytest.mark.parametrize("late_s", [0.3, 1.0, 2.5])
async def test_fresh_nodes_that_hear_each_other_first_found_no_second_cluster(
    autojump_clock: object, late_s: float
) -> None:
    """Somebody has copied the founders' configuration to three more hosts, and between them and the
    cluster is a switch that is slow to let them through."""
    async with node_cluster(6, cluster__bootstrap_expect=3) as cluster:
        old = cluster.nodes[:3]
        fresh = cluster.nodes[3:]
        await cluster.start(*old)
        await cluster.until(lambda: cluster.leader(*old), 30.0)
        for one in old:
            for other in fresh:
                cluster.fabric.cut(one.host.ip, other.host.ip)
        await cluster.start(*fresh)
        await trio.sleep(late_s)
        cluster.fabric.heal_all()
        await trio.sleep(60.0)
        assert len({sim.running.cluster_identity.cluster for sim in cluster.nodes}) == 1


async def all_hear_all(cluster: NodeCluster) -> None:
    """A signal of each node reaches each."""
    inboxes = [sim.parts.bus.subscribe(["app.said"], name="test") for sim in cluster.nodes]
    for sim in cluster.nodes:
        emit = Emit("app.said", {"by": sim.number}, scope=Scope.CLUSTER)
        sim.parts.supervisor._executor.perform(emit)
    numbers = sorted(sim.number for sim in cluster.nodes)
    with trio.fail_after(60.0):
        for inbox in inboxes:
            assert sorted([(await inbox.next()).data["by"] for _ in numbers]) == numbers


async def test_who_was_forgotten_while_it_was_paused_hears_signals_again(
    autojump_clock: object,
) -> None:
    """Its stream was still there, and nobody listened on it."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        await trio.sleep(15.0)
        await all_hear_all(cluster)
        paused = next(sim for sim in cluster.nodes if sim is not leader)
        others = [sim for sim in cluster.nodes if sim is not paused]

        async def is_seen_as(state: MemberState) -> None:
            await cluster.until(
                lambda: all(sim.member(paused).state is state for sim in others), 60.0
            )

        cluster.pause(paused)
        await is_seen_as(MemberState.FAILED)
        await ask(leader, "forget", node=paused.name)
        await is_seen_as(MemberState.LEFT)
        cluster.resume(paused)
        await is_seen_as(MemberState.ALIVE)
        await trio.sleep(30.0)
        await all_hear_all(cluster)


async def test_a_signal_stream_that_comes_when_the_relay_is_overloaded_comes_again(
    autojump_clock: object,
) -> None:
    async with node_cluster(2) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(15.0)
        await all_hear_all(cluster)
        relay = cluster.nodes[0].components.signals
        around = relay.surroundings
        refused = []

        def full_once(event: Any) -> bool:
            if isinstance(event, StreamUp) and not refused:
                refused.append(event)
                return False
            return bool(around.post(event))

        relay.surroundings = replace(around, post=full_once)
        for stream in list(relay._members._streams.values()):
            stream.scope.cancel()
        await trio.sleep(60.0)
        assert refused
        await all_hear_all(cluster)


async def test_damaged_hints_keep_no_node_from_starting(autojump_clock: object) -> None:
    """Where others are is worth less than a journal."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(10.0)
        node = cluster.nodes[2]
        await cluster.stop(node)
        files = node.host.disk.mount()
        data = files.read("discovery.peers.rec")
        assert data is not None
        write_atomically(files, "discovery.peers.rec", data[:-1] + bytes([data[-1] ^ 1]))
        await cluster.start(node)
        assert node.is_up, node.ended_why
        assert node.notices("discovery.peers.unreadable")
        await cluster.until(lambda: node.running.verdict().may_act)


async def test_a_restarted_discovery_remembers_who_came_since_the_start(
    autojump_clock: object,
) -> None:
    """Members that stay as they are announce nothing that could tell it again."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(60.0)
        parts = cluster.nodes[0].parts
        discovery = parts.components.discovery
        assert discovery is not None
        remembered = discovery.known.remembered()
        assert len(remembered) == 2
        nobody: Any = []  # what no machine can take
        parts.supervisor.host("discovery").post(MemberSeen(nobody, Address("192.0.2.1", 1)))
        await trio.sleep(5.0)
        (child,) = (c for c in parts.supervisor.statistics() if c.name == "discovery")
        assert (child.restarts, child.state) == (1, HostState.RUNNING)
        assert discovery.known.remembered() == remembered


@pytest.mark.parametrize("seed", "123")
async def test_the_verdict_does_not_flap_when_a_voter_dies(
    autojump_clock: object, seed: str
) -> None:
    async with node_cluster(3, seed=seed) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        await trio.sleep(30.0)
        await cluster.crash(next(sim for sim in cluster.nodes if sim is not leader))
        verdicts = []
        for _ in range(300):
            await trio.sleep(0.05)
            verdicts.append((await ask(leader, "status")).verdict)
        assert "HEALTHY" not in verdicts[verdicts.index("DEGRADED") :]


@pytest.mark.parametrize("off_s", [20.0, 23.0, 26.0])
async def test_a_host_that_returns_soon_hears_of_the_error_of_another(autojump_clock, off_s):
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        sick, returning = (sim for sim in cluster.nodes if sim is not leader)
        sick.host.signs.set("raid.missing:md0", 1.0)
        await cluster.crash(returning)
        await trio.sleep(off_s)
        await cluster.start(returning)
        await trio.sleep(3.0)
        status = await ask(returning, "status")
        assert "raid.missing:md0" in [problem.key for problem in status.problems]
