"""A job carries up to 1 MiB, which takes several saves."""

import random

import pytest
import trio

import muster
from muster.testing import Cluster
from muster_protocol.agents.job_parts import DATA_BYTES_MAX, PART_BYTES
from muster_protocol.errors import Refused, UsageError

DOCUMENT = {"name": "a.pdf", "content": random.Random(1).randbytes(2**20)}


class Documents(muster.Queue):
    @muster.action
    def put_twice(self, size: int) -> None:
        self.put(bytes(size))
        self.put(bytes(size))

    @muster.action
    def put_and_fail(self) -> None:
        self.put(DOCUMENT)
        raise KeyError("afterwards")


def has_parts(cluster):
    return cluster._store.applied.store_bytes > 50_000


async def finish_all(cluster):
    """The data of all jobs."""
    queue = cluster.queue("documents")
    data = []
    while (await queue.view()).counts["waiting"]:
        job = await anext(queue.work())
        data.append(job.data)
        await job.done()
    assert not has_parts(cluster)
    return data


async def test_a_document_survives_a_failed_try_and_a_failover(autojump_clock):
    async with Cluster(Documents) as cluster:
        queue = cluster.queue("documents")
        await queue.put(DOCUMENT)
        assert (await queue.view()).jobs[0].data == "(1048601 bytes)"
        job = await anext(queue.work())
        await job.failed("not now", again_in_s=0)
        await cluster.kill_host()
        assert await finish_all(cluster) == [DOCUMENT]


@pytest.mark.slow
@pytest.mark.parametrize("is_saved", [False, True])
@pytest.mark.parametrize("save", range(1, 6))
async def test_a_job_is_added_once_if_its_host_dies_at_any_save(autojump_clock, save, is_saved):
    async with Cluster(Documents) as cluster:
        cluster.kill_host_at_save(save, is_saved=is_saved)
        await cluster.queue("documents").put(DOCUMENT)
        assert cluster.deaths == 1
        assert await finish_all(cluster) == [DOCUMENT]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
async def test_jobs_of_all_sizes_arrive_whole_from_several_producers(autojump_clock, seed):
    rng = random.Random(seed)
    sizes = [9, 9, 61_437, 61_438, PART_BYTES - 5, PART_BYTES - 4, DATA_BYTES_MAX - 5]
    data = [rng.randbytes(size) for size in rng.choices(sizes, k=12)]
    async with Cluster(Documents) as cluster:
        queue = cluster.queue("documents")
        cluster.kill_host_at_save(rng.randint(1, 12), is_saved=rng.random() < 0.5)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(queue.put_all, data[:6])
            for item in data[6:]:
                nursery.start_soon(queue.put, item)
        assert sorted(await finish_all(cluster)) == sorted(data)


async def test_a_full_store_refuses_the_job_and_keeps_no_part(autojump_clock):
    async with Cluster(Documents) as cluster:
        cluster._store.applied.store_bytes_max = 600_000
        queue = cluster.queue("documents")
        with pytest.raises(Refused, match="full"):
            await queue.put(DOCUMENT, id="a")
        await cluster.advance(60)
        assert not has_parts(cluster)
        await queue.put("small", id="a")
        assert await finish_all(cluster) == ["small"]


async def test_a_dropped_job_and_a_failed_action_leave_nothing(autojump_clock):
    async with Cluster(Documents) as cluster:
        agent = cluster.agent("documents")
        await agent.call("drop", ids=[await agent.call("put", data=DOCUMENT)])
        with pytest.raises(UsageError, match="a call of its own"):
            await agent.call("put_twice", size=100_000)
        with pytest.raises(Refused, match="afterwards"):
            await agent.call("put_and_fail")
        assert await finish_all(cluster) == []


async def test_large_jobs_wait_for_the_cluster_version(autojump_clock, monkeypatch):
    monkeypatch.setattr("muster.testing.lone_node.NEWEST", 6)
    async with Cluster(Documents) as cluster:
        queue = cluster.queue("documents")
        with pytest.raises(UsageError, match="needs cluster version 7"):
            await queue.put(DOCUMENT)
        cluster._store.applied.version = 7
        await cluster.advance(60)
        await queue.put(DOCUMENT)
