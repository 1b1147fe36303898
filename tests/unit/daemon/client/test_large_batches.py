"""Large values of pools, without processes."""

from __future__ import annotations

import asyncio
import functools
import gc
import random
import weakref
from concurrent.futures import Future

import numpy as np
import pytest

import muster
from muster.agents.pool.queue import PoolQueue
from muster.client.batches.backlog import LOSSES_MAX, Backlog, Call, Function, chunk_of
from muster.client.batches.flow import HELD_BYTES_MAX, Flow
from muster.client.batches.pickling import run_chunk, unpickled
from muster.client.batches.transfers import Transfers
from muster.testing import Cluster, simulate
from muster.testing.executor import InlineExecutor, MemoryBlobs
from muster_protocol.agents.batches import BLOB_LEASE_S, ChunkResult, Collected, Returned
from muster_protocol.agents.jobs import EndedJob
from muster_protocol.agents.queue import JOB_BYTES_MAX
from muster_protocol.base.wire.framing import encode
from muster_protocol.blobs.messages import BlobRef

LONGEST_REF = BlobRef("f" * 32, 2**31, "n" * 64, "p" * 64)


class Recording(InlineExecutor):
    def __init__(self):
        super().__init__()
        self.calls = []

    def _add(self, call):
        self.calls.append(call)
        super()._add(call)


def random_value(rng, pool, depth=2):
    """What is sent, and what must arrive."""
    if depth and rng.random() < 0.6:
        pairs = [random_value(rng, pool, depth - 1) for _ in range(rng.randrange(3))]
        sent, wanted = [each for each, _ in pairs], [each for _, each in pairs]
    else:
        data = rng.randbytes(rng.choice([0, 8_000, 30_000, 50_900, 51_200, 270_000]))
        array = np.frombuffer(data, np.uint8).reshape(-1, 10)
        many = [array.copy() for _ in range(70 if depth == 2 else 2)]
        sent = wanted = rng.choice([data, array, array.T, array[:, ::2], many])
    return pool.put(sent) if rng.random() < 0.3 else sent, wanted


@pytest.mark.parametrize("seed", range(60))
def test_any_mix_of_values_arrives_and_fits_a_job(seed):
    rng = random.Random(seed)
    pool = Recording()
    (bound, first), (passed, second) = random_value(rng, pool), random_value(rng, pool)
    result = pool.submit(lambda value: [bound, value], value=passed).result()
    np.testing.assert_equal(result, [first, second])
    chunk = chunk_of(pool.calls, "f" * 64, lambda _: LONGEST_REF, takes_blobs=True)
    assert len(encode(chunk)) <= JOB_BYTES_MAX


def test_calls_share_an_array_until_one_byte_changes():
    pool = Recording()
    array = np.zeros(10**6, np.uint8)
    assert pool.submit(np.sum, array).result() == pool.submit(lambda: array.sum()).result() == 0
    array[1] = 1  # which the sample misses
    assert pool.submit(np.sum, array).result() == 1
    assert [call.new_bytes for call in pool.calls] == [10**6, 0, 10**6]


def test_a_put_value_is_a_snapshot_that_ends_with_its_handle():
    pool = Recording()
    array = np.zeros(10**5)
    handle = pool.put(array)
    array += 5
    assert [*pool.map(lambda each: np.add(each, 1, out=each)[0], [handle] * 2)] == [1, 1]
    part = weakref.ref(pool.calls[0].parts[0])
    del handle, pool.calls
    assert part() is None


def test_a_put_value_brings_no_bytecode_to_another_python():
    pool = Recording()
    pool.submit(id, pool.put(lambda: 1))
    chunk = chunk_of(pool.calls, "", MemoryBlobs().write, takes_blobs=True)
    chunk = type(chunk)("", "3.99", chunk.functions, chunk.calls)
    assert isinstance(unpickled(next(run_chunk(chunk, "n1")))[1], muster.UsageError)


def test_an_executor_reads_no_blob_of_another_owner():
    with pytest.raises(muster.UsageError, match=r"not one of pool\.queue"):
        Transfers(None, "pool.queue", "e").download(LONGEST_REF)


def test_a_write_to_a_memmap_fails_instead_of_getting_lost(tmp_path):
    output = np.memmap(tmp_path / "output", mode="w+", shape=9)
    assert InlineExecutor().submit(np.sum, output).result() == 0
    assert "read-only" in str(InlineExecutor().submit(np.copyto, output[::2], 1).exception())


