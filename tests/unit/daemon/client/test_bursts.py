"""Calls are held back, and not refused: in simulated time, and with the blocking client."""

from __future__ import annotations

import asyncio
import collections
import functools
import itertools
import math

import msgspec
import pytest
import trio
import trio.testing

import muster
from muster.agents.process import durable_mailbox
from muster.client import bursts
from muster.client._backends.for_asyncio import AsyncioBackend
from muster.client._backends.for_trio import TrioBackend
from muster.client.bursts import AGENT_CALLS_MAX, REQUESTS_MAX, WAITS_MAX, Bursts
from muster.runtime.directives import Invoke, Schedule
from muster.testing import Cluster, simulate
from muster_protocol.agents.link import PING
from muster_protocol.control.programs import CallResult
from testkit.client_time import hold_time

# --- the windows, with a model of an agent --------------------------------------------------------


class Model:
    """Agents whose calls take `takes_s`, and which defer those beyond `slots`."""

    def __init__(self, takes_s=1.0, slots=10_000):
        self.bursts = Bursts(TrioBackend(None))
        self.takes_s = takes_s
        self.slots = slots
        self.running = self.most = self.finished = self.tries = 0
        self.begun = []
        self.answers_pings = False

    async def call(self, number=0, agent="a", action="add", timeout_s=30.0):
        async def send(sent, within_s, *, may_defer=False):
            if sent == PING:
                return CallResult(refusal="" if self.answers_pings else "unknown-outcome")
            self.tries += 1
            if self.running >= self.slots:
                await trio.sleep(0.001)
                return CallResult(refusal="busy", deferred=self.finished)
            self.begun.append(number)
            self.running += 1
            self.most = max(self.most, self.running)
            await trio.sleep(min(within_s, self.takes_s))
            self.running -= 1
            if within_s < self.takes_s:
                return CallResult(refusal="unknown-outcome")
            self.finished += 1
            return CallResult()

        if agent:
            return await self.bursts.call(agent, action, timeout_s, send)
        return await self.bursts.request(action, timeout_s, functools.partial(send, action))

    async def burst(self, count, agent=lambda _: "a", **how):
        numbers = iter(range(count))  # trio starts its tasks in any order

        async def call():
            number = next(numbers)
            await self.call(number, agent(number), **how)

        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(call)


async def test_a_burst_may_outlast_the_timeout(autojump_clock):
    model = Model(takes_s=0.3, slots=1)
    await model.burst(40, timeout_s=1.0)
    assert (sorted(model.begun), model.finished) == (list(range(40)), 40)
    assert model.tries < 40 * 10, "only one call at a time probes"


@pytest.mark.parametrize(("is_there", "most"), [(True, 600), (False, AGENT_CALLS_MAX)])
async def test_a_stalled_window_widens_only_if_the_agent_is_there(autojump_clock, is_there, most):
    """As for a long poll, which released programs may use from one client."""
    model = Model(takes_s=20.0)
    model.answers_pings = is_there
    await model.burst(600)
    assert (model.most, sorted(model.begun)) == (most, [*range(600)])


@pytest.mark.parametrize("agent", [lambda _: "nope", "nope/{}".format], ids=["one", "keyed"])
async def test_a_burst_to_a_missing_agent_fails_with_the_first_answer(autojump_clock, agent):
    line = Bursts(TrioBackend(None))
    sent = []
    errors = []

    async def send(action, _within_s, *, may_defer):
        sent.append(action)
        await trio.sleep(0.1)
        raise muster.NotFound("there is no agent 'nope'")

    async def call(number):
        with pytest.raises(muster.NotFound, match="no agent"):
            await line.call(agent(number), "add", 30.0, send)
        errors.append(trio.current_time())

    async with trio.open_nursery() as nursery:
        for number in range(2_500):
            nursery.start_soon(call, number)
    assert (len(errors), max(errors)) == (2_500, 0.1)
    assert len(sent) <= bursts.CLASS_CALLS_MAX


