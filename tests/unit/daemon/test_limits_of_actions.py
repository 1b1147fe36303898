"""An action learns of a limit at the statement that exceeds it."""

from collections.abc import AsyncIterator

import msgspec
import pytest

import muster
from muster.testing import AgentHarness, Cluster, simulate


class Notes(msgspec.Struct):
    text: str = ""
    runs: int = 0


class Talk(muster.Agent):
    state: Notes

    @muster.action
    def fill(self, count: int, first: int = 0, size: int = 1) -> int:
        for number in range(first, first + count):
            self.entries[f"{number:06}"] = "x" * size
        return len(self.entries)

    @muster.action(exclusive=True)
    async def fill_in_turn(self, count: int) -> int:
        return self.fill(count)

    @muster.action
    def compact(self, start: str | None = None, stop: str | None = None) -> list[str]:
        self.state.runs = self.entries.delete_range(start, stop)
        self.entries["summary"] = "short"
        return [*self.entries]

    @muster.action
    def later(self, in_turn: bool) -> None:
        self.plan(1.0, Talk.fill_in_turn if in_turn else Talk.fill, count=1001)

    @muster.action
    def count(self, padding: str = "") -> None:
        self.state.runs += 1

    @muster.action
    def plan_all_that_fit(self, size: int) -> int:
        for number in range(5000):
            try:
                self.plan(1.0 + number, Talk.count, "x" * size)
            except muster.Refused:
                return number
        return -1

    @muster.action(exclusive=True)
    async def say(self, recovers: bool) -> AsyncIterator[str]:
        yield "first"
        self.state.text = "x" * 200_000
        yield "second"
        yield "third"
        if recovers:
            self.state.text = "short"

    @muster.action
    def plan_and_shorten(self) -> None:
        self.state.text = "x" * 200_000
        self.plan(1.0, Talk.count)
        self.state.text = "short"


class Talks(Talk):
    keyed = True


EACH = pytest.mark.parametrize("who", [("talk",), ("talks", "anna")])


@EACH
@pytest.mark.parametrize("is_saved", [False, True])
def test_a_range_goes_with_the_other_changes_when_the_host_dies_in_their_save(who, is_saved):
    async def scenario():
        async with Cluster(Talk, Talks) as cluster:
            talk = cluster.agent(*who)
            await talk.call(Talk.fill, 500)
            cluster.kill_host_at_save(is_saved=is_saved)
            left = ["000000", "000499", "summary"]
            assert await talk.call(Talk.compact, "000001", "000499") == left
            assert cluster.state(*who).runs == 498
            await cluster.kill_host()
            assert await talk.call(Talk.fill, 0) == 3

    simulate(scenario)


def test_a_turn_holds_its_items_back_while_its_state_is_too_large():
    async def scenario():
        async with Cluster(Talk) as cluster:
            items = cluster.agent("talk").stream(Talk.say, recovers=False)
            assert await anext(items) == "first"
            with pytest.raises(muster.Refused, match="most of it is 'text'"):
                await anext(items)
            assert cluster.state("talk") == Notes()
            items = cluster.agent("talk").stream(Talk.say, recovers=True)
            assert [item async for item in items] == ["first", "second", "third"]
            assert cluster.state("talk") == Notes("short")

    simulate(scenario)


def test_a_state_may_be_too_large_in_the_middle_of_an_action():
    async def scenario():
        async with Cluster(Talk) as cluster:
            await cluster.agent("talk").call(Talk.plan_and_shorten)
            await cluster.advance(2.0)
            assert cluster.state("talk") == Notes("short", runs=1)

    simulate(scenario)


@pytest.mark.parametrize(("size", "fit"), [(10_000, 19), (0, 4096)])
def test_an_action_keeps_the_plans_that_fit(size, fit):
    async def scenario():
        async with Cluster(Talk) as cluster:
            assert await cluster.agent("talk").call(Talk.plan_all_that_fit, size) == fit
            assert await cluster.agent("talk").call(Talk.plan_all_that_fit, size) == 0

    simulate(scenario)


@pytest.mark.parametrize("in_turn", [False, True])
def test_a_planned_action_that_exceeds_a_limit_is_a_problem_and_is_not_dropped(in_turn):
    async def scenario():
        async with Cluster(Talk) as cluster:
            await cluster.agent("talk").call(Talk.later, in_turn)
            await cluster.advance(600.0)
            (run,) = cluster._agents.runs.values()
            assert "can change 1000 entries" in run.problem

    simulate(scenario)


def test_a_bound_of_a_range_is_a_key():
    with pytest.raises(muster.UsageError, match="keys or None, but not 7"):
        Talk().compact(7)


def test_a_test_of_a_single_agent_has_ranges_and_no_limits():
    async def scenario():
        async with AgentHarness(Talk()) as harness:
            assert await harness.call(Talk.fill, 2000) == 2000
            assert await harness.call(Talk.compact, "000001") == ["000000", "summary"]

    simulate(scenario)
