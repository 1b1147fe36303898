"""`python -m pytest test_assistant.py` needs neither a cluster nor a model."""

import pytest

import muster
from assistant import Chat
from mock_model import MockModel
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
    parts = [part for message in await chat.call(Chat.history) for part in message["parts"]]
    return [part["content"] for part in parts if part.get("content")]


async def mails(cluster):
    return len((await cluster.agent("mails").call("show"))["jobs"])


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


@pytest.mark.parametrize(("allow", "result"), [(True, "queued"), (False, "denied")])
def test_a_mail_waits_for_its_approval_across_a_failover(allow, result):
    async def scenario():
        async with Cluster(Chat, Mails) as cluster:
            anna = cluster.agent("chat", "anna")
            (call,) = await turn(anna, Chat.say, "time mail")
            assert call == {"id": "call_0_1", "tool": "mail", "to": "bob", "text": "Tea?"}
            await cluster.kill_host()
            with pytest.raises(muster.Refused, match="approve or deny"):
                await turn(anna, Chat.say, "hello")
            await turn(anna, Chat.approve, call["id"], allow)
            with pytest.raises(muster.Refused, match="does not wait"):
                await turn(anna, Chat.approve, call["id"])
            _, time, mail, _ = await contents(anna)
            assert (time, result in mail) == ("2026-01-01 00:00", True)
            assert await mails(cluster) == allow

    simulate(scenario)


@pytest.mark.parametrize("save", range(1, 8))
def test_an_approval_sends_one_mail_whenever_the_host_dies(save):
    async def scenario():
        async with Cluster(Chat, Mails) as cluster:
            anna = cluster.agent("chat", "anna")
            (call,) = await turn(anna, Chat.say, "mail")
            cluster.kill_host_at_save(save)
            for _ in range(2):
                await turn(anna.request("approval"), Chat.approve, call["id"])
            assert await mails(cluster) == 1

    simulate(scenario)


def test_a_parked_approval_is_neither_repeated_nor_denied(monkeypatch):
    answer = Chat.answer

    async def failing_answer(self, **request):
        async for item in answer(self, **request):
            yield item
        raise ConnectionError("the mail is sent, but its turn fails")

    async def scenario():
        async with Cluster(Chat, Mails) as cluster:
            anna = cluster.agent("chat", "anna", timeout_s=600)
            (call,) = await turn(anna, Chat.say, "mail")
            monkeypatch.setattr(Chat, "answer", failing_answer)
            with pytest.raises(muster.Refused, match="is parked"):
                await turn(anna, Chat.approve, call["id"])
            monkeypatch.setattr(Chat, "answer", answer)
            for allow in (True, False):
                with pytest.raises(muster.Refused, match="is parked"):
                    await turn(anna.request(f"click {allow}"), Chat.approve, call["id"], allow)
            assert await mails(cluster) == 1

    simulate(scenario)


def test_an_answer_that_is_cut_off_begins_again(model):
    async def scenario():
        async with Cluster(Chat) as cluster:
            anna = cluster.agent("chat", "anna")
            tokens = anna.request("message 1").stream(Chat.say, "hold on")
            assert await anext(tokens) == "hold#0 "
            await cluster.kill_host()
            model.released.set()
            assert [each async for each in tokens] == [muster.Rewind(0), "hold#1 ", "on#1 "]
            assert await contents(anna) == ["hold on", "hold#1 on#1 "]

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
