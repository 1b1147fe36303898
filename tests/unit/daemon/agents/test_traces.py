"""A failure can be followed across agents, steps and hosts."""

import random
import traceback

import pytest

import muster
from muster.agents.store_client import StoreClient
from muster.testing import Cluster, simulate
from muster_protocol.agents import traces
from muster_protocol.agents.link import AgentCall
from muster_protocol.agents.state import STATE_BYTES_MAX
from muster_protocol.base.wire.framing import encode
from testkit.traced_agents import Chat, Mails, Tools


def play(scenario):
    async def main():
        async with Cluster(Chat, Tools, Mails) as cluster:
            await scenario(cluster, cluster.agent("chat", "anna"))

    simulate(main)


@pytest.mark.parametrize(("action", "params"), [("say", {"tool": "saw"}), ("in_group", {})])
def test_an_error_shows_the_traceback_of_each_agent_once(capsys, action, params):
    async def scenario(_cluster, anna):
        with pytest.raises(muster.Refused) as raised:
            await anna.call(action, **params)
        id_ = raised.value.trace_id
        printed = "".join(traceback.format_exception(raised.value))
        assert printed.index(id_) < printed.index("In tools:") < printed.index("In chat/anna:")
        assert printed.count('{"clock": 12}[tool]') == 1
        labels = {line.partition("]")[0] for line in capsys.readouterr().err.splitlines()}
        assert labels == {f"[call={id_}", f"[key=anna call={id_}"}

    play(scenario)


@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize("is_begun", [False, True])
def test_a_step_keeps_its_trace_in_a_failover_from_version_5_on(monkeypatch, is_begun, version):
    monkeypatch.setattr(StoreClient, "has_version", lambda _, needed: needed.in_cluster(version))

    async def scenario(cluster, anna):
        id_ = await anna.call("remind")
        if is_begun:
            cluster.kill_host_during("step")
        else:
            await cluster.kill_host()
        await cluster.advance(120.0)
        (seen,) = cluster.state("chat", "anna").traces
        assert traces.is_id(seen)
        assert (seen == id_) == (version == 5)

    play(scenario)


def test_plans_lose_their_traces_if_the_state_needs_the_space():
    async def scenario(cluster, anna):
        id_ = await anna.call("remind", count=10, filler=STATE_BYTES_MAX - 300)
        await cluster.kill_host()
        await anna.call("remind", count=0)
        await cluster.advance(120.0)
        assert len(set(cluster.state("chat", "anna").traces) - {id_}) == 10

    play(scenario)


def test_a_saved_answer_has_the_same_id_and_no_traceback():
    async def scenario(cluster, _anna):
        call = AgentCall(0, "chat/anna", "say", encode({"tool": "saw"}), "A", 1, trace_id="b\nad")
        errors = []
        for _ in range(2):
            with pytest.raises(muster.Refused, match=r"^KeyError: 'saw'$") as raised:
                await cluster.call(call)
            errors.append(raised.value)
        assert traces.is_id(errors[0].trace_id)
        assert errors[0].trace_id == errors[1].trace_id
        assert [bool(error.remote_traceback) for error in errors] == [True, False]

    play(scenario)


def test_a_stream_fails_with_the_id_of_its_call():
    async def scenario(_cluster, anna):
        items = anna.stream("words")
        id_ = await anext(items)
        with pytest.raises(muster.Refused) as raised:
            await anext(items)
        assert raised.value.trace_id == id_
        assert "in words" in raised.value.remote_traceback

    play(scenario)


def test_a_shortened_traceback_fits_whatever_its_characters():
    rng = random.Random(0)
    for _ in range(500):
        text = "".join(rng.choices("a\né😀\udc80", k=rng.randrange(60)))
        bytes_max = rng.randrange(80)
        assert len(traces.shortened(text, bytes_max).encode()) <= bytes_max
