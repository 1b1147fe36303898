"""`python -m pytest test_assistant.py` needs neither a cluster nor a model."""

import pytest

import muster
from assistant import Chat
from mock_model import Handler, MockModel
from muster.testing import Cluster, simulate
from outbox import Mails


@pytest.fixture(autouse=True)
def model(monkeypatch):
    with MockModel() as mock:
        for name, value in mock.environ.items():
            monkeypatch.setenv(name, value)
        yield mock


async def turn(chat, *args):
    return [item async for item in chat.stream(*args)]


async def contents(chat):
    return [message["content"] for message in await chat.call(Chat.history)]


def test_each_key_has_its_own_history(model):
    async def scenario():
        async with Cluster(Chat) as cluster:
            anna = cluster.agent("chat", "anna")
            assert await turn(anna, Chat.say, "good day") == ["good#0 ", "day#0 "]
            await turn(cluster.agent("chat", "bob"), Chat.say, "hello")
            await turn(anna, Chat.say, "bye")
            messages, _ = model.ledger[-1]
            assert [each["content"] for each in messages] == ["good day", "good#0 day#0 ", "bye"]

    simulate(scenario)


@pytest.mark.parametrize(
    ("allow", "result"), [(True, "queued"), (False, "the user has denied this")]
)
def test_a_mail_waits_for_its_approval_across_a_failover(allow, result):
    async def scenario():
        async with Cluster(Chat, Mails) as cluster:
            anna = cluster.agent("chat", "anna")
            (call,) = await turn(anna, Chat.say, "time mail nonsense")
            assert call["function"]["arguments"] == '{"to": "bob", "text": "Tea?"}'
            await cluster.kill_host()
            with pytest.raises(muster.Refused, match="approve or deny"):
                await turn(anna, Chat.say, "hello")
            await turn(anna, Chat.approve, call["id"], allow)
            with pytest.raises(muster.Refused, match="does not wait"):
                await turn(anna, Chat.approve, call["id"])
            _, _, time, mail, nonsense, _ = await contents(anna)
            assert (time, mail, nonsense[:6]) == ("2026-01-01 00:00", result, "error:")
            assert len((await cluster.agent("mails").call("show"))["jobs"]) == allow

    simulate(scenario)


def test_an_approval_that_is_repeated_after_a_failure_sends_one_mail(model, monkeypatch):
    async def scenario():
        async with Cluster(Chat, Mails) as cluster:
            anna = cluster.agent("chat", "anna")
            (call,) = await turn(anna, Chat.say, "mail")
            with monkeypatch.context() as broken:
                broken.setenv("CHAT_URL", model.environ["CHAT_URL"] + "/wrong")
                with pytest.raises(muster.Refused, match="status 400"):
                    await turn(anna, Chat.approve, call["id"])
            assert await turn(anna, Chat.approve, call["id"]) == ["queued#1 "]
            assert len((await cluster.agent("mails").call("show"))["jobs"]) == 1

    simulate(scenario)


@pytest.mark.parametrize(
    "heads",
    [
        [{"id": "a"}, {"id": "b"}],
        [{"id": "a", "index": 0}, {"id": "b", "index": 0}],
        [{"index": 0}, {"index": 1}],
    ],
)
def test_tool_calls_may_lack_an_index_an_id_or_arguments(monkeypatch, heads):
    def answer(handler, _messages):
        for head in heads:
            handler.delta(tool_calls=[head | {"function": {"name": "mail", "arguments": None}}])
        handler.delta("stop")
        handler.chunk(None)

    async def scenario():
        async with Cluster(Chat) as cluster:
            anna = cluster.agent("chat", "anna")
            (first,) = await turn(anna, Chat.say, "two mails")
            (second,) = await turn(anna, Chat.approve, first["id"], False)
            assert first["id"] != second["id"]
            assert first["function"] == second["function"] == {"name": "mail", "arguments": "{}"}

    monkeypatch.setattr(Handler, "answer", answer)
    simulate(scenario)


def test_half_an_answer_is_not_saved():
    async def scenario():
        async with Cluster(Chat) as cluster:
            anna = cluster.agent("chat", "anna")
            tokens = anna.stream(Chat.say, "hold on")
            assert await anext(tokens) == "hold#0 "
            await cluster.kill_host()
            with pytest.raises(muster.OutcomeUnknown):
                await anext(tokens)
            with pytest.raises(muster.Refused, match="ends early"):
                await turn(anna, Chat.say, "cut off")
            await turn(anna, Chat.say, "again")
            assert await contents(anna) == ["again", "again#2 "]

    simulate(scenario)


def test_the_answer_is_saved_although_its_reader_has_left(model):
    async def scenario():
        async with Cluster(Chat) as cluster:
            anna = cluster.agent("chat", "anna")
            tokens = anna.stream(Chat.say, "hold on")
            await anext(tokens)
            await tokens.aclose()
            model.released.set()
            await cluster.settle()
            assert await contents(anna) == ["hold on", "hold#0 on#0 "]

    simulate(scenario)
