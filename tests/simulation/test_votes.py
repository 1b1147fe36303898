"""Whole nodes vote: races, hosts that die or are cut off, and older releases."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import pytest
import trio

from muster.base.net.questions import UNKNOWN
from muster.base.operator_commands import CommandResult
from muster.node.handlers.admin import VOTE_MAX_AGE_S
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.control.store import VoteResult
from muster_protocol.errors import Refused
from testkit.control import ask
from testkit.node_cluster import NodeCluster, SimNode, node_cluster

pytestmark = pytest.mark.slow

COMMANDS = {name: ["may"] for name in ("restart", "drain", "stop")}


class Hosts:
    """The commands of all hosts: each takes `takes_s`, and ends with `code`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.takes_s = 0.01
        self.code = 0
        self.output = ""
        self.runs: list[str] = []
        monkeypatch.setattr("muster.store.voting.run_command", self.run)

    async def run(self, command: Sequence[str], *, variables: Mapping[str, str]) -> CommandResult:
        assert tuple(command) == ("may",)
        self.runs.append(" ".join(variables[f"MUSTER_{each}"] for each in ("QUESTION", "SUBJECT")))
        await trio.sleep(self.takes_s)
        return CommandResult(self.code, self.output, "")


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch) -> Hosts:
    return Hosts(monkeypatch)


async def vote(sim: SimNode, subject: str, **options: Any) -> VoteResult:
    result: VoteResult = await ask(sim, "votes.ask", question="restart", subject=subject, **options)
    return result


async def newest(sim: SimNode) -> VoteResult:
    (found,) = (await ask(sim, "votes")).votes
    assert isinstance(found, VoteResult)
    return found


async def begin(cluster: NodeCluster) -> tuple[SimNode, ...]:
    await cluster.start()
    await cluster.founded()
    await trio.sleep(3.0)  # until all know each other
    return tuple(cluster.nodes)


async def test_of_three_askers_one_gets_a_decision(hosts: Hosts, autojump_clock: object) -> None:
    async with node_cluster(3, votes__commands=COMMANDS) as cluster:
        nodes = await begin(cluster)
        for number in range(10):
            hosts.takes_s = 0.005 * (number % 5)
            results: dict[str, VoteResult] = {}

            async def race(sim: SimNode, number: int = number, results: Any = results) -> None:
                results[sim.name] = await vote(sim, sim.name, within_s=0.03, hold=True)

            async with trio.open_nursery() as nursery:
                for sim in nodes:
                    nursery.start_soon(race, sim)
            decided = [each for each in results.values() if each.answers]
            assert len(decided) == 1, results
            busy = [each.reason for each in results.values() if not each.answers]
            assert all(why.startswith(f"busy: {decided[0].subject}, since ") for why in busy)
            assert await newest(nodes[number % 3]) == decided[0]
            await ask(nodes[0], "votes.end", question="restart")


async def test_the_next_asker_takes_over_when_the_first_one_has_died(
    hosts: Hosts, autojump_clock: object
) -> None:
    async with node_cluster(3, votes__commands=COMMANDS) as cluster:
        one, two, three = await begin(cluster)
        hosts.takes_s = 5.0
        one.process.start_soon(partial(vote, one, "a", within_s=6.0))
        await trio.sleep(1.0)
        await cluster.crash(one)
        await cluster.until(lambda: cluster.leader(two, three), 30.0)
        assert (await vote(two, "b")).reason.startswith("busy: a, since ")
        await trio.sleep((await newest(two)).until - two.running.world.clock.wall())
        result = await vote(three, "b")
        assert result.accepted
        assert {each.voter: each.vote for each in result.answers}[one.name] == "silent"


