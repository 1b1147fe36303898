"""Changes of the voters among whole nodes: growing, shrinking, replacing and leaving."""

from __future__ import annotations

import contextlib
import functools
import random
from collections.abc import Callable

import pytest
import trio

from muster_protocol.base.wire.membership import MemberState
from muster_protocol.errors import OutcomeUnknown, Refused
from muster_protocol.types import NodeId
from muster_simulator.machines.disk import SimDisk
from testkit.control import ask
from testkit.node_cluster import NodeCluster as Cluster
from testkit.node_cluster import SimNode, node_cluster, registry_of

pytestmark = pytest.mark.slow


def voting(cluster: Cluster) -> list[str]:
    """Names of those who vote, as the leader's committed electorate has it."""
    leaders = [sim for sim in cluster.up if sim.components.consistency.leads()]
    if len(leaders) != 1:
        return []
    configuration = leaders[0].components.consistency.configuration
    known = (sim for sim in cluster.nodes if sim.node is not None)
    return sorted(sim.name for sim in known if configuration.is_voter(sim.me))


def seated(cluster: Cluster) -> list[str]:
    """Names of those who have a journal."""
    return [sim.name for sim in cluster.up if sim.components.consistency.has_seat]


def vote(cluster: Cluster, *names: str) -> Callable[[], bool]:
    return lambda: voting(cluster) == sorted(names)


def the_leader(cluster: Cluster) -> SimNode:
    (leader,) = (sim for sim in cluster.up if sim.components.consistency.leads())
    return leader


async def test_one_node_grows_to_three_and_shrinks_again(autojump_clock: object) -> None:
    async with node_cluster(3, founders=1) as cluster:
        await cluster.start()
        await cluster.until(lambda: voting(cluster) == ["n1"])
        n1, n2, _ = cluster.nodes
        await cluster.put(n1, "k", b"alone")
        await cluster.until(vote(cluster, "n1", "n2", "n3"), within_s=60.0)
        await cluster.put(n2, "k", b"three")
        await ask(n2, "raft.voters", size=1)
        await cluster.until(lambda: len(voting(cluster)) == 1, within_s=60.0)
        await cluster.until(lambda: len(seated(cluster)) == 1, within_s=60.0)
        await cluster.until(
            lambda: all(sim.running.verdict().may_act for sim in cluster.nodes), 5.0
        )
        for sim in cluster.nodes:
            assert await cluster.get(sim, "k") == b"three"
        await cluster.put(n2, "k", b"one")


async def test_a_voter_that_is_gone_is_replaced_by_a_member_that_is_there(
    autojump_clock: object,
) -> None:
    async with node_cluster(4, founders=3, cluster__replace_voter_after_s=20.0) as cluster:
        await cluster.start()
        await cluster.founded()
        gone = next(sim for sim in cluster.nodes[:3] if not sim.components.consistency.leads())
        await cluster.put(cluster.nodes[3], "k", b"before")
        await cluster.crash(gone)
        others = [sim.name for sim in cluster.nodes if sim is not gone]
        await cluster.until(vote(cluster, *others), within_s=90.0)
        await cluster.put(cluster.nodes[3], "k", b"after")
        await cluster.start(gone)
        consistency = gone.components.consistency
        await cluster.until(lambda: consistency.cluster and consistency.role == "member", 60.0)
        assert await cluster.get(gone, "k") == b"after"


async def test_who_was_replaced_or_has_left_is_no_voter_any_more(autojump_clock: object) -> None:
    """`muster members` called it one for a day: what it had announced was the last word."""
    async with node_cluster(5, founders=3, cluster__replace_voter_after_s=20.0) as cluster:
        await cluster.start()
        await cluster.founded()
        gone, left = [sim for sim in cluster.nodes[:3] if not sim.components.consistency.leads()]
        await cluster.crash(gone)
        await cluster.until(lambda: gone.name not in voting(cluster), within_s=90.0)
        await ask(left, "leave", force=False)
        stayed = [sim for sim in cluster.nodes if sim not in (gone, left)]
        await cluster.until(vote(cluster, *(sim.name for sim in stayed)), within_s=90.0)
        await trio.sleep(1.0)  # by now the followers know that it is committed
        for sim in stayed:
            roles = {row.name: row.role for row in (await ask(sim, "members")).members}
            assert (roles.pop(gone.name), roles.pop(left.name)) == ("member", "member")
            assert sorted(roles.values()) == ["leader", "voter", "voter"]


