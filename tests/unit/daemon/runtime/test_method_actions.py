"""Actions as methods: their parameters, answers and effects, and wrong declarations."""

from __future__ import annotations

import asyncio
import re
from typing import Annotated, ClassVar

import msgspec
import pytest
import trio

import muster
from muster.runtime.directives import AnswerLater, Reply
from muster.testing import AgentHarness, simulate
from muster_protocol.errors import UsageError


class State(msgspec.Struct):
    items: dict[str, int] = {}


class Cart(muster.Agent):
    state: State

    @muster.action
    def add(self, item: str, count: Annotated[int, msgspec.Meta(gt=0)] = 1) -> dict[str, int]:
        """Add an item."""
        self.state.items[item] = self.state.items.get(item, 0) + count
        return self.state.items

    @muster.action
    def clear(self) -> None:
        self.state = State()
        self.emit("cart.emptied", {"agent": self.current.agent})

    @muster.action
    def remember(self) -> None:
        self.plan(60.0, Cart.add, "later", count=2)

    @muster.action(retries=2)
    async def pay(self, euros: float) -> str:
        await asyncio.sleep(0.001)
        self.state.items.clear()
        return f"{euros} for {self.current.agent}"

    @muster.action
    async def replace(self) -> None:
        self.state = State()

    @muster.action
    async def wrong(self) -> None:
        self.emit("cart.paid")


def test_methods_are_actions():
    async def scenario() -> None:
        async with AgentHarness(Cart()) as cart:
            assert await cart.call("add", item="tea") == {"tea": 1}
            assert await cart.call("add", item="tea", count=2) == {"tea": 3}
            await cart.call("remember")
            await cart.advance(61.0)
            assert cart.agent.state == State({"tea": 3, "later": 2})
            assert await cart.call("clear") is None
            assert [signal.data for signal in cart.emitted] == [{"agent": "Cart"}]
            assert cart.agent.state == State()
            for wrong in ({"item": 3}, {"item": "tea", "count": 0}, {"item": "tea", "size": 1}, {}):
                with pytest.raises(UsageError):
                    await cart.call("add", **wrong)

    simulate(scenario)


def test_an_async_method_has_a_copy_of_the_state():
    async def scenario() -> None:
        async with AgentHarness(Cart(state=State({"tea": 1}))) as cart:
            with pytest.warns(UserWarning, match="pay is async"):
                assert await cart.call("pay", euros=2.5) == "2.5 for Cart"
            with pytest.warns(UserWarning, match="replace is async"):
                await cart.call("replace")
            assert cart.agent.state == State({"tea": 1})
            with pytest.raises(UsageError, match="outcomes"):
                await cart.call("wrong")

    simulate(scenario)


def test_a_method_works_without_a_runtime():
    cart = Cart()
    assert cart.add("tea") == {"tea": 1}
    cart.clear()
    cart.entries["a"] = 1
    assert cart.state == State()
    assert Cart().entries == {}


def test_an_agent_can_answer_later():
    class Gate(muster.Agent):
        waiting = 0

        @muster.action
        def enter(self) -> str:
            assert self.current.request is not None
            self.waiting = self.current.request
            self.do(AnswerLater(self.waiting))
            return ""

        @muster.action
        def open(self) -> None:
            self.do(Reply(self.waiting, "welcome"))

    async def scenario() -> None:
        answers = []

        async def enter() -> None:
            answers.append(await gate.call("enter"))

        async with AgentHarness(Gate()) as gate, trio.open_nursery() as nursery:
            nursery.start_soon(enter)
            await gate.settle()
            assert answers == []
            await gate.call("open")
            await gate.settle()
            assert answers == ["welcome"]

    simulate(scenario)


