"""Large calls through the real caller, daemon and process code, with hosts that die."""

import asyncio
import contextlib
import itertools
import random

import msgspec
import pytest
import trio

import muster
from muster.client._steps import Step
from muster.client.large_calls import ChunkedCall, arguments
from muster.testing import Cluster
from muster_protocol.agents import chunks, link
from muster_protocol.agents.chunk_store import RETENTION_S, STALLED_S, ChunkStore
from muster_protocol.agents.payloads import Payload
from muster_protocol.base.wire.framing import encode
from muster_protocol.limits import CALL_BYTES_MAX, CHUNK_BYTES, LARGE_CALL_BYTES_MAX

DATA = random.Random(0).randbytes(2 * CHUNK_BYTES + 100)


class Count(msgspec.Struct):
    count: int = 0


class Blobs(muster.Agent):
    state: Count

    @muster.action
    def add(self, data: bytes) -> bytes:
        self.state.count += 1
        return data

    @muster.action
    def make(self, size: int = len(DATA)) -> bytes:
        self.state.count += 1
        return bytes(size)

    @muster.action(read_only=True)
    async def echo(self, data: bytes) -> bytes:
        await asyncio.sleep(0)
        return data

    @muster.action(retries=1)
    async def relay(self, data: bytes) -> bytes:
        await self.cluster.agent("other").call(Blobs.add, b"")
        return await self.cluster.agent("other").call(Blobs.echo, data)

    @muster.action
    def later(self, data: bytes) -> None:
        self.plan(1.0, Blobs.add, data)

    @muster.action
    async def step(self, data: bytes) -> None:
        raise AssertionError("it has begun")

    failures = {step: add}  # noqa: RUF012 (as users write it)


class Keyed(Blobs):
    keyed = True


async def call(cluster, action, before, name="blobs"):
    """Call with `DATA`, and await `before(step)` ahead of each request."""

    async def send(step):
        await before(step)
        return await cluster._outcome(step.as_call(), link.CALL_S)

    return await ChunkedCall(name, action, arguments(name, action, {"data": DATA})).run_async(send)


def store_of(cluster):
    return cluster._agents.ports.large.store


async def test_each_size_around_a_boundary_arrives_and_only_memory_holds_it(autojump_clock):
    async with Cluster(Blobs) as cluster:
        for edge, less in itertools.product((CALL_BYTES_MAX, 2 * CHUNK_BYTES), (4, 5, 10, 11)):
            data = DATA[: edge - less]
            assert await cluster.agent("blobs").call(Blobs.add, data) == data
        figures = cluster._caller.recent["blobs"]
        assert (figures.total, figures.errors) == (8, 0)
        await cluster.advance(RETENTION_S + 1)
        assert store_of(cluster).size == 0


@pytest.mark.parametrize("seed", range(14))
async def test_a_death_at_any_point_neither_doubles_a_change_nor_fails_a_read(seed, autojump_clock):
    rng = random.Random(seed)
    action = ("add", "echo")[seed % 2]
    deaths = seed // 2 + 1, rng.randrange(5, 12)
    numbers = itertools.count()

    async def before(step):
        if next(numbers) not in deaths:
            return
        if step.action == action and cluster.deaths:  # two deaths in the action end any call
            await cluster.kill_host()
        elif step.action == "add":
            cluster.kill_host_at_save(is_saved=rng.random() < 0.5)
        elif step.action == "echo":
            cluster.kill_host_during("echo")
        else:
            await cluster.kill_host()

    async with Cluster(Blobs) as cluster:
        with contextlib.suppress(muster.AnswerLost if action == "add" else ()):
            assert (await call(cluster, action, before)).value == DATA
        assert cluster.state("blobs").count == (action == "add")


async def test_a_reply_that_dies_with_its_host_says_that_the_action_was_done(autojump_clock):
    async with Cluster(Blobs) as cluster:
        cluster.kill_host_at_save(is_saved=True)
        with pytest.raises(muster.AnswerLost, match="add was done, but its answer of 2087017 "):
            await cluster.agent("blobs").call(Blobs.add, DATA)
        assert cluster.state("blobs").count == 1


async def test_a_call_keeps_its_id_when_its_arguments_are_sent_again(autojump_clock):
    async with Cluster(Blobs, other=Blobs) as cluster:
        cluster.kill_host_during("echo")
        assert await cluster.agent("blobs").call(Blobs.relay, DATA) == DATA
        assert cluster.state("other").count == 1


async def test_a_call_that_ends_its_agent_each_time_is_given_up(autojump_clock):
    async def before(step):
        if step.action == "add":
            cluster.kill_host_during("add")

    async with Cluster(Blobs) as cluster:
        with pytest.raises(muster.OutcomeUnknown, match="has ended twice"):
            await call(cluster, "add", before)


