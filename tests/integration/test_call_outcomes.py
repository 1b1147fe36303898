"""Calls and signals say what happened, on real nodes."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from muster import OutcomeUnknown
from muster.node.commands.local_cluster import wait_for
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = pytest.mark.integration

EMBED = """
import asyncio, os, pathlib
import muster

HERE = pathlib.Path(os.environ["HERE"])

async def work(action):
    node = os.environ["MUSTER_NODE"]
    (HERE / f"{action}.{node}").touch()
    while not (HERE / "go").exists():
        await asyncio.sleep(0.05)
    return node

class Embed(muster.Agent):
    @muster.action(retries=2, timeout_s=300.0)
    async def repeatable(self) -> str:
        return await work("repeatable")

    @muster.action(read_only=True, timeout_s=300.0)
    async def read(self) -> str:
        return await work("read")

    @muster.action(timeout_s=300.0)
    async def once(self) -> str:
        return await work("once")
"""

CHAT = """
import msgspec
import muster

class State(msgspec.Struct):
    heard: int = 0

class Chat(muster.Agent):
    keyed = True
    state: State

    @muster.action
    def hear(self) -> int:
        self.state.heard += 1
        return self.state.heard

    @muster.action
    async def count(self) -> int:
        self.state.heard += 100
        return self.state.heard

    routes = {"shop.item.delayed": hear}
"""


def test_calls_on_a_dead_instance_go_to_another_one_or_end_with_its_host(make_cluster, tmp_path):
    (tmp_path / "embed.py").write_text(EMBED)
    cluster = make_cluster()
    first = with_workers(cluster)
    muster(first, "run", str(tmp_path / "embed.py"), "--everywhere", "--env", f"HERE={tmp_path}")

    def begun(action):
        return sorted(each.suffix[1:] for each in tmp_path.glob(f"{action}.*"))

    with first.client(IN_TIME_S) as client, ThreadPoolExecutor(9) as pool:
        embed = client.agent("embed", timeout_s=200.0)
        calls = {"repeatable": [], "read": [], "once": []}
        for action, futures in calls.items():  # each goes to the instance with the fewest calls
            futures += [pool.submit(embed.call, action) for _ in range(3)]
            wait_for(lambda: len(begun(action)) == 3, IN_TIME_S, "not begun")  # noqa: B023 (called here)
        cluster.nodes[2].kill_host()
        killed_at = time.monotonic()
        (tmp_path / "go").touch()
        assert {call.result() for call in calls["repeatable"]} == {"n1", "n2"}
        assert {call.result() for call in calls["read"]} == {"n1", "n2"}
        (error,) = filter(None, (call.exception() for call in calls["once"]))
    assert isinstance(error, OutcomeUnknown)
    assert "n3 has failed while embed did this" in str(error)
    assert time.monotonic() - killed_at < 100.0, "it has waited for its timeout"


def test_a_dropped_change_and_a_signal_without_a_key_are_reported(shared_host, tmp_path):
    (tmp_path / "chat.py").write_text(CHAT)
    first = shared_host
    muster(first, "run", str(tmp_path / "chat.py"))
    assert muster(first, "call", "chat/42", "count").strip() == "100"

    muster(first, "signals", "send", "shop.item.delayed", "key=42")
    assert muster(first, "call", "chat/42", "hear").strip() == "2"
    for key in ("4.5", "4.50", "true"):
        muster(first, "signals", "send", "shop.item.delayed", f"key={key}")
        assert muster(first, "call", f"chat/{key}", "hear").strip() == "2"
    muster(first, "signals", "send", "shop.item.delayed", "key=")
    event = "the signal shop.item.delayed has reached no agent of chat"
    wait_for(lambda: event in muster(first, "events"), IN_TIME_S, "there is no event")

    fix = "chat: action count is async, so its change of the state is lost: declare it with"
    wait_for(lambda: fix in muster(first, "status"), IN_TIME_S, "the status does not name it")
