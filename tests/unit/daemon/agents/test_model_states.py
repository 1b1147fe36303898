"""A state that is a pydantic model."""

import datetime
import decimal
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pydantic
import pytest

import muster
from muster.testing import AgentHarness, Cluster

TOKYO = datetime.datetime.fromisoformat("2026-03-01T08:00+09:00")


class Line(pydantic.BaseModel):
    price: decimal.Decimal
    at: datetime.datetime = TOKYO


class State(pydantic.BaseModel):
    count: int = pydantic.Field(0, ge=0)
    lines: list[Line] = []
    tags: set[str] = set()
    photo: bytes = b""
    more: dict[str, Any] = {}


class Cart(muster.Agent):
    keyed = True
    state: State

    @muster.action
    def add(self, count: int = 1) -> None:
        self.state.count += count
        self.state.lines.append(Line(price=decimal.Decimal("9.50")))
        self.state.tags.add("tea")
        self.state.photo = b"\xff"
        self.state.more["pair"] = (1, 2)

    @muster.action(durable=True, retries=0)
    async def add_in_turn(self, count: int = 1) -> AsyncIterator[int]:
        self.add(await muster.step("count", lambda: count))
        yield self.state.count

    @muster.action(read_only=True)
    def show(self) -> str:
        return repr(self.state)

    @muster.action(read_only=True)
    async def sneak(self) -> None:
        self.state.count += 1

    @muster.action
    def grow(self) -> None:
        self.state.photo = bytes(200_000)

    @muster.action
    def leave(self) -> None:
        self.forget()


async def test_a_model_is_the_same_awake_and_reloaded(autojump_clock):
    async with Cluster(Cart) as cluster:
        cart = cluster.agent("cart", "anna")
        await cart.call("add")
        assert [item async for item in cart.stream("add_in_turn")] == [2]
        awake = await cart.call("show")
        await cluster.kill_host()
        assert await cart.call("show") == awake
        state = cluster.state("cart", "anna")
        assert state.lines == [Line(price="9.50")] * 2
        assert (state.lines[0].at.day, state.tags, state.photo) == (1, {"tea"}, b"\xff")
        assert [each.key for each in await cluster.states("cart", where={"count": 2})] == ["anna"]


async def test_an_action_that_leaves_an_invalid_model_changes_nothing(autojump_clock):
    async with Cluster(Cart) as cluster:
        cart = cluster.agent("cart", "anna")
        with pytest.raises(muster.Refused, match=r"State\.count: Input should be greater"):
            await cart.call("add", count=-1)
        with pytest.raises(muster.Refused, match=r"State\.count: Input should be greater"):
            _ = [item async for item in cart.stream("add_in_turn", count=-1)]
        with pytest.raises(muster.Refused, match="cannot change the state"):
            await cart.call("sneak")
        with pytest.raises(muster.Refused, match="most of it is 'photo'"):
            await cart.call("grow")
        assert await cart.call("show") == repr(State())


async def test_a_struct_becomes_a_model_and_a_dropped_field_needs_migrate(autojump_clock):
    class Old(msgspec.Struct):
        count: int = 0
        total: int = 0

    class Before(muster.Agent):
        state: Old

        @muster.action
        def add(self) -> None:
            self.state.total += 3

    class After(muster.Agent):
        state: State

    class Migrating(After):
        def migrate(self, old):
            return {"count": old["total"]}

    async with Cluster(cart=Before) as cluster:
        await cluster.agent("cart").call("add")
        with pytest.raises(muster.UsageError, match="does not know 'total'"):
            await cluster.replace(cart=After)
        await cluster.replace(cart=Migrating)
        assert cluster.state("cart") == State(count=3)


async def test_the_harness_takes_a_model(autojump_clock):
    async with AgentHarness(Cart(state=State(count=5))) as harness:
        await harness.call("add")
        assert harness.agent.state.count == 6
        await harness.call("leave")
        assert harness.agent.state == State()


def test_a_model_that_cannot_be_saved_is_refused_with_its_class():
    class Secret(pydantic.BaseModel):
        key: pydantic.SecretStr = pydantic.SecretStr("")

    for kind, message in ((Secret, "asterisks"), (pydantic.RootModel[list[int]], "RootModel")):
        with pytest.raises(muster.UsageError, match=message):
            type("Bad", (muster.Agent,), {"__annotations__": {"state": kind}})
