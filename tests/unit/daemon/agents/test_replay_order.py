"""The retry of a durable turn with parallel steps takes the path of the first attempt."""

import asyncio
import itertools

import msgspec

import muster
from muster.runtime import _saved_steps
from muster.testing import Cluster


async def outcome_of(body, **options):
    class Shop(muster.Agent):
        @muster.action(durable=True, **options)
        async def go(self) -> list[str]:
            return await body()

    async with Cluster(Shop) as cluster:
        return await cluster.agent("shop").call("go")


def failing_once():
    calls = itertools.count()

    def mail() -> None:
        if not next(calls):
            raise ConnectionError("the mail server does not answer")

    return mail


def quotes(may_end):
    """The tasks of two steps. The first one ends only after the event."""

    async def slow() -> str:
        await may_end.wait()
        return "slow"

    steps = muster.step("slow", slow), muster.step("fast", lambda: "fast")
    return [*map(asyncio.create_task, steps)]


async def test_the_vendor_that_answered_first_is_the_first_in_a_retry(autojump_clock):
    """The turn books the first quote, and then fails. Its retry must name the booked vendor."""
    mail, booked = failing_once(), []

    async def body():
        is_booked, vendors = asyncio.Event(), []
        for quote in asyncio.as_completed(quotes(is_booked)):
            vendors.append(await quote)
            if len(vendors) == 1:
                await muster.step("book", lambda: booked.append(vendors[0]))
                is_booked.set()
        await muster.step("mail", mail)
        return vendors

    assert await outcome_of(body) == ["fast", "slow"]
    assert booked == ["fast"]


async def test_a_retry_waits_for_a_branch_that_sleeps_between_its_steps(
    autojump_clock, monkeypatch
):
    """The sleep is longer than a new step would wait for a renamed one."""
    monkeypatch.setattr(_saved_steps, "REPLAY_TIMEOUT_S", 0.02)
    mail, sleeps_s = failing_once(), [0.4, 0.1]

    async def poll(has_polled):
        await asyncio.sleep(sleeps_s.pop(0))
        await muster.step("poll", str)
        has_polled.set()

    async def body():
        has_polled = asyncio.Event()

        async def send() -> None:
            if sleeps_s:
                await has_polled.wait()
            mail()

        polling = asyncio.create_task(poll(has_polled))
        await muster.step("mail", send)
        await muster.step("log", str)
        await polling
        return ["done"]

    assert await outcome_of(body) == ["done"]


async def test_a_retry_may_cancel_finished_siblings_of_a_refused_step(autojump_clock):
    """A task group cancels them in each attempt. Only in the first one, they still run."""

    def decline() -> None:
        raise muster.Refused("declined", "the card is declined")

    async def body():
        is_declined = asyncio.Event()
        try:
            async with asyncio.TaskGroup() as group:
                for name in "abcde":
                    group.create_task(muster.step(name, is_declined.wait))
                group.create_task(muster.step("pay", decline))
        except* muster.Refused:
            is_declined.set()
        return ["declined"]

    assert await outcome_of(body) == ["declined"]


async def test_the_order_of_a_set_does_not_depend_on_its_past(autojump_clock):
    """These numbers collide in a small set, so the first to be added comes first. A set that is
    decoded on another host has not seen the additions of this one."""

    class Book(msgspec.Struct):
        readers: dict[str, set[int]] = {}

    class Shop(muster.Agent):
        state: Book

        @muster.action
        def add(self, numbers: list[int]) -> None:
            self.state.readers["a"] = set(numbers)

        @muster.action(durable=True)
        async def go(self, more: frozenset[int]) -> list[int]:
            return [*self.state.readers["a"], *more]

    orders = []
    async with Cluster(Shop) as cluster:
        for numbers in itertools.permutations([0, 8, 16]):
            await cluster.agent("shop").call("add", numbers=numbers)
            orders.append(await cluster.agent("shop").call("go", more=numbers))
    assert orders == [orders[0]] * 6
    assert sorted(orders[0]) == [0, 0, 8, 8, 16, 16]
