"""All keys in a process wait in one queue for the threads of an inference action."""

import functools
import random
import threading

import pytest
import trio

import muster
from muster.agents.process.lifecycle import KEY
from muster.runtime._inference import Inference
from muster.testing import Cluster


def model(run, **options):
    class Model(muster.Agent):
        keyed = True

        @muster.action(read_only=True, **options)
        def label(self, items: list[int]) -> list[str]:
            run(items)
            return [KEY.get()] * len(items)

    return Model


async def call(cluster, key, number, **options):
    assert await cluster.agent("model", key).call("label", items=[number], **options) == [key]


async def settle():
    """Let all tasks run. The virtual clock stands still while a thread works."""
    for _ in range(100):
        await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("seed", range(3))
async def test_calls_to_many_keys_wait_in_order_beyond_their_timeout(
    autojump_clock, monkeypatch, seed
):
    thread = trio.StrictFIFOLock()

    async def run_in_virtual_time(inference, agent, arguments, *_):
        async with thread:
            await trio.sleep(0.7)
            return inference._method(agent, **arguments)

    monkeypatch.setattr(Inference, "_submit", run_in_virtual_time)
    rng = random.Random(seed)
    done = []
    async with Cluster(model(done.extend, threads=1)) as cluster, trio.open_nursery() as nursery:
        for number in range(12):
            key = f"k{rng.randrange(20)}"
            nursery.start_soon(functools.partial(call, cluster, key, number, timeout_s=4))
            await trio.sleep(0.013)
    # A call is overtaken if the thread becomes free just while its caller sends it again.
    assert max(abs(done.index(number) - number) for number in range(12)) <= 2


async def test_waiting_calls_to_one_key_still_share_a_batch(autojump_clock):
    batches = []
    has_begun, is_open = threading.Event(), threading.Event()

    def run(items):
        batches.append(items)
        has_begun.set()
        assert is_open.wait(60)

    kind = model(run, batch=muster.Batch(3, wait_s=10.0))
    async with Cluster(kind) as cluster, trio.open_nursery() as nursery:
        for number, key in enumerate("abcdcdcd"):
            nursery.start_soon(call, cluster, key, number)
            await settle()
        await trio.to_thread.run_sync(has_begun.wait)
        assert len(cluster._agents.ports.slots.running_threads()) == 2
        is_open.set()
    assert sorted(item for batch in batches for item in batch) == list(range(8))
    assert len(batches) < 8


async def test_a_call_behind_the_stuck_thread_of_another_key_has_not_begun(autojump_clock):
    begun = []
    has_begun, is_open = threading.Event(), threading.Event()

    def run(items):
        begun.extend(items)
        has_begun.set()
        assert is_open.wait(60)

    async with Cluster(model(run, threads=1)) as cluster:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, cluster, "anna", 1)
            await settle()
            await trio.to_thread.run_sync(has_begun.wait)
            nursery.cancel_scope.cancel()
        await settle()
        with pytest.raises(muster.TimedOut, match="has not begun"):
            await cluster.agent("model", "bob").call("label", items=[2], timeout_s=0.5)
        is_open.set()
        await call(cluster, "bob", 3)
    assert begun == [1, 3]