async def test_a_member_whose_seat_never_comes_is_a_plain_member_again(
    autojump_clock: object,
) -> None:
    """The leader had asked it to make a journal, and then needed no other voter any more. It called
    itself a learner for ever, and knew no leader."""
    async with node_cluster(5, founders=3, cluster__replace_voter_after_s=10.0) as cluster:
        await cluster.start()
        await cluster.founded()
        leader = cluster.leader()
        gone = next(sim for sim in cluster.nodes[:3] if sim is not leader)
        fifth = cluster.nodes[4]
        cluster.pause(gone)
        await cluster.until(vote(cluster, *(s.name for s in cluster.nodes[:4] if s is not gone)))
        cluster.resume(gone)
        others = [sim for sim in cluster.nodes[:3] if sim is not gone]
        for sim in others:
            cluster.pause(sim)
        await trio.sleep(15.0)
        cluster.resume(others[1])
        await cluster.until(lambda: fifth.components.consistency.has_seat)
        cluster.resume(others[0])
        await cluster.until(cluster.leader, within_s=60.0)
        assert fifth.components.consistency.role == "member"


async def test_a_lone_voter_that_is_busy_gets_others_all_the_same(autojump_clock: object) -> None:
    """Nothing may be proposed while its disk is at work, which under load is nearly always."""
    async with node_cluster(3, founders=1) as cluster, trio.open_nursery() as nursery:
        one, two, three = cluster.nodes
        one.host.durations_s["fsync"] = 0.01
        await cluster.start(one)
        await cluster.until(lambda: voting(cluster) == ["n1"])

        async def load(key: str) -> None:
            while True:
                await cluster.put(one, key, b"v")

        for number in range(10):
            nursery.start_soon(load, f"k{number}")
        await cluster.start(two, three)
        await cluster.until(vote(cluster, "n1", "n2", "n3"), within_s=20.0)
        nursery.cancel_scope.cancel()


async def test_without_a_member_to_take_its_place_a_voter_keeps_its_seat(
    autojump_clock: object,
) -> None:
    async with node_cluster(3, cluster__replace_voter_after_s=20.0) as cluster:
        await cluster.start()
        await cluster.founded()
        gone = next(sim for sim in cluster.nodes if not sim.components.consistency.leads())
        await cluster.crash(gone)
        await trio.sleep(60.0)
        assert voting(cluster) == ["n1", "n2", "n3"]
        await cluster.start(gone)
        await cluster.until(lambda: gone.components.consistency.leader() is not None)


