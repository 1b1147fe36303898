"""Code that changes an argument after it has passed it on, or after it has received it."""

import dataclasses
import itertools
from typing import Any, ClassVar

import msgspec
import numpy as np
import pydantic
import pytest

import muster
from muster.runtime._arguments import copied
from muster.testing import Cluster


class State(msgspec.Struct):
    pending: list[str] = []
    sent: list[list[str]] = []


class Order(msgspec.Struct):
    notes: list[str] = []


def mailer(failures=0):
    """A class whose actions fail so often."""
    calls = itertools.count()

    def send() -> None:
        if next(calls) < failures:
            raise ConnectionError("the mail server does not answer")

    def pay(order: Order) -> None:
        order.notes.append("paid")

    class Mailer(muster.Agent):
        state: State

        @muster.action
        def flush(self) -> None:
            self.state.pending += ["anna", "ben"]
            self.plan(1.0, Mailer.keep, self.state.pending)
            self.emit("mails.batch.flushed", {"names": self.state.pending})
            self.state.pending.clear()

        @muster.action
        def keep(self, names: list[str]) -> None:
            self.state.sent.append(names)

        @muster.action
        def later(self) -> None:
            self.plan(1.0, Mailer.add_boss, {"to": ["anna"]})

        @muster.action
        def add_boss(self, mail: dict[str, Any]) -> None:
            mail["to"].append("boss")
            send()
            self.keep(mail["to"])

        @muster.action(retries=2)
        async def with_boss(self, names: list[str]) -> list[str]:
            names.append("boss")
            send()
            return names

        @muster.action(durable=True)
        async def buy(self) -> list[str]:
            order = Order(["new"])
            await muster.step("pay", pay, order)
            await muster.step("mail", send)
            return order.notes

        @muster.action
        def announce(self) -> None:
            self.emit("mails.mail.written", {"mail": {"to": ["anna"]}})

        @muster.action
        def archive(self, mail: dict[str, Any]) -> None:
            self.keep(mail["to"])

        routes: ClassVar = {"mails.batch.flushed": keep, "mails.mail.written": (add_boss, archive)}

    return Mailer


async def test_a_plan_and_a_signal_keep_a_list_that_the_action_then_clears(autojump_clock):
    async with Cluster(mailer()) as cluster:
        await cluster.agent("mailer").call("flush")
        await cluster.advance(2)
        assert cluster.state("mailer") == State([], [["anna", "ben"], ["anna", "ben"]])


async def test_each_action_of_a_route_gets_the_data_of_the_signal(autojump_clock):
    async with Cluster(mailer()) as cluster:
        await cluster.agent("mailer").call("announce")
        await cluster.advance(2)
        assert cluster.state("mailer").sent == [["anna", "boss"], ["anna"]]


async def test_each_attempt_of_a_call_gets_the_arguments_of_its_caller(autojump_clock):
    async with Cluster(mailer(failures=2)) as cluster:
        assert await cluster.agent("mailer").call("with_boss", names=["anna"]) == ["anna", "boss"]


async def test_each_attempt_of_a_timer_gets_the_arguments_of_its_plan(autojump_clock):
    async with Cluster(mailer(failures=2)) as cluster:
        await cluster.agent("mailer").call("later")
        await cluster.advance(60)
        assert cluster.state("mailer").sent == [["anna", "boss"]]


@pytest.mark.parametrize("failures", [0, 1])
async def test_a_step_that_changes_its_argument_gives_one_result_with_and_without_a_retry(
    autojump_clock, caplog, failures
):
    async with Cluster(mailer(failures)) as cluster:
        assert await cluster.agent("mailer").call("buy") == ["new"]
    assert "step pay has changed its arguments" in caplog.text


def test_copies_share_nothing_and_run_no_constructor():
    class Priced(msgspec.Struct, frozen=True):
        cents: list[int]

        def __post_init__(self):
            self.cents[0] *= 100

    @dataclasses.dataclass(frozen=True)
    class Box:
        priced: Priced

    class Model(pydantic.BaseModel):
        tags: set[str]

    box, model, array = Box(Priced([1])), Model(tags={"a"}), np.zeros(1)
    copies = copied({"all": (box, model), "array": array})
    box.priced.cents.clear()
    model.tags.clear()
    array += 1
    assert copies["all"][0].priced.cents == [100]
    assert (copies["all"][1].tags, copies["array"].tolist()) == ({"a"}, [0])


def test_what_cannot_be_copied_stays_for_the_error_of_its_encoding():
    loop = []
    loop.append(loop)
    for value in (loop, (each for each in "ab")):
        assert copied(value) is value