async def test_a_result_that_comes_too_late_counts_for_nothing(
    hosts: Hosts, autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The asker's host stood still, and another one has taken over meanwhile."""
    async with node_cluster(3, votes__commands=COMMANDS) as cluster:
        one, two, _ = await begin(cluster)
        voting = one.running.running.voting
        collect = voting.ask

        async def late(*args: Any) -> Any:
            result = await collect(*args)
            await trio.sleep(16.0)
            return result

        monkeypatch.setattr(voting, "ask", late)
        async with trio.open_nursery() as nursery:

            async def first() -> None:
                with pytest.raises(Refused, match="another host has asked the same"):
                    await vote(one, "a", within_s=1.0, hold=True)

            nursery.start_soon(first)
            await trio.sleep(12.0)
            result = await vote(two, "b", hold=True)
            assert result.accepted
        assert await newest(one) == result


async def test_a_member_that_is_cut_off_has_not_accepted(
    hosts: Hosts, autojump_clock: object
) -> None:
    async with node_cluster(3, votes__commands=COMMANDS) as cluster:
        one, two, three = await begin(cluster)
        for other in (one, two):
            cluster.fabric.cut(three.host.ip, other.host.ip)
        began = trio.current_time()
        assert (await vote(one, "a", within_s=8.0)).accepted, "two of three are enough"
        assert trio.current_time() - began < 9.0
        assert not (await vote(one, "a", within_s=8.0, need=3)).accepted
        await cluster.until(lambda: one.member(three).state is MemberState.FAILED)
        began = trio.current_time()
        result = await vote(two, "a")
        assert (result.accepted, result.reason) == (True, "2 of 3 accept")
        assert trio.current_time() - began < 1.0, "nobody waits for who has failed"
        with pytest.raises(Refused, match="not quorate"):
            await vote(three, "c")


async def test_one_rejection_ends_a_vote_at_once(hosts: Hosts, autojump_clock: object) -> None:
    async with node_cluster(3, votes__commands=COMMANDS) as cluster:
        one, two, _ = await begin(cluster)
        hosts.code = 1
        hosts.output = "the backup runs\n"
        result = await vote(one, "a", hold=True)
        assert not result.accepted
        assert not result.is_held
        assert result.reason.endswith(" rejects: the backup runs")
        await trio.sleep(1.0)
        kinds = {event.kind: event.words for event in two.running.event_store.events()}
        assert kinds["vote.rejected"] == "the hosts do not accept: restart a", "all hosts know it"


async def test_an_older_release_abstains(hosts: Hosts, autojump_clock: object) -> None:
    async with node_cluster(3, votes__commands=COMMANDS) as cluster:
        one, old, _ = await begin(cluster)
        del old.parts.streams.handlers[Purpose.VOTE]
        result = await vote(one, "a")
        assert result.accepted
        answers = {each.voter: (each.vote, each.reason) for each in result.answers}
        assert answers[old.name] == ("abstain", UNKNOWN)


async def test_only_a_rejection_stops_a_drain(hosts: Hosts, autojump_clock: object) -> None:
    async with node_cluster(3, votes__commands=COMMANDS) as cluster:
        one, two, _ = await begin(cluster)
        hosts.code = 2
        await ask(one, "hosts.drain", node=two.name)
        assert hosts.runs == [f"drain {two.name}"] * 3
        hosts.code = 1
        hosts.output = "no"
        with pytest.raises(Refused, match=r"rejects: no \(--no-vote drains n2 all the same\)"):
            await ask(one, "hosts.drain", node=two.name)
        await ask(one, "hosts.drain", node=two.name, vote=False)


async def test_who_polls_whether_it_may_stop_runs_the_commands_seldom(
    hosts: Hosts, autojump_clock: object
) -> None:
    async with node_cluster(3, votes__commands=COMMANDS) as cluster:
        one, _, _ = await begin(cluster)
        await trio.sleep(10.0)
        hosts.code = 1
        for _ in range(12):
            result = await ask(one, "safe-to-stop", will_stop=True)
            assert not result.safe
            await trio.sleep(VOTE_MAX_AGE_S / 10)
        assert len(hosts.runs) <= 2 * 3
        assert (await ask(one, "safe-to-stop", vote=False)).safe
        hosts.code = 0
        await trio.sleep(VOTE_MAX_AGE_S)
        assert (await ask(one, "safe-to-stop", will_stop=True)).safe


async def test_nobody_is_asked_where_no_host_has_a_command(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node_cluster(3) as cluster:
        one, two, _ = await begin(cluster)

        async def ask_nobody(*_: object) -> None:
            raise AssertionError("this takes time")

        monkeypatch.setattr(one.running.running.voting, "ask", ask_nobody)
        await ask(one, "hosts.drain", node=two.name)
        await ask(one, "safe-to-stop")
