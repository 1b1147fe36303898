"""A cancelled action keeps its slot until its thread ends."""

import asyncio
import contextlib
import functools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import anyio.to_thread
import pytest
import trio

import muster
from muster.base.world import TrioClock
from muster.runtime import asyncio_actions
from muster.runtime._slots import STUCK_AFTER_S, Slots, SlotTable
from muster.runtime._threads import track_run_sync
from muster.testing import AgentHarness, Cluster


async def in_own_executor(work):
    executor = ThreadPoolExecutor()
    result = asyncio.get_running_loop().run_in_executor(executor, work)
    executor.shutdown(wait=False)
    await result


def with_asyncio(start):
    return functools.partial(asyncio_actions.run, start)


STARTS = {
    "to_thread": with_asyncio(asyncio.to_thread),
    "gather": with_asyncio(lambda work: asyncio.gather(asyncio.to_thread(work))),
    "shield": with_asyncio(lambda work: asyncio.shield(asyncio.to_thread(work))),
    "executor": with_asyncio(in_own_executor),
    "anyio": with_asyncio(lambda work: anyio.to_thread.run_sync(func=work)),
    "trio": lambda work: trio.to_thread.run_sync(work, abandon_on_cancel=True),
    "trio-waits": lambda work: trio.to_thread.run_sync(work, abandon_on_cancel=False),
}


@pytest.mark.parametrize("start", STARTS)
async def test_a_thread_keeps_its_slot_and_becomes_a_problem(start):
    track_run_sync()
    slots = Slots(SlotTable(), "model", 1, TrioClock())
    has_begun = threading.Event()
    may_end = threading.Event()
    scope = trio.CancelScope()
    later = slots.clock.now() + 1_000 + STUCK_AFTER_S

    def work():
        has_begun.set()
        may_end.wait(60)

    async def act():
        with scope:
            await slots.run("generate", 100, lambda: STARTS[start](work))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(act)
        await trio.to_thread.run_sync(has_begun.wait)
        assert not slots.table.stuck(slots.clock.now() + STUCK_AFTER_S)
        scope.cancel()
        assert not await slots.wait(0.1)
        assert slots.table.stuck(later) == {"model": "generate"}
        may_end.set()
    assert await slots.wait(30)
    assert not slots.table.stuck(later)


async def test_background_work_of_a_successful_action_takes_no_slot():
    slots = Slots(SlotTable(), "model", 1, TrioClock())
    may_end = threading.Event()

    async def act():
        asyncio.get_running_loop().run_in_executor(None, may_end.wait, 60)

    await slots.run("start", 100, with_asyncio(act))
    assert await slots.wait(0)
    may_end.set()


@pytest.mark.parametrize("kit", ["cluster", "keyed", "harness"])
async def test_neither_a_retry_nor_the_next_call_runs_beside_the_thread(autojump_clock, kit):
    steps = []

    def work(has_begun):
        steps.append("in")
        has_begun.set()
        time.sleep(0.1)
        steps.append("out")

    class Model(muster.Agent):
        async_actions_max = 1
        keyed = kit == "keyed"

        @muster.action(retries=1)
        async def generate(self) -> None:
            has_begun = threading.Event()
            task = asyncio.create_task(asyncio.to_thread(work, has_begun))
            await asyncio.to_thread(has_begun.wait)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(task, 0)
            if steps.count("in") == 1:
                raise TimeoutError

    async with AgentHarness(Model()) if kit == "harness" else Cluster(Model) as scenario:
        model = scenario if kit == "harness" else scenario.agent("model", "a" * Model.keyed)
        await model.call(Model.generate)
        await model.call(Model.generate)
    assert steps[:5] == ["in", "out", "in", "out", "in"]
