"""Actions that yield, through the real process, mailbox and caller of `muster.testing`."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import aclosing

import msgspec
import pytest
import trio

import muster
from muster.testing import AgentHarness, Cluster
from muster_protocol.agents import streams
from muster_protocol.agents.link import OUTCOMES, CallLost, CallOutcome, CallReply
from muster_protocol.agents.planned import RESET
from muster_protocol.base.wire.framing import encode

# These agents record their calls outside their state, so that the record outlives a host.
pytestmark = pytest.mark.filterwarnings("ignore::muster.testing.UnsavedDataWarning")

LEDGER: list[object] = []
FILLS = streams.BUFFER_BYTES // 2


@pytest.fixture(autouse=True)
def _empty_ledger():
    LEDGER.clear()


class Item(msgspec.Struct):
    number: int
    filler: bytes = b""


class Source(muster.Agent):
    keyed = True

    @muster.action(timeout_s=600.0)
    async def count(self, to: int, size: int = 0) -> AsyncIterator[Item]:
        for number in range(to):
            yield Item(number, bytes(size))
            LEDGER.append(number)

    @muster.action(ends_with_call=True, retries=3)
    async def hang(self) -> AsyncIterator[str]:
        try:
            yield "first"
            await asyncio.Event().wait()
        finally:
            LEDGER.append("ended")

    @muster.action(retries=3)
    async def flaky(self) -> AsyncIterator[int]:
        LEDGER.append("try")
        if len(LEDGER) > 1:
            yield len(LEDGER)
        raise ConnectionError("cut")

    @muster.action
    async def relay(self) -> AsyncIterator[int]:
        async for item in self.cluster.agent("source", "b").stream(Source.count, 3):
            yield item.number

    @muster.action(retries=1)
    async def echo(self, data: bytes) -> AsyncIterator[int]:
        yield len(data)

    @muster.action
    def later(self) -> None:
        self.plan(1.0, Source.count, 5, FILLS)


async def all_of(items):
    return [item async for item in items]


@pytest.mark.slow
async def test_items_are_typed_and_pulls_save_nothing(autojump_clock):
    async with Cluster(Source) as cluster:
        source = cluster.agent("source", "a")
        assert await all_of(source.stream(Source.count, 300)) == [*map(Item, range(300))]
        assert cluster._store.saves <= 2
        assert await all_of(source.stream("count", to=1)) == [{"number": 0, "filler": b""}]
        assert await all_of(source.stream(Source.count, 0)) == []
        assert await all_of(source.stream(Source.relay)) == [0, 1, 2]
        assert await all_of(source.stream(Source.echo, bytes(3_000_000))) == [3_000_000]


async def test_large_arguments_are_uploaded_again_after_a_failover(autojump_clock):
    async with Cluster(Source) as cluster:
        cluster.kill_host_during("echo")
        items = cluster.agent("source", "a").stream(Source.echo, bytes(3_000_000))
        assert await all_of(items) == [3_000_000]


async def test_mistakes_are_refused(autojump_clock):
    async with Cluster(Source) as cluster:
        source = cluster.agent("source", "a")
        with pytest.raises(muster.UsageError, match="use stream, not call"):
            await source.call("count", to=1)
        for action, why in (("later", "use call"), (RESET, "no action"), ("count", "`to`")):
            with pytest.raises(muster.UsageError, match=why):
                await all_of(source.stream(action))
        assert not LEDGER


async def test_a_full_buffer_pauses_the_action_until_its_caller_leaves(autojump_clock):
    async with Cluster(Source) as cluster:
        async with aclosing(cluster.agent("source", "a").stream(Source.count, 9, FILLS)) as items:
            await anext(items)
            await cluster.advance(10)
            assert LEDGER == [0, 1]
        await cluster.settle()
        assert len(LEDGER) == 9


async def test_a_silent_caller_is_given_up_and_gets_an_error_instead_of_a_gap(autojump_clock):
    async with Cluster(Source) as cluster:
        items = cluster.agent("source", "a").stream(Source.count, 9, FILLS)
        await anext(items)
        await cluster.advance(streams.IDLE_TIMEOUT_S + 2)
        assert len(LEDGER) == 9
        with pytest.raises(muster.AnswerLost) as lost:
            await anext(items)
        assert lost.value.trace_id
        await cluster.advance(streams.RETENTION_S)
        assert not cluster._agents.ports.streams._by_call


async def test_a_slow_caller_gets_all_items(autojump_clock):
    async with Cluster(Source) as cluster:
        numbers = []
        async for item in cluster.agent("source", "a").stream(Source.count, 50, FILLS // 8):
            numbers.append(item.number)
            await cluster.advance(4)
        assert numbers == [*range(50)]


async def test_ends_with_call_cancels_the_generator(autojump_clock):
    async with Cluster(Source) as cluster:
        async with aclosing(cluster.agent("source", "a").stream(Source.hang)) as items:
            await anext(items)
        await cluster.settle()
        assert LEDGER == ["ended"]


async def test_retries_end_with_the_first_item(autojump_clock):
    async with Cluster(Source) as cluster:
        items = cluster.agent("source", "a").stream(Source.flaky)
        assert await anext(items) == 2
        with pytest.raises(muster.Refused, match="ConnectionError: cut"):
            await anext(items)
        assert len(LEDGER) == 2


async def test_a_failover_repeats_the_action_only_before_the_first_item(autojump_clock):
    async with Cluster(Source) as cluster:
        cluster.kill_host_during("hang")
        items = cluster.agent("source", "a").stream(Source.hang)
        assert await anext(items) == "first"
        await cluster.kill_host()
        with pytest.raises(muster.OutcomeUnknown, match="after item 1"):
            await anext(items)


async def test_a_saved_answer_does_not_pass_for_an_empty_stream(autojump_clock):
    async with Cluster(Source) as cluster:
        cluster.kill_host_at_save(2, is_saved=True)
        with pytest.raises(muster.AnswerLost):
            await all_of(cluster.agent("source", "a").stream(Source.count, 0))


async def test_a_stream_is_read_to_its_end_while_the_agent_stops(autojump_clock):
    async with Cluster(Source) as cluster, trio.open_nursery() as nursery:
        items = cluster.agent("source", "a").stream(Source.count, 8, FILLS)
        numbers = [(await anext(items)).number]
        nursery.start_soon(cluster.replace, Source)
        async for item in items:
            numbers.append(item.number)
            await cluster.advance(0.2)
        assert numbers == [*range(8)]


async def test_a_planned_generator_drops_its_items(autojump_clock):
    async with Cluster(Source) as cluster:
        await cluster.agent("source", "a").call(Source.later)
        await cluster.advance(2)
        assert len(LEDGER) == 5


async def test_the_harness_gives_items_and_then_the_error(autojump_clock):
    peer = Source(name="source")
    peer.key = "b"
    async with AgentHarness(Source(name="first"), peer) as harness:
        items = harness.stream(Source.flaky)
        assert await anext(items) == 2
        with pytest.raises(muster.Refused, match="cut"):
            await anext(items)
        assert await all_of(harness.stream(Source.relay)) == [0, 1, 2]
        with pytest.raises(muster.UsageError, match="use stream"):
            await harness.call("relay")


def test_a_reader_gets_a_prefix_and_all_items_if_saved_whatever_is_lost_or_late():
    saved = 0
    for seed in range(500):
        rng = random.Random(seed)
        buffer = streams.StreamBuffer("id", "a/0", now=0.0, items_max=3)
        reader = streams.StreamReader("a")
        buffer.begin_try()
        ending = rng.choice([CallReply(0, encode(CallOutcome())), CallLost(0)])
        count = 0
        while not reader.is_saved:
            step = rng.choices(["put", "end", "leave", "lost", "pull"], [12, 1, 1, 3, 6])[0]
            if step == "put" and not buffer.has_ended:
                count += buffer.put(encode(count))
            elif step == "end":
                buffer.end(ending)
            elif step == "leave":
                buffer.leave()
            elif step == "lost":
                buffer.pull(rng.randint(0, reader.count), now=0.0)
            elif step == "pull" and (answer := buffer.pull(reader.count, now=0.0)):
                if isinstance(answer, CallLost) or OUTCOMES.decode(answer.outcome).refusal:
                    assert not (isinstance(answer, CallLost) and count), seed
                    break
                reader.receive(OUTCOMES.decode(answer.outcome).value, now=0.0)
                while reader.has_item(now=rng.uniform(0, 8)):
                    assert reader.count == reader.take(), seed
        else:
            saved += 1
            assert (reader.count, type(ending)) == (count, CallReply), seed
    assert saved > 100


class Notes(muster.Agent):
    @muster.action(exclusive=True, timeout_s=600.0)
    async def write(self, key: str) -> AsyncIterator[bytes]:
        self.entries[key] = True
        for _ in range(5):
            yield bytes(FILLS)

    @muster.action(exclusive=True)
    async def circle(self) -> AsyncIterator[bytes]:
        async for item in self.cluster.agent("notes").stream(Notes.write, "inner"):
            yield item

    @muster.action(read_only=True)
    async def read(self) -> AsyncIterator[str]:
        for key in list(self.entries):
            yield key


async def test_a_stream_that_waits_behind_a_turn_is_dropped_with_its_caller(autojump_clock):
    async with Cluster(Notes) as cluster:
        notes = cluster.agent("notes")
        first = notes.stream(Notes.write, "first")
        await anext(first)
        assert await all_of(notes.stream(Notes.read)) == []
        with trio.move_on_after(1):
            await anext(notes.stream(Notes.write, "second"))
        await cluster.settle()
        await all_of(first)
        with pytest.raises(muster.Refused) as refused:
            await all_of(notes.stream(Notes.circle))
        assert refused.value.reason == "circle"
        assert await all_of(notes.stream(Notes.read)) == ["first"]
        await cluster.advance(2 * streams.RETENTION_S)
        assert not cluster._agents.ports.streams._by_id
