"""`muster.cancel`, on a simulated cluster and in the harness."""

import contextlib
import random
from collections import Counter

import msgspec
import pytest

import muster
from muster.runtime.mailbox import TIMERS_MAX
from muster.testing import AgentHarness, Cluster


class State(msgspec.Struct):
    rung: list[tuple[str, int]] = []


class Alarm(muster.Agent):
    state: State

    @muster.action
    def ring(self, name: str, volume: int = 1) -> None:
        self.state.rung.append((name, volume))

    @muster.action
    def set(self, name: str, volume: int = 1, replaces: bool = False) -> None:
        if replaces:
            muster.cancel(self, Alarm.ring, name)
        self.plan(1_000.0, Alarm.ring, name, **({"volume": volume} if volume > 1 else {}))

    @muster.action
    def unset(self, given: dict[str, str | int], fails: bool = False) -> None:
        muster.cancel(self, "ring", **given)
        if fails:
            raise muster.Refused("no", "it has changed its mind")

    @muster.action(exclusive=True)
    async def unset_in_turn(self, given: dict[str, str | int], fails: bool = False) -> None:
        self.unset(given, fails)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("is_harness", [False, True])
async def test_exactly_the_timers_that_were_not_cancelled_fire(autojump_clock, seed, is_harness):
    rng = random.Random(seed)
    expected = []
    async with AgentHarness(Alarm()) if is_harness else Cluster(Alarm) as cluster:
        agent = cluster if is_harness else cluster.agent("alarm")
        for _ in range(40):
            timer = {"name": rng.choice("abcd"), "volume": rng.choice((1, 2))}
            if rng.random() < 0.7:
                replaces = rng.random() < 0.2
                await agent.call("set", **timer, replaces=replaces)
                expected = [e for e in expected if not (replaces and e["name"] == timer["name"])]
                expected.append(timer)
                continue
            given = {name: value for name, value in timer.items() if rng.random() < 0.8}
            with contextlib.suppress(muster.Refused):
                action = rng.choice(("unset", "unset_in_turn"))
                await agent.call(action, given=given, fails=rng.random() < 0.3)
                expected = [each for each in expected if not given.items() <= each.items()]
            if not is_harness and rng.random() < 0.3:
                await cluster.kill_host()
        await cluster.advance(2_000)
        state = cluster.agent.state if is_harness else cluster.state("alarm")
    assert Counter(state.rung) == Counter(tuple(each.values()) for each in expected)


@pytest.mark.slow
async def test_a_cancelled_timer_frees_its_place(autojump_clock):
    class Debounced(Alarm):
        @muster.action
        def fill(self) -> None:
            muster.cancel(self, Alarm.ring)
            for _ in range(TIMERS_MAX // 4):
                self.plan(1_000.0, Alarm.ring, "a")

    async with Cluster(Debounced) as cluster:
        for _ in range(5):
            await cluster.agent("debounced").call("fill")
        await cluster.agent("debounced").call("unset", given={})
        await cluster.advance(2_000)
        assert cluster.state("debounced").rung == []


async def test_an_unknown_parameter_is_refused(autojump_clock):
    async with Cluster(Alarm) as cluster:
        with pytest.raises(muster.UsageError, match="unknown parameter 'nme'"):
            await cluster.agent("alarm").call("unset", given={"nme": "a"})
    with pytest.raises(muster.UsageError, match="takes the agent first"):
        muster.cancel(Alarm.ring, "a")