async def test_instances_that_are_all_stuck_are_no_progress(autojump_clock):
    counters = itertools.cycle([5, 9])

    async def send(_action, _within_s, *, may_defer):
        await trio.sleep(0.001)
        return CallResult(refusal="busy", deferred=next(counters))

    with trio.fail_after(2.5), pytest.raises(muster.TimedOut):
        await Bursts(TrioBackend(None)).call("a", "add", 2.0, send)


@pytest.mark.parametrize("timeout_s", [0, -1, math.inf, math.nan, "3"])
def test_a_wrong_timeout_is_refused_in_one_line(timeout_s):
    with pytest.raises(muster.UsageError, match="timeout_s is a number of seconds above 0"):
        muster.Client("no socket").agent("a").call("add", timeout_s=timeout_s)


def test_a_deferred_call_keeps_its_place_in_the_queue():
    """On asyncio, which runs its tasks in order."""
    begun = []
    finished = []

    async def call(line, number):
        async def send(_action, _within_s, *, may_defer):
            if len(begun) > len(finished):
                return CallResult(refusal="busy", deferred=len(finished))
            begun.append(number)
            await asyncio.sleep(0.001)
            finished.append(number)
            return CallResult()

        await line.call("a", "add", 30.0, send)

    async def burst():
        line = Bursts(AsyncioBackend(None))
        await asyncio.gather(*(call(line, number) for number in range(20)))

    asyncio.run(burst())
    assert begun == list(range(20))


@pytest.mark.parametrize(
    ("agent", "action", "most"),
    [("a", "add", AGENT_CALLS_MAX), ("a", "take", WAITS_MAX), ("", "kv.put", REQUESTS_MAX)],
)
async def test_only_a_window_of_calls_is_in_flight(autojump_clock, agent, action, most):
    model = Model(takes_s=0.9)
    await model.burst(most + 10, lambda _: agent, action=action, timeout_s=1.0)
    assert (model.most, model.finished) == (most, most + 10)