@pytest.mark.parametrize(("kind", "name"), [(Blobs, "blobs"), (Keyed, "keyed/a/b")])
async def test_an_agent_that_is_replaced_lets_its_reply_be_fetched(kind, name, autojump_clock):
    async def before(step):
        if step.action == chunks.DOWNLOAD and not nursery.child_tasks:
            nursery.start_soon(cluster.replace, kind)
            await trio.sleep(1)

    async with Cluster(kind) as cluster, trio.open_nursery() as nursery:
        assert (await call(cluster, "add", before, name)).value == DATA


async def test_calls_wait_while_the_process_has_no_space(autojump_clock):
    async def add():
        assert await cluster.agent("blobs").call(Blobs.add, DATA) == DATA
        assert store_of(cluster).size <= 5 * CHUNK_BYTES

    async with Cluster(Blobs) as cluster, trio.open_nursery() as nursery:
        store_of(cluster)._bytes_max = 5 * CHUNK_BYTES
        for _ in range(8):
            nursery.start_soon(add)


@pytest.mark.parametrize("action", ["echo", "add"])
@pytest.mark.slow
async def test_the_reply_for_a_dead_caller_gives_way_if_it_is_read_only(action, autojump_clock):
    async def die(step):
        if step.action == chunks.DOWNLOAD:
            raise InterruptedError

    async with Cluster(Blobs) as cluster:
        store_of(cluster)._bytes_max = 3 * CHUNK_BYTES
        with pytest.raises(InterruptedError):
            await call(cluster, action, die)
        with pytest.raises(muster.TimedOut) if action == "add" else contextlib.nullcontext():
            assert await cluster.agent("blobs").call(action, data=DATA) == DATA


async def test_what_is_too_large_to_send_or_to_save_is_refused(autojump_clock):
    async with Cluster(Blobs) as cluster:
        blobs = cluster.agent("blobs")
        older = link.AgentCall(
            0,
            "blobs",
            "make",
            encode({"size": LARGE_CALL_BYTES_MAX}),
            "0" * 32,
            1,
            takes_chunks=True,
        )
        assert f"and {LARGE_CALL_BYTES_MAX} fit" in (await cluster._outcome(older, link.CALL_S)).why
        for action in (Blobs.later, Blobs.step):
            with pytest.raises(muster.Refused, match="what is planned"):
                await blobs.call(action, DATA)


async def test_a_large_reply_is_refused_and_undone_if_its_caller_takes_no_chunks(autojump_clock):
    async with Cluster(Blobs) as cluster:
        released = link.AgentCall(0, "blobs", "make", encode({}), "0" * 32, 1)
        outcome = await cluster._outcome(released, link.CALL_S)
        assert outcome.refusal == "too-large"
        assert outcome.why.endswith(f"and {CALL_BYTES_MAX} fit")
        assert (cluster.state("blobs").count, store_of(cluster).size) == (0, 0)


def ask(store, action, params, *, agent="a", now=0.0):
    return store.serve(Step(agent, action, encode(params)).as_call(), now=now)


def test_the_store_takes_a_repeated_chunk_once_and_refuses_wrong_ones():
    store = ChunkStore()
    ticket = chunks.ticket_for("0" * 32, b"abcd")
    assert ask(store, chunks.RESERVE, msgspec.structs.replace(ticket, size=2**40)).refusal
    assert ask(store, chunks.RESERVE, ticket).value == "a"
    sent = [(0, b"ab"), (0, b"ab"), (3, b"d"), (2, b"cde"), (2, b"cd")]
    refusals = [ask(store, chunks.UPLOAD, chunks.Chunk(ticket.id, *each)).refusal for each in sent]
    assert refusals == ["", "", "usage", "usage", ""]
    assert ask(store, chunks.DOWNLOAD, chunks.Chunk(ticket.id, 0)).refusal == chunks.MISSING
    assert store.take("another", ticket) is None
    assert store.take("a", ticket).plain() == b"abcd"


def test_a_stalled_upload_gives_way_and_an_unfetched_reply_holds_up_only_its_action():
    store = ChunkStore(CHUNK_BYTES)
    first, second = (chunks.ticket_for(digit * 32, b"a") for digit in "12")
    ask(store, chunks.RESERVE, first)
    assert ask(store, chunks.RESERVE, second).progress is not None
    assert not ask(store, chunks.RESERVE, second, now=STALLED_S).refusal
    store.keep("a", "large", "3" * 32, Payload(DATA), now=STALLED_S)
    assert store.deferral("large", now=STALLED_S).progress is not None
    assert store.deferral("small", now=STALLED_S) is None


def test_one_abandoned_reply_of_any_size_holds_up_no_caller():
    store = ChunkStore()
    store.keep("a", "large", "1" * 32, Payload(b"", [DATA] * 1000), now=0.0, as_blob=True)
    assert store.deferral("large", now=1.0) is None
    store.release(("a", "1" * 32))
    assert store.size == 0