async def test_who_leaves_gives_its_seat_back_one_after_the_other(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await cluster.put(cluster.nodes[0], "k", b"v")
        for _ in range(2):
            leaving = the_leader(cluster)
            await ask(leaving, "leave")
            await cluster.until(lambda sim=leaving: not sim.is_up)
            await cluster.until(lambda: len(voting(cluster)) == len(cluster.up), within_s=30.0)
        (last,) = cluster.up
        assert await cluster.get(last, "k") == b"v"
        await cluster.put(last, "k", b"alone")


async def test_a_seat_is_not_released_where_too_few_would_stay(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        leader = the_leader(cluster)
        gone, asked = (sim for sim in cluster.nodes if sim is not leader)
        await cluster.crash(gone)
        await trio.sleep(3.0)
        with pytest.raises(Refused, match="too few voters would answer"):
            await ask(asked, "leave")
        assert asked.is_up
        await ask(asked, "leave", force=True)
        await cluster.until(lambda: not asked.is_up)


async def test_the_number_of_voters_changes_though_the_leader_does_meanwhile(
    autojump_clock: object,
) -> None:
    """Who had just handed over had no answers any more, and refused for want of them."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        leader = the_leader(cluster)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(functools.partial(ask, leader, "raft.voters", size=5))
            await trio.sleep(0.005)
            await ask(leader, "raft.transfer")
        assert the_leader(cluster) is not leader
        assert the_leader(cluster).components.consistency.configuration.size == 5


async def test_where_too_few_voters_answer_their_number_stays(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        leader = the_leader(cluster)
        for sim in cluster.nodes:
            if sim is not leader:
                await cluster.crash(sim)
        with pytest.raises(Refused, match=r"^too few voters answer; nothing changed$"):
            await ask(leader, "raft.voters", size=5)


async def test_an_operator_gives_and_takes_seats(autojump_clock: object) -> None:
    async with node_cluster(4, founders=3) as cluster:
        await cluster.start()
        await cluster.founded()
        spare = cluster.nodes[3]
        with pytest.raises(Refused, match="already has 3 voters"):
            await ask(spare, "raft.add", node="n4")
        leader = the_leader(cluster)
        await ask(spare, "raft.remove", node=leader.name)
        others = [sim.name for sim in cluster.nodes if sim is not leader]
        await cluster.until(vote(cluster, *others), within_s=60.0)
        await cluster.until(lambda: leader.name not in seated(cluster), within_s=60.0)
        shown = await ask(the_leader(cluster), "raft")
        assert shown.barred == [leader.name]
        await ask(spare, "raft.voters", size=5)
        await trio.sleep(30.0)
        assert leader.name not in seated(cluster)
        await ask(leader, "raft.add", node=leader.name)
        await cluster.until(lambda: leader.name in seated(cluster), within_s=30.0)


@pytest.mark.parametrize("read_s", [0.001, 4.0])
async def test_who_is_offered_a_seat_while_it_reads_its_old_journal_goes_on(
    autojump_clock: object, read_s: float
) -> None:
    """It took its journal for damaged, and ended with an exit code that no restart cures."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        back = next(sim for sim in cluster.nodes if sim is not leader)
        await cluster.stop(back)
        await ask(leader, "raft.remove", node=back.name)
        await trio.sleep(5.0)
        back.host.durations_s["read"] = read_s
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.start, back)
            await cluster.until(
                lambda: back.has_started and leader.member(back).state is MemberState.ALIVE
            )
            with contextlib.suppress(OutcomeUnknown):  # it starts for longer than one waits
                await ask(leader, "raft.add", node=back.name)
        await cluster.until(vote(cluster, "n1", "n2", "n3"), within_s=60.0)


async def test_a_learner_does_not_count(autojump_clock: object) -> None:
    async with node_cluster(2, founders=1) as cluster:
        await cluster.start()
        await cluster.until(lambda: voting(cluster) == ["n1"])
        n1, n2 = cluster.nodes
        await cluster.until(lambda: n2.components.consistency.has_seat, within_s=30.0)
        assert n2.components.consistency.role == "learner"
        await cluster.crash(n2)
        await trio.sleep(10.0)
        await cluster.put(n1, "k", b"alone")
        assert n1.components.consistency.configuration.seat(NodeId(n2.me)) is not None


async def test_a_learner_that_lost_its_seat_learns_again(autojump_clock: object) -> None:
    """Its connection to the leader stays, and tells it nothing."""
    async with node_cluster(2, founders=1) as cluster:
        await cluster.start()
        n1, n2 = cluster.nodes
        await cluster.until(lambda: n2.components.consistency.role == "learner", 30.0)
        await cluster.put(n1, "k", b"v")
        await ask(n1, "raft.voters", size=1)
        await cluster.until(lambda: n2.components.consistency.role == "member", 30.0)
        await ask(n1, "raft.voters", size=3)
        await cluster.until(lambda: n2.components.consistency.role == "learner", 30.0)
        await cluster.until(lambda: registry_of(n2).digest() == registry_of(n1).digest(), 30.0)


@pytest.mark.parametrize("method", ["raft.remove", "leave"])
async def test_nobody_goes_a_moment_after_another_voter_has_died(
    autojump_clock: object, method: str
) -> None:
    """It answered a second ago, and does not any more: two would be left, of whom one is dead."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        leader = the_leader(cluster)
        dies, goes = (sim for sim in cluster.nodes if sim is not leader)
        params = {"node": goes.name} if method == "raft.remove" else {}
        await cluster.crash(dies)
        with pytest.raises(Refused, match="too few voters would answer"):
            await ask(goes, method, **params)
        await cluster.put(leader, "k", b"v")
        await cluster.start(dies)
        await trio.sleep(90.0)
        assert voting(cluster) == ["n1", "n2", "n3"], "and it does not go later"


async def test_fewer_voters_are_those_that_are_there(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        leader = the_leader(cluster)
        dies = next(sim for sim in cluster.nodes if sim is not leader)
        await cluster.crash(dies)
        await ask(leader, "raft.voters", size=1)
        await cluster.until(vote(cluster, leader.name), within_s=30.0)
        await cluster.put(leader, "k", b"v")


async def test_the_only_voter_hands_all_it_has_to_a_member_before_it_leaves(
    autojump_clock: object,
) -> None:
    async with node_cluster(2, founders=1) as cluster:
        await cluster.start()
        n1, n2 = cluster.nodes
        await cluster.until(lambda: voting(cluster) == ["n1"])
        await cluster.put(n1, "k", b"v")
        await trio.sleep(10.0)
        await ask(n1, "leave")
        await cluster.until(lambda: not n1.is_up)
        await cluster.until(vote(cluster, "n2"), within_s=30.0)
        assert await cluster.get(n2, "k") == b"v"


async def test_all_leave_at_once(autojump_clock: object) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        async with trio.open_nursery() as nursery:
            for sim in cluster.nodes:
                nursery.start_soon(ask, sim, "leave")
        await cluster.until(lambda: not cluster.up)
        terms = [note.fields["term"] for sim in cluster.nodes for _, note in sim.notes
                 if note.event == "raft.role.changed"]  # fmt: skip
        assert max(terms) < 10


async def test_a_member_that_was_removed_gets_no_seat_by_a_restart_of_the_others(
    autojump_clock: object,
) -> None:
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        removed = next(sim for sim in cluster.nodes if not sim.components.consistency.leads())
        others = [sim for sim in cluster.nodes if sim is not removed]
        await ask(others[0], "raft.remove", node=removed.name)
        for sim in cluster.nodes:
            await cluster.stop(sim)
        await cluster.start(*others)
        await trio.sleep(20.0)
        await cluster.start(removed)
        await trio.sleep(30.0)
        assert voting(cluster) == sorted(sim.name for sim in others)
        shown = await ask(removed, "raft")
        assert (shown.barred, shown.voters_wanted) == ([removed.name], 3)


async def test_a_removed_voter_serves_its_clients_while_it_deletes_its_journal(
    autojump_clock: object,
) -> None:
    """Programs still run on a host that is being replaced, and its disk is busy."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        removed = next(sim for sim in cluster.nodes if not sim.components.consistency.leads())
        await trio.sleep(10.0)
        removed.host.durations_s["fsync"] = 2.0
        await ask(the_leader(cluster), "raft.remove", node=removed.name)
        with trio.fail_after(60.0):
            while removed.components.consistency.has_seat:
                assert (await ask(removed, "kv.put", key="a", value=b"1")).revision
                await trio.sleep(0.05)


async def test_a_voter_that_nobody_has_seen_since_the_start_is_removed_by_its_id(
    autojump_clock: object,
) -> None:
    async with node_cluster(4) as cluster:
        await cluster.start()
        await cluster.founded()
        gone = cluster.nodes[3]
        node = gone.me
        for sim in cluster.nodes:
            await cluster.stop(sim)
        await cluster.start(*cluster.nodes[:3])
        await cluster.until(lambda: any(s.components.consistency.leads() for s in cluster.up), 30.0)
        await trio.sleep(2.0)
        with pytest.raises(Refused, match="there is no member"):
            await ask(cluster.nodes[0], "raft.remove", node="n9")
        await ask(cluster.nodes[0], "raft.remove", node=node[:8])
        configuration = the_leader(cluster).components.consistency.configuration
        assert not configuration.is_voter(node)


async def test_who_leads_alone_has_nobody_to_hand_over_to(autojump_clock: object) -> None:
    async with node_cluster(1) as cluster:
        await cluster.start()
        await cluster.founded()
        with pytest.raises(Refused, match="no other voter"):
            await ask(cluster.nodes[0], "raft.transfer")


async def test_who_starts_in_a_minority_of_a_grown_cluster_knows_it(autojump_clock: object) -> None:
    """What was committed last, they do not know yet: it began with one voter, who is here."""
    async with node_cluster(5, founders=1, cluster__voters=5) as cluster:
        await cluster.start()
        await cluster.until(lambda: len(voting(cluster)) == 5, within_s=120.0)
        n1, n2, *others = cluster.nodes
        for sim in cluster.nodes:
            await cluster.crash(sim)
        await cluster.start(n1, n2)
        for _ in range(30):
            await trio.sleep(1.0)
            for sim in (n1, n2):
                shown = await ask(sim, "status")
                assert (shown.voters_total, shown.verdict) == (5, "NOT QUORATE")
                assert shown.role != "learner"
        await cluster.start(*others)
        await cluster.founded()
        assert (await ask(n2, "status")).verdict == "HEALTHY"


async def test_fewer_voters_than_should_are_a_problem_where_nobody_is_free(
    autojump_clock: object,
) -> None:
    async with node_cluster(3, cluster__voters=5) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        await trio.sleep(30.0)
        shown = await ask(leader, "status")
        assert shown.verdict == "DEGRADED"
        assert (
            shown.reason
            == "the cluster has 3 of 5 wanted voters: no other member can become a voter"
        )


async def test_a_bar_that_nobody_can_reach_is_reported_to_be_one(autojump_clock: object) -> None:
    async with node_cluster(3, partition__quorum_size=5) as cluster:
        await cluster.start()
        await trio.sleep(30.0)
        (problem, *_) = (await ask(cluster.nodes[0], "status")).problems
        assert problem.what == "partition.quorum_size is 5, but the cluster has only 3 voters"
        assert "raft voters" not in problem.next, "which is refused for want of that quorum"


async def test_a_seat_has_a_name_when_its_holder_is_long_dead(autojump_clock: object) -> None:
    """Who is dead for a day is no member any more, and the seat of one of three is still there. Nor
    do two that lost their power with it know it as a member, when they are back without it."""
    async with node_cluster(3, gossip__forget_failed_s=5.0) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(5.0)
        *others, dead = cluster.nodes
        await cluster.crash(dead)
        await cluster.until(lambda: dead.me not in {m.id for m in others[0].running.members()}, 60)
        for sim in others:
            await cluster.crash(sim)
        await cluster.start(*others)
        await cluster.until(lambda: cluster.leader(*others))
        leader = the_leader(cluster)
        status = await ask(leader, "status")
        assert status.reason == f"the voter {dead.name} is unreachable"
        rows = (await ask(leader, "raft")).voters
        assert sorted(row.name for row in rows) == [sim.name for sim in cluster.nodes]
        stop = await ask(others[0], "safe-to-stop")
        assert f"{dead.name} does not answer" in stop.reason
        await ask(leader, "raft.remove", node=dead.name)
        assert not leader.components.consistency.configuration.is_voter(dead.me)


async def test_the_name_of_a_removed_host_is_that_of_the_one_set_up_anew(
    autojump_clock: object,
) -> None:
    """The old one stays barred, and its name remembered: `raft remove` asked which was meant."""
    async with node_cluster(3, gossip__forget_failed_s=5.0) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        host = next(sim for sim in cluster.nodes if sim is not leader)
        await trio.sleep(5.0)
        before = host.me
        await cluster.crash(host)
        await ask(leader, "raft.remove", node=host.name)
        host.host.disk.files.clear()
        await cluster.until(lambda: before not in {m.id for m in leader.running.members()}, 60)
        await cluster.start(host)
        await cluster.until(lambda: host.name in voting(cluster), 60)
        await ask(leader, "raft.remove", node=host.name)
        assert host.name not in voting(cluster)


@pytest.mark.parametrize("wiped", [("n2", "n3"), ("n3",)])
async def test_a_lost_quorum_names_the_voters_that_came_back_empty(
    autojump_clock: object, wiped: tuple[str, ...]
) -> None:
    """A recovery is advised only if the other voters make no quorum."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(5.0)
        one, *others = cluster.nodes
        for host in others:
            await cluster.crash(host)
        reborn = [host for host in others if host.name in wiped]
        for number, host in enumerate(reborn):
            host.host.disk = SimDisk(random.Random(number), path="/sim/new")
        await cluster.start(*reborn)
        await trio.sleep(30.0)
        for host in (one, *reborn):
            problem, *_ = (await ask(host, "status")).problems
            assert f"{', '.join(wiped)} came back with an empty state directory" in problem.what
            assert ("muster raft recover" in problem.next) is (len(wiped) == 2)
            assert "n2" in problem.next


async def test_a_voter_that_comes_back_with_an_empty_disk_has_its_cure_in_the_list(
    autojump_clock: object,
) -> None:
    """Its host was called unreachable, though it runs."""
    async with node_cluster(3) as cluster:
        await cluster.start()
        await cluster.founded()
        await trio.sleep(5.0)
        one, _, reborn = cluster.nodes
        former = reborn.me
        await cluster.crash(reborn)
        reborn.host.disk = SimDisk(random.Random(1), path="/sim/new")
        await cluster.start(reborn)
        await trio.sleep(30.0)
        (problem,) = (await ask(one, "status")).problems
        assert problem.what == "n3 has come back without its data, so its former vote is missing"
        assert problem.next == f"muster raft remove {former}"
        await ask(one, "raft.remove", node=former)
        await cluster.until(
            lambda: the_leader(cluster).components.consistency.configuration.is_voter(reborn.me),
            60.0,
        )
        await trio.sleep(15.0)
        assert (await ask(one, "status")).problems == []