async def test_a_call_behind_other_keys_and_behind_its_own_does_not_time_out(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr(bursts, "CLASS_CALLS_MAX", 4)
    monkeypatch.setattr(bursts, "AGENT_CALLS_MAX", 2)
    model = Model(takes_s=0.9)
    await model.burst(50, lambda number: f"cart/{min(number, 40)}", timeout_s=1.0)
    assert (model.most, model.finished) == (4, 50)


async def test_waiting_calls_hold_up_no_other_action(autojump_clock, nursery):
    model = Model(takes_s=20.0)
    nursery.start_soon(lambda: model.burst(WAITS_MAX + 10, action="take"))
    await trio.testing.wait_all_tasks_blocked()
    model.takes_s = 0.0
    with trio.fail_after(0.1):
        await model.call(action="put")
    assert WAITS_MAX < durable_mailbox.CALLS_MAX


async def test_a_held_call_times_out_unsent_if_nothing_is_finished(autojump_clock, nursery):
    model = Model(takes_s=1000.0)
    nursery.start_soon(lambda: model.burst(AGENT_CALLS_MAX))
    await trio.testing.wait_all_tasks_blocked()
    with pytest.raises(muster.TimedOut, match="a has finished no call for 5 s"):
        await model.call(timeout_s=5.0)
    assert (trio.current_time(), model.tries) == (5.0, AGENT_CALLS_MAX)


async def test_a_deferred_call_waits_as_long_as_other_clients_get_answers(autojump_clock, nursery):
    model = Model(slots=0)

    async def others():
        for _ in range(10):
            await trio.sleep(0.5)
            model.finished += 1

    nursery.start_soon(others)
    with pytest.raises(muster.TimedOut):
        await model.call(timeout_s=1.0)
    assert 6.0 <= trio.current_time() < 6.2


# --- real agents, in `muster.testing` -------------------------------------------------------------


class Count(msgspec.Struct):
    total: int = 0


def worker(slots, is_keyed=False):
    """A class of agents, and its ledger."""
    ledger = collections.Counter()

    # Functions run on trio, and so in simulated time.
    @muster.action(name="work")
    async def work(state, params, context):
        ledger["running"] += 1
        ledger["most"] = max(ledger["most"], ledger["running"])
        await trio.sleep(0.3)
        ledger["running"] -= 1

    @muster.action(name="fan_out")
    async def fan_out(state, params, context):
        await gather(10, lambda: context.cluster.agent("other").call("work"))

    class Worker(muster.Agent):
        keyed = is_keyed
        async_actions_max = slots
        state: Count
        actions = (work, fan_out)

        @muster.action
        def count(self) -> None:
            self.state.total += 1

        @muster.action
        def plan_work(self, times: int) -> None:
            for _ in range(times):
                self.do(Schedule(Invoke("work", {}), 0.0))

        @muster.action
        async def refuse(self, reason: str) -> None:
            ledger["refused"] += 1
            raise muster.Refused(reason, "come later")

        outcomes = {"work": count}  # noqa: RUF012 (as users write it)

    return Worker, ledger


async def gather(times, call):
    async with trio.open_nursery() as nursery:
        for _ in range(times):
            nursery.start_soon(call)


@pytest.mark.parametrize(("slots", "key"), [(2, ""), (2, "anna"), (70, "")])
def test_called_and_planned_actions_share_the_slots_of_their_agent(slots, key):
    kind, ledger = worker(slots, is_keyed=bool(key))

    async def scenario():
        async with Cluster(kind) as cluster:
            agent = cluster.agent("worker", key)
            await agent.call("plan_work", times=4)
            await gather(slots + 10, lambda: agent.call("work", timeout_s=1.0))
            await cluster.advance(2.0)
            assert cluster.state("worker", key).total == slots + 14

    simulate(scenario)
    assert ledger["most"] == slots


def test_an_agent_holds_back_its_calls_to_another_one():
    kind, ledger = worker(2)

    async def scenario():
        async with Cluster(kind, other=kind) as cluster:
            await cluster.agent("worker").call("fan_out")
            assert cluster.state("other").total == 10

    simulate(scenario)
    assert ledger["most"] == 2


def test_calls_beyond_those_that_may_wait_for_an_agent_are_sent_again(monkeypatch):
    monkeypatch.setattr(durable_mailbox, "CALLS_MAX", 3)
    kind, ledger = worker(64)

    async def scenario():
        async with Cluster(kind) as cluster:
            await gather(10, lambda: cluster.agent("worker").call("work"))
            assert cluster.state("worker").total == 10

    simulate(scenario)
    assert ledger["most"] == 3


@pytest.mark.parametrize("reason", ["busy", "overload"])
def test_a_refusal_by_the_action_is_never_retried(reason):
    kind, ledger = worker(1)

    async def scenario():
        async with Cluster(kind) as cluster:
            with pytest.raises(muster.Refused, match="come later"):
                await cluster.agent("worker").call("refuse", reason=reason)

    simulate(scenario)
    assert ledger["refused"] == 1


@pytest.mark.parametrize("slots", [0, 1025, 2.0, True, "8", None])
def test_a_wrong_number_of_slots_gets_one_line(slots):
    kind, _ = worker(slots)
    with pytest.raises(muster.UsageError, match=r"^Worker.async_actions_max is .*from 1 to 1024$"):
        kind()


# --- the blocking client --------------------------------------------------------------------------


def test_a_thread_sends_a_deferred_call_again_as_a_new_one_in_its_session(daemon):
    daemon.answers("programs.call", CallResult(refusal="busy", deferred=0), CallResult(value=7))
    with muster.Client(str(daemon.path)) as client:
        assert client.agent("a").call("work") == 7
        client.agent("b").call("work")
    first, second, other = daemon.params("programs.call")
    assert first.session == second.session != other.session
    assert (second.request, second.since) == (first.request + 1, None)


def test_a_thread_times_out_if_the_agent_finishes_nothing(daemon, monkeypatch):
    hold_time(monkeypatch)
    daemon.answers("programs.call", CallResult(refusal="busy", deferred=0))
    with muster.Client(str(daemon.path)) as client, pytest.raises(muster.TimedOut, match="begun"):
        client.agent("a").call("work", timeout_s=0.05)
