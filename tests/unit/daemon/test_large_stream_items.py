"""Items of streams that do not fit a frame. `muster.testing` carries them in chunks."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import aclosing

import pytest
import trio

import muster
from muster.agents.process import open_streams
from muster.client.streamed_calls import StreamedCall
from muster.testing import AgentHarness, Cluster
from muster_protocol.agents import streams

LARGE = 3 * 2**20
AT_LIMIT = streams.ITEM_BYTES_MAX - 5  # MessagePack's header


def content(sizes):
    return [bytes([number]) * size for number, size in enumerate(sizes)]


class Source(muster.Agent):
    keyed = True

    @muster.action(timeout_s=600.0)
    async def parts(self, sizes: list[int], fails: bool = False) -> AsyncIterator[bytes]:
        for item in content(sizes):
            yield item
        if fails:
            raise ValueError("afterwards")

    @muster.action
    async def relay(self, sizes: list[int]) -> AsyncIterator[bytes]:
        async for item in self.cluster.agent("source", "inner").stream(Source.parts, sizes):
            yield item


def held_bytes(cluster):
    return cluster._agents.ports.large.store.size


@pytest.mark.parametrize("action", [Source.parts, Source.relay])
@pytest.mark.slow
async def test_concurrent_streams_of_mixed_sizes_arrive_whole(autojump_clock, action):
    async def read(seed):
        sizes = random.Random(seed).choices([0, 9, AT_LIMIT, AT_LIMIT + 1, LARGE], k=5)
        items = cluster.agent("source", str(seed % 2)).stream(action, sizes)
        assert [item async for item in items] == content(sizes), seed

    async with Cluster(Source) as cluster:
        async with trio.open_nursery() as nursery:
            for seed in range(6):
                nursery.start_soon(read, seed)
        assert not held_bytes(cluster)


async def test_an_ended_stream_keeps_a_large_item_and_its_error(autojump_clock, monkeypatch):
    monkeypatch.setattr(open_streams, "ENDED_BYTES_MAX", LARGE // 2)
    async with Cluster(Source) as cluster:
        items = cluster.agent("source", "a").stream(Source.parts, [LARGE] * 2, fails=True)
        for expected in content([LARGE] * 2):
            assert await anext(items) == expected
            await cluster.advance(5)
        with pytest.raises(muster.Refused, match="afterwards"):
            await anext(items)


async def test_a_reader_that_has_its_item_is_given_up_in_the_usual_time(autojump_clock):
    async with Cluster(Source) as cluster:
        items = cluster.agent("source", "a").stream(Source.parts, [2 * LARGE] * 3)
        await anext(items)
        await cluster.advance(streams.IDLE_TIMEOUT_S + 2)
        with pytest.raises(muster.AnswerLost, match="done and saved"):
            await anext(items)


async def test_an_abandoned_item_evicts_no_other_stream(autojump_clock, monkeypatch):
    monkeypatch.setattr(open_streams, "ENDED_BYTES_MAX", LARGE // 2)
    async with Cluster(Source) as cluster:
        paused = cluster.agent("source", "a").stream(Source.parts, [AT_LIMIT + 1])
        await anext(paused)
        await cluster.advance(streams.IDLE_TIMEOUT_S + 5)
        async with aclosing(cluster.agent("source", "b").stream(Source.parts, [LARGE])) as items:
            await anext(items)
        await cluster.advance(2)
        assert [item async for item in paused] == []


async def test_a_caller_that_leaves_frees_its_item(autojump_clock):
    async with Cluster(Source) as cluster:
        async with aclosing(cluster.agent("source", "a").stream(Source.parts, [LARGE])) as items:
            await anext(items)
            assert held_bytes(cluster)
        assert not held_bytes(cluster)


async def test_a_lost_first_item_does_not_pass_for_a_saved_action(autojump_clock, monkeypatch):
    def lose_item(call, outcome, transfer=StreamedCall._transfer):
        cluster._agents.ports.large.store.expire(float("inf"))
        return transfer(call, outcome)

    monkeypatch.setattr(StreamedCall, "_transfer", lose_item)
    async with Cluster(Source) as cluster:
        with pytest.raises(muster.OutcomeUnknown, match="after item 0: the transfer"):
            await anext(cluster.agent("source", "a").stream(Source.parts, [LARGE]))


async def test_the_harness_yields_large_items(autojump_clock):
    async with AgentHarness(Source(name="source")) as harness:
        assert [item async for item in harness.stream(Source.parts, [LARGE])] == content([LARGE])
