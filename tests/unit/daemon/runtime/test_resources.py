"""`@muster.resource`, as the test kit runs it."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import re
import runpy
import sys
import threading
from pathlib import Path

import pytest

import muster
from muster.testing import AgentHarness, Cluster, with_resources


def make_class(events):
    class Shop(muster.Agent):
        keyed = True

        @muster.resource
        def path(self):
            return "/models"

        @muster.resource
        def model(self):
            events.append("load")
            yield f"{self.path}/small"
            events.append("close model")

        @muster.resource
        async def loop(self):
            yield asyncio.get_running_loop()
            events.append("close loop")
            raise OSError("the pool is gone")

        @muster.resource
        async def number(self):
            return 7

        @muster.action
        def plain(self) -> str:
            return self.model

        @muster.action
        async def waiting(self) -> list:
            return [self.model, self.number, self.loop is asyncio.get_running_loop()]

    return Shop


async def test_all_keys_share_one_load_on_each_host(autojump_clock, capsys):
    events = []
    async with Cluster(make_class(events)) as cluster:
        assert events == ["load"]
        for key in "abc":
            assert await cluster.agent("shop", key).call("plain") == "/models/small"
            assert await cluster.agent("shop", key).call("waiting") == ["/models/small", 7, True]
        await cluster.kill_host()
        assert await cluster.agent("shop", "a").call("plain") == "/models/small"
    assert events == ["load", "close loop", "close model"] * 2
    assert "the pool is gone" in capsys.readouterr().err


async def test_a_stand_in_replaces_a_resource_also_for_those_below_it(autojump_clock):
    events = []
    kind = make_class(events)
    async with Cluster(with_resources(kind, model="fake")) as cluster:
        assert await cluster.agent("shop", "a").call(kind.plain) == "fake"
    assert "load" not in events
    async with AgentHarness(with_resources(kind, path="/test")()) as harness:
        assert await harness.call(kind.plain) == "/test/small"
    assert with_resources(kind, model=lambda text: text * 2)().model("a") == "aa"
    with pytest.raises(muster.UsageError, match="no resource 'modle'; it has: path, model"):
        with_resources(kind, modle="fake")


@pytest.mark.parametrize("start", [Cluster, lambda kind: AgentHarness(kind())])
async def test_a_failed_load_closes_the_others_and_ends_the_test(autojump_clock, start):
    events = []

    class Broken(make_class(events)):
        @muster.resource
        def number(self):
            raise FileNotFoundError("model.onnx")

    with pytest.raises(muster.LocalError, match="resource number: FileNotFoundError: model"):
        async with start(Broken):
            pass
    assert events == ["load", "close loop", "close model"]


@pytest.mark.parametrize("is_decorated", [False, True])
async def test_a_resource_closes_in_the_thread_task_and_context_of_its_load(
    is_decorated, autojump_clock
):
    mode = contextvars.ContextVar("mode")
    closed = []

    def plain(self):
        thread = threading.current_thread()
        token = mode.set("eval")
        yield 1
        mode.reset(token)
        closed.append(thread is threading.current_thread())

    async def waiting(self):
        task = asyncio.current_task()
        yield 2
        closed.append(task is asyncio.current_task())

    class Model(muster.Agent):
        one = muster.resource(contextlib.contextmanager(plain) if is_decorated else plain)
        two = muster.resource(contextlib.asynccontextmanager(waiting) if is_decorated else waiting)
        lock = muster.resource(lambda self: threading.Lock())

    agent = Model()
    async with AgentHarness(agent):
        assert (agent.one, agent.two, agent.lock.locked()) == (1, 2, False)
    assert closed == [True, True]


@pytest.mark.parametrize("error", [OSError, SystemExit])
async def test_an_async_resource_that_raises_before_its_yield_has_failed(error, autojump_clock):
    class Broken(muster.Agent):
        @muster.resource
        async def pool(self):
            raise error("no database")
            yield

    with pytest.raises(muster.LocalError, match=f"pool: {error.__name__}: no database"):
        async with AgentHarness(Broken()):
            pass


def test_a_constructor_cannot_cause_a_load():
    """Each host that checks an agent calls it."""
    events = []

    class Eager(make_class(events)):
        def __init__(self, **options):
            super().__init__(**options)
            self.size = len(self.model)

    with pytest.raises(muster.UsageError, match="model is not loaded: use it in an action"):
        Eager()
    assert not events


def test_a_resource_that_cannot_work_is_refused_with_its_class():
    with pytest.raises(muster.UsageError, match="takes only `self`"):
        muster.resource(lambda self, name: name)
    with pytest.raises(muster.UsageError, match=r"Bad\.state cannot be a resource"):
        type("Bad", (muster.Agent,), {"state": muster.resource(lambda self: 1)})


@pytest.mark.parametrize("is_batched", [False, True])
def test_the_test_in_the_manual_passes(tmp_path, monkeypatch, is_batched):
    page = (Path(__file__).parents[4] / "docs/python/serve-a-model.md").read_text()
    agent, _client, batched, test = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    if is_batched:
        agent = agent[: agent.index("    @muster.action")] + batched
    monkeypatch.delitem(sys.modules, "digits", raising=False)
    (tmp_path / "digits.py").write_text(agent)
    (tmp_path / "test_digits.py").write_text(test)
    monkeypatch.syspath_prepend(tmp_path)
    runpy.run_path(str(tmp_path / "test_digits.py"))["test_each_image_gets_a_digit"]()
