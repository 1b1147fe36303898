"""Each agent has as many threads as slots, and at least as many as its library would give it."""

import asyncio
import os
import threading

import anyio
import pytest
import trio

import muster
from muster.testing import Cluster, simulate

WAYS = {
    "asyncio": asyncio.to_thread,
    "executor": lambda job: asyncio.get_running_loop().run_in_executor(None, job),
    "anyio": lambda job: anyio.to_thread.run_sync(job),
}


def agent_class(job, slots):
    @muster.action(name="trio")
    async def with_trio(state, params, context):
        await trio.to_thread.run_sync(job)

    class Model(muster.Agent):
        async_actions_max = slots
        actions = (with_trio,)

        @muster.action
        async def ask(self, way: str, jobs: int = 1) -> None:
            await asyncio.gather(*(WAYS[way](job) for _ in range(jobs)))

    return Model


@pytest.mark.parametrize("way", [*WAYS, "trio"])
@pytest.mark.parametrize(("names", "calls"), [("a", 30), ("ab", 64)])
@pytest.mark.slow
def test_all_calls_are_in_their_threads_at_once(way, names, calls):
    barrier = threading.Barrier(len(names) * calls, timeout=20.0)
    model = agent_class(barrier.wait, 64)

    async def scenario():
        async def call(agent):
            await (agent.call("trio") if way == "trio" else agent.call("ask", way=way))

        async with Cluster(a=model, b=model) as cluster, trio.open_nursery() as nursery:
            for name in names * calls:
                nursery.start_soon(call, cluster.agent(name))

    simulate(scenario)


@pytest.mark.parametrize(
    ("way", "threads"), [("asyncio", min(32, os.cpu_count() + 4)), ("anyio", 40)]
)
def test_an_agent_with_one_slot_has_exactly_the_threads_of_its_library(way, threads):
    barrier = threading.Barrier(threads, timeout=20.0)
    capacity = threading.Semaphore(threads)

    def job():
        assert capacity.acquire(blocking=False)
        barrier.wait()
        capacity.release()

    async def scenario():
        async with Cluster(agent_class(job, 1)) as cluster:
            await cluster.agent("model").call("ask", way=way, jobs=3 * threads)

    simulate(scenario)


def test_a_default_limit_of_the_user_stays_in_force():
    borrowed = []

    async def scenario():
        limiter = trio.to_thread.current_default_thread_limiter()
        limiter.total_tokens = 1
        model = agent_class(lambda: borrowed.append(limiter.borrowed_tokens), 64)
        async with Cluster(model) as cluster:
            await cluster.agent("model").call("trio")

    simulate(scenario)
    assert borrowed == [1]
