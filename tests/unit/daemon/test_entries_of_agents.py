"""Entries of agents in a whole cluster: each answered change is there, and none is half there."""

from __future__ import annotations

import random

import msgspec
import pytest
import trio

import muster
from muster.testing import AgentHarness, Cluster, simulate
from muster_protocol.agents.entries import BULK_MAX, CHANGES_MAX, SAVE_MAX


class Total(msgspec.Struct):
    """`sum`: of the numbers in all entries."""

    sum: int = 0


class Number(msgspec.Struct):
    number: int = 0


class Change(msgspec.Struct):
    keys: list[str]
    number: int = 0
    refuses: bool = False


@muster.action(name="Set", params=Change)
def set_numbers(state, params, context):
    """Set each key to this number; 0 deletes it."""
    for key in params.keys:
        before = context.entries.pop(key, Number())
        state.sum += params.number - before.number
        if params.number:
            context.entries[key] = Number(params.number)
    if params.refuses:
        raise muster.Refused("no", "no")
    return state, (context.reply(len(context.entries)),)


@muster.action(name="Plan", params=Change)
def plan(state, params, context):
    """Set each of these keys in an action of its own, all at the same time."""
    later = [{"keys": [key] * CHANGES_MAX, "number": params.number} for key in params.keys]
    return state, tuple(muster.Schedule(muster.Invoke("Set", each), 1.0) for each in later)


@muster.action(name="Read")
def read(state, params, context):
    return state, (context.reply(found(state, context)),)


@muster.action(name="Look")
async def look(state, params, context):
    with pytest.raises(muster.Refused, match="async action"):
        context.entries["a"] = Number(1)
    return found(state, context)


def found(state, context):
    numbers = {key: entry.number for key, entry in context.entries.items()}
    assert state.sum == sum(numbers.values())
    return numbers


@muster.action(name="End")
def end(state, params, context):
    return state, (context.forget(),)


class Ledger(muster.Agent):
    state_schema = Total
    entry_schema = Number
    actions = (set_numbers, plan, read, look, end)


class Ledgers(Ledger):
    keyed = True


EACH = pytest.mark.parametrize("who", [("ledger",), ("ledgers", "anna")])


@pytest.mark.slow
@EACH
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(1, 8))]
)
def test_entries_are_as_all_answered_calls_have_left_them(who, seed):
    """Hosts die in random saves, and a model does the same."""
    rng = random.Random(seed)
    model = dict[str, int]()

    async def scenario():
        async with Cluster(Ledger, Ledgers) as cluster:
            agent = cluster.agent(*who)
            for _ in range(15):
                if rng.random() < 0.3:
                    cluster.kill_host_at_save(is_saved=rng.random() < 0.5)
                    # It must die, so this call has to save something.
                    await agent.call("Set", keys=["dies"], number=rng.randrange(1, 10**9))
                    model["dies"] = (await agent.call("Read"))["dies"]
                keys = rng.sample("abcdefgh", rng.randrange(5))
                number = rng.randrange(3)
                if rng.random() < 0.1:
                    await agent.call("End")
                    model.clear()
                elif rng.random() < 0.2:
                    with pytest.raises(muster.Refused):
                        await agent.call("Set", keys=keys, number=number, refuses=True)
                else:
                    await agent.call("Set", keys=keys, number=number)
                    model.update(dict.fromkeys(keys, number))
                assert await agent.call("Read") == {k: n for k, n in model.items() if n}
            assert await agent.call("Look") == {k: n for k, n in model.items() if n}
            assert cluster.deaths > 1

    simulate(scenario)


@EACH
@pytest.mark.parametrize("dies_in", [0, 1, 3])
def test_an_agent_ends_although_one_save_cannot_delete_all_its_entries(who, dies_in):
    async def scenario():
        async with Cluster(Ledger, Ledgers) as cluster:
            agent = cluster.agent(*who)
            for part in range(6):
                keys = [f"{part}/{each}" for each in range(CHANGES_MAX)]
                await agent.call("Set", keys=keys, number=1)
            assert len(await agent.call("Read")) > 2 * SAVE_MAX
            if dies_in:
                cluster.kill_host_at_save(dies_in, is_saved=True)
            await agent.call("End")
            assert await agent.call("Set", keys=["new"], number=5) == 1
            await cluster.kill_host()
            assert await agent.call("Read") == {"new": 5}

    simulate(scenario)


@pytest.mark.slow
@EACH
def test_events_wait_while_a_save_is_full(who):
    """More changes come at once than fit one save, by calls and by planned actions."""

    async def scenario():
        async with Cluster(Ledger, Ledgers) as cluster:
            agent = cluster.agent(*who)
            answers = dict[int, int]()

            async def change(part):
                keys = [f"{part}/{each}" for each in range(40)]
                answers[part] = await agent.call("Set", keys=keys, number=part + 1)

            await agent.call("Plan", keys=[f"planned {each}" for each in range(200)], number=1)
            await cluster.clock.sleep(0.999)
            async with trio.open_nursery() as nursery:
                for part in range(20):
                    nursery.start_soon(change, part)
            await cluster.advance(1.0)
            assert len(await agent.call("Read")) == 20 * 40 + 200
            assert len(set(answers.values())) == 20

    simulate(scenario)


@EACH
def test_one_action_can_change_only_as_many_entries_as_fit_a_save(who):
    async def scenario():
        async with Cluster(Ledger, Ledgers) as cluster:
            agent = cluster.agent(*who)
            keys = [str(each) for each in range(BULK_MAX + 1)]
            with pytest.raises(muster.Refused, match="can change 1000 entries, and this one would"):
                await agent.call("Set", keys=keys, number=1)
            assert await agent.call("Set", keys=keys[1:], number=1) == BULK_MAX

    simulate(scenario)


def test_a_single_agent_has_entries_in_a_test():
    async def scenario():
        async with AgentHarness(Ledger()) as harness:
            await harness.call("Set", keys=["a"], number=1)
            with pytest.raises(muster.Refused):
                await harness.call("Set", keys=["a", "b"], number=2, refuses=True)
            assert await harness.call("Read") == {"a": 1}
            await harness.call("End")
            assert await harness.call("Read") == {}

    simulate(scenario)


def test_many_entries_are_a_problem_before_the_limit_is_reached(monkeypatch):
    for module in ("muster_protocol.agents.entries", "muster.agents.process.agent_problems"):
        monkeypatch.setattr(f"{module}.ENTRIES_MAX", 10)

    async def scenario():
        async with Cluster(Ledger) as cluster:
            agent = cluster.agent("ledger")
            (run,) = cluster._agents.runs.values()
            await agent.call("Set", keys=[*"abcdefg"], number=1)
            assert run.problem == ""
            await agent.call("Set", keys=[*"hij"], number=1)
            assert run.problem == "its list of entries is 100 % full"
            with pytest.raises(muster.Refused, match="no space for more entries: 10 entries"):
                await agent.call("Set", keys=["k"], number=1)
            assert await agent.call("Set", keys=[*"abc"], number=0) == 7
            assert run.problem == ""

    simulate(scenario)
