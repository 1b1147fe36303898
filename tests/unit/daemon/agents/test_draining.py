"""A shard that has to stop serves its other keys while long turns finish."""

import itertools

import msgspec
import pytest
import trio

import muster
from muster.runtime.asyncio_actions import in_trio
from muster.testing import Cluster
from muster.testing import cluster as cluster_module
from muster_protocol.agents.process_control import StartAgent
from muster_protocol.programs.agent_names import shard_of
from testkit.bank import Bank

STOP_AFTER_S = 300.0
LONG, *OTHERS = itertools.islice((k for k in map(str, range(9_999)) if shard_of(k) == "7"), 6)


@pytest.fixture(autouse=True)
def _stop_after(monkeypatch):
    def start(*fields):
        return StartAgent(*fields, stop_within_s=STOP_AFTER_S)

    monkeypatch.setattr(cluster_module, "StartAgent", start)


class State(msgspec.Struct):
    turns: int = 0


def talk(bank):
    async def wait(name: str, seconds: float) -> None:
        bank.pay(muster.step_key(), name)
        await in_trio(trio.sleep, seconds)

    class Talk(muster.Agent):
        keyed = True
        state: State

        @muster.action(exclusive=True, timeout_s=1_000)
        async def turn(self, seconds: float) -> None:
            await in_trio(trio.sleep, seconds)
            self.state.turns += 1

        @muster.action(durable=True, retries=0, timeout_s=10_000)
        async def durable(self, seconds: float, steps: int = 1) -> None:
            for number in range(steps):
                name = f"{self.key} {self.state.turns} {number}"
                await muster.step(str(number), wait, name, seconds)
            self.state.turns += 1

        @muster.action
        def plain(self, seconds: float) -> None:
            self.state.turns += 1

    return Talk


async def deployed(long_calls, action, seconds):
    """Deploy a second after the long calls have begun, while the other keys call without a pause.
    Returns how long the deployment took, and their longest wait. No call may fail."""
    bank = Bank()
    waits = []

    async def call(key, action, **params):
        await cluster.agent("talk", key, timeout_s=3_000).call(action, **params)

    async def visit(key):
        count = 0
        while not ended.is_set():
            began = trio.current_time()
            await call(key, action, seconds=seconds)
            waits.append(trio.current_time() - began - seconds)
            count += 1
            await trio.sleep(3.7 if not seconds else 0)
        assert cluster.state("talk", key).turns == count

    ended = trio.Event()
    async with Cluster(talk(bank)) as cluster, trio.open_nursery() as nursery:
        for key, (name, params) in zip([LONG, *OTHERS[3:]], long_calls, strict=False):
            nursery.start_soon(lambda key=key, name=name, params=params: call(key, name, **params))
        for key in OTHERS[:3]:
            nursery.start_soon(visit, key)
            await trio.sleep(0.9)
        began = trio.current_time()
        await cluster.replace(talk=talk(bank))
        took_s = trio.current_time() - began
        ended.set()
    assert set(bank.asked.values()) <= {1}, "a step was cut off"
    return took_s, max(waits)


@pytest.mark.slow
@pytest.mark.parametrize("action", ["turn", "durable", "plain"])
@pytest.mark.parametrize("long_action", ["turn", "durable"])
async def test_other_keys_are_served_while_a_long_turn_finishes(
    autojump_clock, long_action, action
):
    took_s, wait_s = await deployed([(long_action, {"seconds": 100})], action, 0)
    assert 90 < took_s < 105
    assert wait_s < 2


@pytest.mark.slow
async def test_plain_actions_are_served_until_the_end_of_the_grace_period(autojump_clock):
    took_s, wait_s = await deployed([("turn", {"seconds": 290})], "plain", 0)
    assert took_s > 280
    assert wait_s < 1


async def test_durable_turns_with_many_steps_all_stop_after_their_present_one(autojump_clock):
    calls = [("durable", {"seconds": seconds, "steps": 5}) for seconds in (40, 47, 59)]
    took_s, wait_s = await deployed(calls, "turn", 0)
    assert took_s < 62
    assert wait_s < 2


async def test_a_shard_whose_short_turns_always_overlap_ends_soon(autojump_clock):
    took_s, wait_s = await deployed([], "turn", 3)
    assert took_s < 20
    assert wait_s < 6
