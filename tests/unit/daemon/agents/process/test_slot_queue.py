"""Calls get the slots of a busy agent in order of arrival. The actions sleep in virtual time."""

import itertools
import random

import msgspec
import pytest
import trio

import muster
from muster.agents.process import slot_queue
from muster.testing import Cluster
from muster.testing.cluster import FAILOVER_S
from muster_protocol.agents.link import AgentCall, CallOutcome
from muster_protocol.base.wire.framing import encode


class Work(msgspec.Struct, frozen=True):
    who: str
    seconds: float = 1.0


def model(begun, *, slots=1, is_keyed=False):
    @muster.action(name="work", params=Work, timeout_s=1000)
    async def work(_state, params, _context):
        begun.append(params.who)
        await trio.sleep(params.seconds)
        return params.who

    class Model(muster.Agent):
        keyed = is_keyed
        async_actions_max = slots
        actions = (work,)

        @muster.action
        def plan_work(self, who: str) -> None:
            self.do(muster.Schedule(muster.Invoke("work", {"who": who}), 0.0))

    return Model


class Callers:
    """Independent clients, each of which sends a deferred call again under a new id."""

    def __init__(self, cluster, name="model"):
        self._cluster = cluster
        self._name = name
        self._numbers = itertools.count(1)
        self.deferrals = 0

    async def attempt(self, who, seconds=1.0, **fields) -> CallOutcome:
        params = encode(Work(who, seconds))
        call = AgentCall(0, self._name, "work", params, f"s{next(self._numbers)}", 1, **fields)
        return await self._cluster._caller.call(call, deadline=trio.current_time() + 30)

    async def call(self, who, seconds=1.0, *, sends_age=True):
        first_sent_at = trio.current_time()
        while True:
            age = trio.current_time() - first_sent_at if sends_age else None
            outcome = await self.attempt(who, seconds, waited_s=age)
            if outcome.progress is None:
                assert outcome.value == who
                return
            self.deferrals += 1


@pytest.mark.parametrize("seed", range(6))
async def test_calls_begin_in_order_of_arrival_however_long_they_wait(autojump_clock, seed):
    rng = random.Random(seed)
    begun = []
    is_keyed = seed % 2 == 1
    async with Cluster(model(begun, slots=rng.choice([1, 3]), is_keyed=is_keyed)) as cluster:
        callers = Callers(cluster, "model/anna" if is_keyed else "model")
        async with trio.open_nursery() as nursery:
            for number in range(25):
                nursery.start_soon(callers.call, str(number), rng.uniform(0.2, 3.0))
                await trio.sleep(rng.uniform(0.001, 0.2))
    assert begun == [str(number) for number in range(25)]
    assert callers.deferrals > 25


@pytest.mark.slow
async def test_callers_of_an_earlier_release_get_their_share(autojump_clock):
    begun = []
    async with Cluster(model(begun)) as cluster:
        callers = Callers(cluster)

        async def call_for_ever(who):
            while True:
                await callers.call(who, 0.93, sends_age=who == "new")

        with trio.move_on_after(60):
            async with trio.open_nursery() as nursery:
                for who in ["new"] * 6 + ["old"] * 2:
                    nursery.start_soon(call_for_ever, who)
    assert 0.15 < begun.count("old") / len(begun) < 0.35


async def test_planned_actions_and_calls_do_not_starve_each_other(autojump_clock):
    begun = []
    async with Cluster(model(begun)) as cluster:
        callers = Callers(cluster)

        async def call_for_ever():
            while True:
                await callers.call("call", 0.33)

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(call_for_ever)
            for _ in range(20):
                await cluster.agent("model").call("plan_work", who="plan")
            await trio.sleep(20)
            nursery.cancel_scope.cancel()
    assert begun.count("plan") >= 8
    assert begun.count("call") >= 20


async def test_a_call_behind_a_stuck_one_times_out_and_never_begins(autojump_clock):
    begun = []
    async with Cluster(model(begun)) as cluster, trio.open_nursery() as nursery:
        nursery.start_soon(Callers(cluster).call, "first", 25.0)
        await trio.sleep(0.1)
        with pytest.raises(muster.TimedOut, match="has not begun"):
            await cluster.agent("model").call("work", who="second", timeout_s=3)
        await trio.sleep(60)
    assert begun == ["first"]


async def test_a_call_whose_caller_has_left_never_begins(autojump_clock):
    begun = []
    async with Cluster(model(begun)) as cluster, trio.open_nursery() as nursery:
        callers = Callers(cluster)
        nursery.start_soon(callers.call, "first", 0.5)
        await trio.sleep(0.1)
        with trio.move_on_after(0.1):
            await callers.call("gone")
        await callers.call("third")
    assert begun == ["first", "third"]


async def test_waiting_calls_run_once_after_a_failover_and_before_newer_ones(autojump_clock):
    begun = []
    async with Cluster(model(begun)) as cluster, trio.open_nursery() as nursery:
        callers = Callers(cluster)
        nursery.start_soon(callers.attempt, "running", 5.0)
        await trio.sleep(0.1)
        for who in "abcd":
            nursery.start_soon(callers.call, who, 2.0)
        await trio.sleep(0.1)
        await cluster.kill_host()
        await trio.sleep(FAILOVER_S + 1)
        await callers.call("late")
    assert sorted(begun[:-1]) == ["a", "b", "c", "d", "running"]
    assert begun[-1] == "late"


async def test_a_full_queue_defers_its_youngest_call(autojump_clock, monkeypatch):
    monkeypatch.setattr(slot_queue, "CALLS_MAX", 2)
    begun = []
    outcomes = {}
    async with Cluster(model(begun)) as cluster, trio.open_nursery() as nursery:

        async def attempt(who, waited_s):
            outcomes[who] = await callers.attempt(who, 0.1, waited_s=waited_s)

        callers = Callers(cluster)
        for who, waited_s in {"running": 0, "second": 0, "youngest": 0, "oldest": 9}.items():
            nursery.start_soon(attempt, who, waited_s)
            await trio.sleep(0.001)
    assert begun == ["running", "oldest", "second"]
    assert outcomes["youngest"].refusal == "busy"