def test_tables_take_methods():  # noqa: C901 (a class with many methods)
    class Parcel(msgspec.Struct):
        item: str

    class Log(msgspec.Struct):
        done: list[str] = []

    class Orders(muster.Agent):
        state: Log

        @muster.action
        async def charge(self, item: str) -> float:
            if item == "piano":
                raise muster.Refused("too-large", "too large")
            return 2.5

        @muster.action
        def charged(self, euros: float) -> None:
            self.state.done.append(f"{euros} euros")

        @muster.action
        async def ship(self, item: str) -> Parcel:
            return Parcel(item)

        @muster.action
        def shipped(self, parcel: Parcel) -> None:
            self.state.done.append(f"parcel with {parcel.item}")

        @muster.action
        async def pack(self, item: str) -> Parcel:
            return Parcel(item)

        @muster.action
        def note(self, item: str) -> None:
            self.state.done.append(item)

        @muster.action
        def undo(self, item: str, error: str) -> None:
            self.state.done.append(f"{item}: {error}")

        @muster.action
        def tick(self) -> None:
            self.state.done.append("tick")

        outcomes: ClassVar = {charge: charged, ship: shipped, "pack": note}
        failures: ClassVar = {charge: undo}
        routes: ClassVar = {"order.created": note, "order.*": (note,)}
        schedules = (muster.Every(60.0, tick),)

    class Special(Orders):
        @muster.action
        def tick(self) -> None:
            super().tick()
            self.state.done.append("tock")

    async def scenario() -> None:
        async with AgentHarness(Special()) as orders:
            for action in (Orders.charge, Orders.ship, Orders.pack):
                await orders.call(action, item="tea")
            with pytest.raises(muster.Refused):
                await orders.call(Orders.charge, item="piano")
            assert orders.agent.state.done == [
                "2.5 euros",
                "parcel with tea",
                "tea",
                "piano: too large",
            ]
            orders.agent.state.done.clear()
            await orders.send(muster.Emit("order.created", {"item": "signal"}))
            await orders.advance(61.0)
            assert orders.agent.state.done == ["signal", "signal", "tick", "tock"]

    simulate(scenario)


def test_a_method_can_merge_what_the_other_side_did():
    class Votes(muster.Agent):
        state: State

        @muster.action
        def merge(self, other: State, before: State) -> None:
            self.state.items |= other.items

    async def scenario() -> None:
        async with AgentHarness(Votes()) as votes:
            await votes.call("Merge", other=State({"yes": 3}), before=State())
            assert votes.agent.state == State({"yes": 3})

    simulate(scenario)


class Unsent:
    """Values that muster cannot encode."""


def outside(self) -> None:
    """A method of no class."""


@pytest.mark.parametrize(
    ("body", "why"),
    [
        ("def add(): ...", "add: an action is a method with `self`, and returns its answer"),
        ("async def add(self) -> int: yield 1", "must be AsyncIterator"),
        ("def add(self, *items: str): ...", "add: callers give each parameter by its name"),
        ("def add(self, timeout_s: float): ...", "add: timeout_s is a parameter of each call"),
        ("def add(self, item: Later): ...", "add: its types must be known when it runs: name 'La"),
        ("def add(self, items: list[Unsent]): ...", "add, parameter items: muster cannot send a"),
        ("def add(self) -> Unsent: ...", "add: muster cannot send a Unsent: use a"),
        ("def handle(self, item: str): ...", "handle cannot be an action: each agent has"),
        ("def state(self): ...", "state cannot be an action: each agent has"),
        ("class Add: ...", "@muster.action needs `name=...`, unless it stands before a method"),
        ("def add(self): ...\n  actions = (outside,)", "outside is no action: it is no method of"),
        ("def add(self): ...\n  state: dict[str, int]", "state: its type must be a msgspec.Struct"),
    ],
)
def test_a_wrong_declaration_is_refused_in_one_line(body: str, why: str) -> None:
    names = dict(globals(), outside=muster.action(outside))
    with pytest.raises(UsageError, match=re.escape(why)) as refused:
        exec(f"class Wrong(muster.Agent):\n  @muster.action\n  {body}\nWrong()", names)
    assert "\n" not in str(refused.value)


def test_a_method_cannot_hide_an_action_by_accident() -> None:
    with pytest.raises(UsageError, match="add hides an action: add"):

        class Mine(Cart):
            def add(self, item: str, count: int = 1) -> dict[str, int]:
                return {}


def test_each_call_has_its_own_default() -> None:
    class Lists(muster.Agent):
        @muster.action
        def add(self, item: int, to: list[int] = [1]) -> list[int]:  # noqa: B006
            to.append(item)
            return to

    async def scenario() -> None:
        async with AgentHarness(Lists()) as lists:
            assert await lists.call("add", item=2) == [1, 2]
            assert await lists.call(Lists.add, 3) == [1, 3]

    simulate(scenario)