def test_a_call_whose_data_is_always_lost_fails():
    backlog = Backlog("e")
    backlog.waiting.append(Call(Future(), Function("f", b""), b""))
    for _ in range(LOSSES_MAX):
        [job] = backlog.new_jobs()
        ends = backlog.receive(Collected({job: ChunkResult(lost="on n2: no route")}))
    assert "lost 5 times, last on n2: no route" in str(ends[0][1])


@pytest.mark.parametrize("seed", range(20))
def test_unread_results_pause_only_their_own_map(seed):
    rng = random.Random(seed)
    backlog = Backlog("e")
    large = ChunkResult([Returned((BlobRef("f" * 32, HELD_BYTES_MAX, "n", "p"),))])
    maps = []
    for _ in range(3):
        flow = Flow(lambda: 1, lambda: None)
        calls = [Call(Future(), Function("f", b""), b"", flow=flow) for _ in range(20)]
        backlog.waiting += calls
        futures = [call.future for call in calls]
        maps += [(flow.start(iter(futures), 0), futures)] * 20
    rng.shuffle(maps)
    for results, unread in maps:
        while backlog.new_jobs() or backlog.jobs:
            result = ChunkResult(lost="gone") if rng.random() < 0.1 else large
            for call, _ in backlog.receive(Collected({rng.choice([*backlog.jobs]): result})):
                call.future.set_result(id(call.future))
        assert sum(future.done() for future in unread) <= 3
        assert next(results) == id(unread.pop(0))
    assert backlog.is_empty


def test_a_map_that_nobody_reads_runs_on_and_keeps_no_result():
    flow = Flow(lambda: 1, lambda: None)
    future = Future()
    flow.start(iter([future]), None)
    flow.count_result(future, 2 * HELD_BYTES_MAX)
    assert not flow.is_paused
    assert not future.cancelled()
    future = weakref.ref(future)
    gc.collect()
    assert future() is None


def test_hosts_keep_a_blob_for_its_job_or_its_lease():
    async def scenario():
        async with Cluster(queue=PoolQueue) as cluster:
            queue = cluster.agent("queue")
            blobs = {"put": ("e-1", True), "used": ("e-1", True), "fetched": ("e-1", False)}
            unused = functools.partial(queue.call, "unused", blobs=blobs | {"new": ("e-2", False)})
            await queue.call("add", jobs={"e-2": 0})
            await queue.call("retain", executor="e", blobs=["put"])
            assert await unused() == ["used", "fetched"]
            await cluster.kill_host()
            assert await unused() == ["fetched"]
            await cluster.clock.sleep(BLOB_LEASE_S + 1)
            assert await unused() == [*blobs]

    simulate(scenario)


def test_an_ended_job_of_a_silent_executor_keeps_only_its_result():
    """Seen: a client was killed before it confirmed its last result, and its inputs stayed."""

    async def scenario():
        async with Cluster(queue=PoolQueue) as cluster:
            queue = cluster.agent("queue")
            blobs = {"input": ("e-1", True), "result": ("e-1", False), "running": ("e-2", True)}
            await queue.call("add", jobs={"e-1": 0, "e-2": 0})
            await queue.call("retain", executor="e", blobs=["input"])
            (job,) = await queue.call("take", worker="n1")
            await queue.call("end", ended=[EndedJob(job["id"], job["tries"], 0)])
            assert await queue.call("unused", blobs=blobs) == []
            await cluster.clock.sleep(BLOB_LEASE_S + 1)
            assert await queue.call("unused", blobs=blobs) == ["input"]

    simulate(scenario)


class Trainer(muster.Agent):
    @muster.action
    async def train(self) -> int:
        with self.cluster.executor("pool") as pool:
            data = pool.put(bytes(10**6))
            return await asyncio.get_running_loop().run_in_executor(pool, len, data)

    @muster.action
    def plain(self) -> None:
        self.cluster.executor("pool")


def test_a_simulated_agent_uses_a_pool():
    async def scenario():
        async with Cluster(trainer=Trainer) as cluster:
            assert await cluster.agent("trainer").call("train") == 10**6
            with pytest.raises(muster.UsageError, match="only an async action"):
                await cluster.agent("trainer").call("plain")

    simulate(scenario)
