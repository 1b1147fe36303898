"""Calls to agents from programs."""

from __future__ import annotations

import msgspec
import pytest

import muster
from muster.client.agents import CallRefused
from muster.client.errors import BadRequest, Unknown
from muster_protocol.control.programs import CallResult
from muster_protocol.errors import UsageError
from testkit.fake_daemon import FakeDaemon


async def test_a_program_gets_the_answer_or_the_error(daemon: FakeDaemon) -> None:
    answers = [
        CallResult(value=3),
        CallResult(refusal="unknown", why="come later"),  # a word of the agent's author
        CallResult(refusal="usage", why="there is no action 'add'"),
        CallResult(refusal="unknown-outcome", why="its host died"),
    ]
    daemon.answers("programs.call", *answers, *answers)
    with muster.Client(str(daemon.path)) as client:
        counter = client.agent("counter")
        assert counter.call("Add", by=3) == 3
        with pytest.raises(muster.Refused, match="come later") as refused:
            counter.call("Add")
        assert isinstance(refused.value, CallRefused)
        assert (refused.value.reason, refused.value.hint) == ("unknown", "")
        with pytest.raises(BadRequest, match="no action 'add'"):
            counter.call("add")
        with pytest.raises(Unknown, match="its host died"):
            counter.call("Add")
    async with muster.connect(str(daemon.path)) as cluster:
        assert await cluster.agent("counter").call("Add", by=3) == 3
        with pytest.raises(muster.Refused, match="come later"):
            await cluster.agent("counter").call("Add")
    assert daemon.params("programs.call")[0].params == {"by": 3}


class Total(msgspec.Struct):
    items: int


class Cart(muster.Agent):
    @muster.action
    def add(self, item: str, count: int = 1) -> Total:
        return Total(count if item else 0)

    @muster.action
    async def pay(self, euros: float) -> str:
        return str(euros)


async def test_a_program_calls_a_method(daemon: FakeDaemon) -> None:
    answers = [CallResult(value={"items": 2}), CallResult(value="5"), CallResult(value=7)]
    daemon.answers("programs.call", *answers, *answers)
    with muster.Client(str(daemon.path)) as client:
        cart = client.agent("cart", timeout_s=4.0)
        assert cart.call(Cart.add, "tea", count=2) == Total(2)
        assert cart.call(Cart.pay, euros=5.0) == "5"
        with pytest.raises(UsageError, match="was done, and its answer has another type"):
            cart.call(Cart.pay, euros=5.0)
        with pytest.raises(UsageError, match="add takes item, count"):
            cart.call(Cart.add, "tea", 2, 3)  # type: ignore[call-overload]
        with pytest.raises(UsageError, match="by name takes keyword arguments"):
            cart.call("add", "tea")  # type: ignore[call-overload] # the mistake under test
        with pytest.raises(UsageError, match="no method with"):
            cart.call(Cart.migrate, {})
    async with muster.connect(str(daemon.path)) as cluster:
        assert await cluster.agent("cart", timeout_s=4.0).call(Cart.add, item="tea") == Total(2)
        assert await cluster.agent("cart").call(Cart.pay, euros=5.0) == "5"
    sent = daemon.params("programs.call")
    assert [each.params for each in sent[:2]] == [{"item": "tea", "count": 2}, {"euros": 5.0}]
    assert [each.within_s for each in sent] == [4.0, 4.0, 4.0, 4.0, 30.0]
