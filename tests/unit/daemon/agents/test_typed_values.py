"""Arrays and models on each path that the arguments and replies of actions take."""

import asyncio
import dataclasses

import msgspec
import numpy as np
import pydantic
import pytest
from numpy.typing import NDArray

import muster
from muster.testing import AgentHarness, Cluster

Vector = NDArray[np.float32]
ONES = np.ones(3, "float32")


class Scale(pydantic.BaseModel):
    factor: pydantic.PositiveInt


@dataclasses.dataclass
class Scaled:
    vector: Vector
    scale: Scale


class Summary(msgspec.Struct):
    vector: Vector
    total: float


class Sums(msgspec.Struct):
    sums: list[float] = []


class Maths(muster.Agent):
    name = "maths"

    @muster.action
    def scale(self, vector: Vector, scale: Scale) -> Scaled:
        vector *= scale.factor
        return Scaled(vector, scale)


class Flow(muster.Agent):
    state: Sums

    @muster.action
    def later(self, vector: Vector) -> None:
        self.plan(5.0, Flow.step, vector, Scale(factor=2))
        self.plan(50.0, Flow.undo, vector)

    @muster.action(retries=1)
    async def step(self, vector: Vector, scale: Scale) -> Summary:
        await asyncio.sleep(0)
        if scale.factor == 13:
            raise muster.Refused("unlucky", "not by 13")
        scaled = await self.cluster.agent("maths").call(Maths.scale, vector, scale)
        return Summary(scaled.vector, scaled.vector.sum())

    @muster.action
    def keep(self, vector: Vector, total: float) -> None:
        self.state.sums += [float(vector[0]), total]

    @muster.action
    def undo(self, vector: Vector = ONES) -> None:
        self.state.sums.append(-float(vector.sum()))

    outcomes = {step: keep}  # noqa: RUF012 (as users write it)
    failures = {step: undo}  # noqa: RUF012 (as users write it)


async def test_plans_steps_and_outcomes_keep_their_arrays_over_a_failover(autojump_clock):
    async with Cluster(Flow, Maths) as cluster:
        await cluster.agent("flow").call(Flow.later, ONES)
        cluster.kill_host_during("step")
        await cluster.advance(100)
        assert cluster.state("flow").sums == [2, 6, -3]


async def test_a_called_step_that_fails_passes_its_array_on(autojump_clock):
    async with Cluster(Flow) as cluster:
        with pytest.raises(muster.Refused, match="not by 13"):
            await cluster.agent("flow").call(Flow.step, 2 * ONES, Scale(factor=13))
        await cluster.advance(1)
        assert cluster.state("flow").sums == [-6]


async def test_the_harness_converts_as_a_cluster_does(autojump_clock):
    async with AgentHarness(Flow(), Maths()) as harness:
        summary = await harness.call(Flow.step, ONES, Scale(factor=3))
        assert (summary.vector.tolist(), summary.total) == ([3, 3, 3], 9)
        assert ONES.tolist() == [1, 1, 1]
        with pytest.raises(muster.UsageError, match=r"'scale': Scale\.factor: Input should be"):
            await harness.call("step", vector=[1], scale={"factor": 0})


async def test_the_defaults_of_constrained_parameters_are_not_validated(autojump_clock):
    class Step(muster.Agent):
        state: Sums

        @muster.action
        async def step(self, a: pydantic.PositiveInt = 0, b: int = pydantic.Field(7, lt=9)) -> None:
            raise muster.Refused("no", f"got {a} and {b}")

        @muster.action
        def undo(self, a: int, b: int) -> None:
            self.state.sums = [a, b]

        failures = {step: undo}  # noqa: RUF012 (as users write it)

    async with Cluster(Step) as cluster:
        for name, value in (("a", 0), ("b", 9)):
            with pytest.raises(muster.UsageError, match=f"step: {name}: Input should be"):
                await cluster.agent("step").call("step", **{name: value})
        with pytest.raises(muster.Refused, match="got 0 and 7"):
            await cluster.agent("step").call("step")
        await cluster.advance(1)
        assert cluster.state("step").sums == [0, 7]


def account(kind):
    class Account(muster.Agent):
        state_schema = msgspec.defstruct("Balance", [("total", kind, 0)])

        @muster.action
        def add(self, amount: int) -> int:
            self.state.total += amount
            return self.state.total

    return Account


async def test_a_stored_state_opens_despite_a_constraint_which_then_holds(autojump_clock):
    async with Cluster(account(int)) as cluster:
        agent = cluster.agent("account")
        await agent.call("add", amount=-2)
        await cluster.replace(account(pydantic.NonNegativeInt))
        assert [await agent.call("add", amount=1) for _ in range(2)] == [-1, 0]
        with pytest.raises(muster.Refused, match=r"state\.total: Input should be"):
            await agent.call("add", amount=-1)
        assert cluster.state("account").total == 0


async def test_a_reply_that_cannot_be_serialized_says_what_can(autojump_clock):
    class DataFrame: ...

    class Tables(muster.Agent):
        @muster.action
        def plain(self):
            return DataFrame()

        @muster.action(read_only=True)
        async def read(self):
            return DataFrame()

        @muster.action
        async def write(self):
            return DataFrame()

    errors = {"plain": muster.Refused, "read": muster.Refused, "write": muster.OutcomeUnknown}
    async with Cluster(Tables) as cluster:
        for action, error in errors.items():
            with pytest.raises(error, match=r"DataFrame, which cannot be serialized: use .* dicts"):
                await cluster.agent("tables").call(action)
