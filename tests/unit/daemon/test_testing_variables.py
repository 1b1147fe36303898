"""The agents of a test see its context variables."""

import asyncio
import contextlib
import contextvars
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

import muster
from muster.testing import AgentHarness, Cluster, simulate

MODEL = contextvars.ContextVar("MODEL", default="real")
ACTIONS = ("plain", "background", "turn", "inference", "in_thread")


@contextlib.contextmanager
def override(model):
    token = MODEL.set(model)
    try:
        yield
    finally:
        MODEL.reset(token)


class Used(msgspec.Struct):
    model: str = ""


class Talk(muster.Agent):
    state: Used

    @muster.action
    def plain(self) -> str:
        return MODEL.get()

    @muster.action
    async def background(self) -> str:
        return MODEL.get()

    @muster.action(exclusive=True)
    async def turn(self) -> str:
        self.state.model = MODEL.get()
        return MODEL.get()

    @muster.action(read_only=True, threads=1)
    def inference(self) -> str:
        return MODEL.get()

    @muster.action
    async def in_thread(self) -> str:
        return await asyncio.to_thread(MODEL.get)

    @muster.action
    def later(self) -> None:
        self.plan(10.0, Talk.turn)


class KeyedTalk(Talk):
    keyed = True


@pytest.mark.parametrize(("kind", "key"), [(Talk, ""), (KeyedTalk, "anna")])
def test_a_blocking_test_overrides_before_and_inside_its_block(kind, key):
    with override("outer"), Cluster(talk=kind) as cluster:
        talk = cluster.agent("talk", key)
        assert set(map(talk.call, ACTIONS)) == {"outer"}
        with override("inner"):
            assert set(map(talk.call, ACTIONS)) == {"inner"}
            talk.call(Talk.later)
        cluster.advance(11.0)
        assert cluster.state("talk", key).model == "outer"


@pytest.mark.parametrize("run", [simulate, lambda test: asyncio.run(test())], ids=["trio", "aio"])
def test_an_async_test_overrides_inside_its_block(run):
    async def check(call):
        with override("fake"):
            assert {await call(action) for action in ACTIONS} == {"fake"}
        assert {await call(action) for action in ACTIONS} == {"real"}

    async def test():
        async with Cluster(Talk) as cluster:
            await check(cluster.agent("talk").call)
        async with AgentHarness(Talk()) as harness:
            await check(harness.call)

    run(test)


def test_a_helper_thread_does_not_undo_an_override():
    with Cluster(Talk) as cluster, override("fake"), ThreadPoolExecutor(1) as helper:
        cluster.agent("talk").call(Talk.later)
        helper.submit(cluster.advance, 11.0).result()
        assert cluster.state("talk").model == "fake"
