"""Agents that ran while muster ignored pydantic's constraints keep running."""

import sys
from typing import Annotated, Generic, TypedDict, TypeVar

import annotated_types
import msgspec
import pydantic
import pytest
from pydantic import AfterValidator, BeforeValidator, Field, PositiveInt

import muster
from muster.runtime import _constraints
from muster.testing import Cluster

T = TypeVar("T")


class Box(msgspec.Struct, Generic[T]):
    value: T


class Row(TypedDict):
    value: PositiveInt


def struct(*field):
    return msgspec.defstruct("Record", [("value", *field)])


def dataclass(kind):
    return pydantic.dataclasses.dataclass(type("Record", (), {"__annotations__": {"value": kind}}))


def keeper(kind):
    class Keeper(muster.Agent):
        entry_schema = kind

        @muster.action
        def keep(self, x: kind, count: Annotated[int, annotated_types.Ge(0)] = 0):
            self.entries["x"] = x
            return self.entries["x"]

        @muster.action
        def later(self, x) -> None:
            self.plan(60.0, Keeper.keep, x)

        @muster.action
        def kept(self):
            return self.entries["x"]

    return Keeper


@pytest.fixture(autouse=True)
def forget_warnings():
    _constraints._warn_once.cache_clear()


@pytest.mark.parametrize(
    ("kind", "value", "warns"),
    [
        (Box[PositiveInt], {"value": 1}, True),
        (Row, {"value": 1}, sys.version_info < (3, 12)),
        (Annotated[str, Field(pattern="^(?!x)")], "a", True),
        (Annotated[int, Field(max_length=3)], 1, True),
        (pydantic.Base64Bytes, b"\xff", True),
        (struct(pydantic.Base64Bytes), {"value": b"\xff"}, True),
        (struct(pydantic.Json[list[int]]), {"value": [1]}, True),
        (struct(Annotated[list[str], BeforeValidator(str.split)]), {"value": ["a"]}, True),
        (struct(pydantic.conlist(int, min_length=1), []), {"value": []}, False),
        (dataclass(pydantic.Base64Bytes), {"value": b"\xff"}, True),
        (dataclass(Annotated[list[str], BeforeValidator(str.split)]), {"value": ["a"]}, True),
        (dataclass(Annotated[int, AfterValidator(lambda n: 2 * n)]), {"value": 2}, False),
    ],
)
async def test_a_value_arrives_and_is_saved_unchanged(autojump_clock, caplog, kind, value, warns):
    async with Cluster(keeper(kind)) as cluster:
        agent = cluster.agent("keeper")
        assert await agent.call("keep", x=value) == value
        assert ("is not checked" in caplog.text) == warns
        caplog.clear()
        with pytest.raises(muster.UsageError, match="count: Input should be"):
            await agent.call("keep", x=value, count=-1)
        assert "is not checked" not in caplog.text


async def test_an_agent_runs_without_pydantic(autojump_clock, caplog, monkeypatch):
    monkeypatch.setitem(sys.modules, "pydantic", None)
    async with Cluster(keeper(int)) as cluster:
        assert await cluster.agent("keeper").call("keep", x=1) == 1
    assert "keep.count is not checked: install pydantic" in caplog.text


def test_a_bound_of_msgspec_holds_beside_a_validator():
    action = keeper(Annotated[int, BeforeValidator(int), msgspec.Meta(gt=5)])().action("keep")
    with pytest.raises(muster.UsageError, match=">= 6"):
        action.validate({"x": 1}, allow_unknown=False)


async def test_a_stored_plan_that_violates_a_constraint_waits_for_a_fix(autojump_clock):
    async with Cluster(keeper(int)) as cluster:
        agent = cluster.agent("keeper")
        await agent.call("keep", x=-2)
        await agent.call("later", x=-1)
        await cluster.replace(keeper(PositiveInt))
        await cluster.advance(100)
        assert await agent.call("kept") == -2
        assert await agent.call("keep", x=1) == 1
        await cluster.replace(keeper(int))
        await cluster.advance(600)
        assert await agent.call("kept") == -1


@pytest.mark.parametrize(
    ("kind", "good", "bad"),
    [
        (pydantic.HttpUrl, "https://example.org", "ftp://example.org"),
        (list[pydantic.HttpUrl] | None, ["https://example.org"], [1]),
        (pydantic.AwareDatetime, "2020-01-01T00:00:00Z", "2020-01-01T00:00:00"),
        (pydantic.PastDate, "2020-01-01", "2999-01-01"),
        (pydantic.IPvAnyAddress, "::1", "1.2.3"),
        (pydantic.ByteSize, "2KiB", "much"),
        (pydantic.JsonValue, {"a": [1, None]}, b"x"),
        (dict[str, pydantic.JsonValue], {"a": [1, None]}, [1]),
    ],
)
async def test_a_parameter_can_have_a_type_of_pydantic(autojump_clock, kind, good, bad):
    expected = pydantic.TypeAdapter(kind).validate_python(good)
    received = []

    class Taker(muster.Agent):
        @muster.action
        def take(self, x: kind) -> None:
            received.append(x)
            self.plan(1.0, Taker.later, x)

        @muster.action
        async def later(self, x: kind, default: kind = expected) -> None:
            received.extend([x, default])

    async with Cluster(Taker) as cluster:
        for value in (good, expected):
            await cluster.agent("taker").call(Taker.take, value)
        with pytest.raises(muster.UsageError, match="take: x"):
            await cluster.agent("taker").call(Taker.take, bad)
        await cluster.advance(5)
    assert [(type(each), each) for each in received] == [(type(expected), expected)] * 6


@pytest.mark.parametrize("other", [pydantic.SecretStr, pydantic.ImportString, Box[int]])
def test_a_type_of_pydantic_does_not_let_other_classes_pass(other):
    with pytest.raises(muster.UsageError, match="keep, parameter x: muster cannot send"):
        keeper(tuple[pydantic.HttpUrl, other])
