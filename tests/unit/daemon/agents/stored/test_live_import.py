"""`muster state import --replace` into a class that runs."""

from __future__ import annotations

import contextlib
import json

import msgspec
import pytest
import trio

import muster
from muster.agents.stored import transfer
from muster.client.errors import Conflict, RequestError
from muster.testing import Cluster
from muster_protocol.errors import Refused

pytestmark = pytest.mark.slow


class State(msgspec.Struct):
    turns: int = 0


class Chat(muster.Agent):
    keyed = True
    state: State

    @muster.action
    def say(self) -> int:
        self.state.turns += 1
        self.entries[f"{self.state.turns:05}"] = "text"
        return self.state.turns

    @muster.action
    def read(self) -> tuple[int, int]:
        return self.state.turns, len(self.entries)

    @muster.action
    def remind(self) -> None:
        self.plan(600.0, Chat.say)


async def exported(cluster):
    return {
        (row := json.loads(line))["key"]: row async for line in cluster.states.export_lines("chat")
    }


async def replace(cluster, row, turns):
    entries = {f"{number + 1:05}": "saved" for number in range(turns)}
    line = json.dumps(row | {"state": {"turns": turns}, "entries": entries})
    assert (await cluster.states.import_lines("chat", [line], replace=True)).imported == 1


@pytest.mark.parametrize("turns", [3, 2_500])
@pytest.mark.parametrize("idle_s", [0, 300])
async def test_an_agent_answers_from_the_imported_data_at_once(autojump_clock, turns, idle_s):
    async with Cluster(Chat) as cluster:
        for key in ("anna", "ben"):
            await cluster.agent("chat", key).call("say")
        before = await exported(cluster)
        await trio.sleep(idle_s)
        with pytest.raises(Conflict, match="--replace"):
            await cluster.states.import_lines("chat", [json.dumps(before["anna"])])
        await replace(cluster, before["anna"], turns)
        assert list(await cluster.agent("chat", "anna").call("read")) == [turns, turns]
        assert await cluster.agent("chat", "anna").call("say") == turns + 1
        assert (await exported(cluster))["ben"] == before["ben"]


async def test_an_imported_plan_runs_without_a_call(autojump_clock):
    async with Cluster(Chat) as cluster:
        await cluster.agent("chat", "anna").call("remind")
        await replace(cluster, (await exported(cluster))["anna"] | {"key": "new"}, 5)
        await trio.sleep(700.0)
        assert (await exported(cluster))["new"]["state"] == {"turns": 6}


@pytest.mark.parametrize("turns", [300, 1_200])
async def test_a_busy_agent_is_replaced_whole_while_the_others_serve(autojump_clock, turns):
    replies = {"anna": [], "ben": []}

    async def talk(key, tolerated):
        while True:
            with contextlib.suppress(*tolerated):
                replies[key].append(await cluster.agent("chat", key).call("say"))
            await trio.sleep(0.01)

    async with Cluster(Chat) as cluster, trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(talk, "anna", [RequestError, muster.Refused])
        nursery.start_soon(talk, "ben", [])
        for number in (1, 2, 3):
            await trio.sleep(0.1)
            await replace(cluster, (await exported(cluster))["anna"], number * turns)
            count, entries = await cluster.agent("chat", "anna").call("read")
            assert count == entries >= number * turns
        nursery.cancel_scope.cancel()
    assert replies["ben"] == list(range(1, len(replies["ben"]) + 1))
    assert len(set(replies["anna"])) == len(replies["anna"]) > 10


async def test_a_state_that_does_not_fit_the_code_is_reported(autojump_clock):
    async with Cluster(Chat) as cluster:
        line = json.dumps({"key": "anna", "state": {"turns": "many"}})
        with pytest.raises(RequestError, match="chat/anna is imported, but cannot run"):
            await cluster.states.import_lines("chat", [line], replace=True)


async def test_the_agents_beside_a_refused_one_use_their_new_data(autojump_clock, monkeypatch):
    write = transfer._Writer.write

    async def unless_ben(writer, piece):
        if piece.key == "ben":
            raise Refused("full", "chat has reached its quota")
        return await write(writer, piece)

    monkeypatch.setattr(transfer._Writer, "write", unless_ben)
    async with Cluster(Chat) as cluster:
        await cluster.agent("chat", "anna").call("say")
        lines = [json.dumps({"key": key, "state": {"turns": 7}}) for key in ("anna", "ben")]
        with pytest.raises(RequestError, match="quota"):
            await cluster.states.import_lines("chat", lines, replace=True)
        assert list(await cluster.agent("chat", "anna").call("read")) == [7, 0]
