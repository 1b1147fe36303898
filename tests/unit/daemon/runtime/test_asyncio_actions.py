"""Actions that run with asyncio."""

from __future__ import annotations

import asyncio
import contextvars
import sys
import threading
from typing import Any

import anyio
import msgspec
import pytest
import trio

import muster
from muster.runtime import asyncio_actions
from muster.testing import AgentHarness, Cluster


class Amount(msgspec.Struct):
    amount: int = 1


class Sum(msgspec.Struct):
    sum: int = 0


@muster.action(name="Add", params=Amount)
def add(state: Sum, params: Amount, context: Any) -> Any:
    state.sum += params.amount
    return state, (context.reply(state.sum),)


@muster.action(name="AddSlowly", params=Amount)
async def add_slowly(state: Sum, params: Amount, context: Any) -> Any:
    await context.clock.sleep(20.0)
    return await context.cluster.agent("counter").call("Add", amount=params.amount)


class Counter(muster.Agent):
    name = "counter"
    state_schema = Sum
    actions = (add, add_slowly)


@muster.action(name="Twice", params=Amount, asyncio=True)
async def twice(state: Any, params: Amount, context: Any) -> Any:
    await asyncio.sleep(0.001)
    other = context.cluster.agent("counter")
    added = await asyncio.gather(*(other.call("Add", amount=params.amount) for _ in range(2)))
    return max(added), threading.current_thread().name


@muster.action(name="Slowly", params=Amount, asyncio=True)
async def slowly(state: Any, params: Amount, context: Any) -> Any:
    return await context.cluster.agent("counter").call("AddSlowly", amount=params.amount)


@muster.action(name="Fail", asyncio=True)
async def fail(state: Any, params: Any, context: Any) -> None:
    raise muster.Refused("no", "the shop is closed")


class Shop(muster.Agent):
    state_schema = Sum
    actions = (twice, slowly, fail)


async def test_an_action_with_asyncio_calls_other_agents(autojump_clock: Any) -> None:
    async with Cluster(Shop, Counter) as cluster:
        shop = cluster.agent("shop")
        assert await shop.call("Twice", amount=2) == [4, "muster-asyncio"]
        began = trio.current_time()
        assert await shop.call("Slowly") == 5
        assert trio.current_time() - began >= 20.0
        with pytest.raises(muster.Refused, match="the shop is closed"):
            await shop.call("Fail")


async def test_an_agent_that_stops_waits_for_its_actions(autojump_clock: Any) -> None:
    ended: list[str] = []

    class Worker(muster.Agent):
        @muster.action
        async def work(self, seconds: float) -> str:
            try:
                await asyncio_actions.in_trio(begins.send, None)
                await asyncio.sleep(seconds)
                ended.append("done")
            except asyncio.CancelledError:
                ended.append("cancelled")
                raise
            return "done"

    answers: list[str] = []
    begins, begun = trio.open_memory_channel[None](1)

    async def call() -> None:
        answers.append(await cluster.agent("worker").call("work", seconds=0.02))

    async with Cluster(Worker) as cluster, trio.open_nursery() as nursery:
        nursery.start_soon(call)
        await begun.receive()
        await cluster.replace(Worker)
        assert (ended, answers) == (["done"], ["done"])
        nursery.start_soon(cluster.agent("worker").call, Worker.work, 60.0)
        await begun.receive()
        await cluster.kill_host()
        nursery.cancel_scope.cancel()
    assert ended == ["done", "cancelled"]


async def test_the_harness_lets_no_time_pass_while_it_works(autojump_clock: Any) -> None:
    async with AgentHarness(Shop(), Counter()) as harness:
        began = trio.current_time()
        assert await harness.call("Twice", amount=2) == [4, "muster-asyncio"]
        assert trio.current_time() == began


async def test_a_cancelled_action_can_clean_up_and_then_ends() -> None:
    steps: list[str] = []

    async def begun() -> None:
        scope.cancel()

    async def wait() -> None:
        steps.append("waits")
        asyncio.create_task(asyncio_actions.in_trio(begun))  # noqa: RUF006 (it ends at once)
        try:
            await asyncio.sleep(60.0)
        finally:
            await asyncio.sleep(0.001)
            steps.append("has cleaned up")

    with trio.CancelScope() as scope:
        await asyncio_actions.run(wait)
    assert scope.cancelled_caught
    assert steps == ["waits", "has cleaned up"]
    with trio.CancelScope() as scope:
        scope.cancel()
        await asyncio_actions.run(wait)
    assert scope.cancelled_caught


async def test_a_result_that_comes_in_spite_of_a_cancellation_counts() -> None:
    async def cancel() -> None:
        scope.cancel()

    async def finish() -> str:
        await asyncio_actions.in_trio(cancel)
        try:
            await asyncio.sleep(60.0)
        except asyncio.CancelledError:
            return "done"
        return "not cancelled"

    with trio.CancelScope() as scope:
        assert await asyncio_actions.run(finish) == "done"


@pytest.mark.parametrize("error", [ValueError("a bug"), SystemExit(1), KeyboardInterrupt()])
async def test_errors_come_back_and_leave_the_loop_alive(error: BaseException) -> None:
    async def fail() -> None:
        raise error

    with pytest.raises(type(error)) as caught:
        await asyncio_actions.run(fail)
    assert caught.value is error
    assert await asyncio_actions.run(asyncio.sleep, 0, "alive") == "alive"


async def test_an_exit_in_a_task_of_an_action_comes_back_and_leaves_the_loop_alive() -> None:
    """argparse and click exit for a wrong argument, and asyncio then leaves its loop."""

    async def parse() -> None:
        raise SystemExit(2)

    async def gather() -> None:
        await asyncio.gather(parse())

    with pytest.raises(SystemExit, match="2"):
        await asyncio_actions.run(gather)
    assert await asyncio_actions.run(asyncio.sleep, 0, "alive") == "alive"


async def test_an_action_that_cancels_itself_has_failed() -> None:
    async def leave() -> None:
        raise asyncio.CancelledError

    with pytest.raises(RuntimeError, match="cancelled by its own code"):
        await asyncio_actions.run(leave)


@muster.action(name="Sleep")
async def sleep(state: Any, params: Any, context: Any) -> None:
    await asyncio.sleep(1.0)


class Confused(muster.Agent):
    actions = (sleep,)

    @muster.action
    async def rest(self) -> None:
        await trio.sleep(1.0)


async def test_who_mixes_both_libraries_hears_what_to_write(autojump_clock: Any) -> None:
    async with Cluster(Confused) as cluster:
        with pytest.raises(muster.Refused, match="asyncio=True"):
            await cluster.agent("confused").call("Sleep")
        with pytest.raises(muster.Refused, match="wait with asyncio, not with trio"):
            await cluster.agent("confused").call(Confused.rest)


class LibraryError(Exception):
    """As `redis.RedisError`: no `OSError`."""


class ServerConnectionError(LibraryError):
    """The server is away."""


async def test_a_server_that_is_away_is_asked_again(autojump_clock: Any) -> None:
    tries: list[int] = []

    @muster.action(name="Ask", asyncio=True, retries=3)
    async def ask(state: Any, params: Any, context: Any) -> int:
        tries.append(1)
        if len(tries) < 3:
            raise ServerConnectionError
        raise ValueError("a bug")

    class Asker(muster.Agent):
        actions = (ask,)

    with pytest.raises(ValueError, match="a bug"):
        async with AgentHarness(Asker()) as harness:
            await harness.call("Ask")
    assert len(tries) == 3


async def test_a_plain_action_may_run_its_own_event_loop(autojump_clock: Any) -> None:
    async def library(*, is_cancelled: bool) -> str:
        async with anyio.create_task_group() as group:
            group.start_soon(anyio.sleep, 0.001)
        if is_cancelled:
            raise asyncio.CancelledError
        return "answer"

    class Chat(muster.Agent):
        @muster.action
        def ask(self, is_cancelled: bool = False) -> str:
            return asyncio.run(library(is_cancelled=is_cancelled))

    async with Cluster(Chat) as cluster:
        with pytest.raises(muster.Refused, match="cancelled by its own code"):
            await cluster.agent("chat").call(Chat.ask, is_cancelled=True)
        assert await cluster.agent("chat").call(Chat.ask) == "answer"
        await anyio.sleep(1)  # it finds trio again


class UnusedHandle:
    def _run(self) -> None:
        """The loop never calls this, so it is on no stack."""


@pytest.mark.parametrize("handle", [asyncio.Handle, object, UnusedHandle])
def test_the_blocking_task_is_looked_up_even_if_private_names_change(
    monkeypatch: pytest.MonkeyPatch, handle: type
) -> None:
    is_known = handle is asyncio.Handle or sys.version_info >= (3, 12)
    monkeypatch.setattr(asyncio, "Handle", handle)
    name = contextvars.ContextVar[str]("name")
    blocks = threading.Event()
    may_end = threading.Event()

    async def block() -> None:
        name.set("block")
        blocks.set()
        may_end.wait()

    ended = asyncio.run_coroutine_threadsafe(block(), asyncio_actions.event_loop())
    try:
        blocks.wait()
        assert asyncio_actions.at_work().get(name) == ("block" if is_known else None)
    finally:
        may_end.set()
        ended.result()
