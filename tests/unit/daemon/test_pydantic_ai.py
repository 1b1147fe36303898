"""`muster.pydantic_ai` in durable turns, on a simulated cluster."""

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator

import pydantic
import pydantic_ai
import pytest
from pydantic_ai.capabilities import ModelFallback
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.models.test import TestModel

import muster
from muster.pydantic_ai import LiveText, SavedSteps
from muster.testing import Cluster
from testkit.bank import Bank


class Shop:
    """A model that refunds two items at once, under new ids each time, and then answers."""

    def __init__(self, **options):
        self.bank = Bank()
        self.requests = Counter()
        self.failures = Counter()
        model = FunctionModel(stream_function=self.stream)
        self.bot = pydantic_ai.Agent(model, name="bot", capabilities=[SavedSteps(**options)])
        self.bot.tool_plain(self.refund)

    async def refund(self, item: str) -> int:
        return self.bank.pay(muster.step_key(), item)

    async def stream(self, messages, _info):
        stage = "ask" if len(messages) == 1 else "answer"
        self.requests[stage] += 1
        number = self.requests.total()
        yield f"{stage} "
        yield f"{number} "
        if self.requests[stage] <= self.failures[stage]:
            raise pydantic_ai.ModelHTTPError(429, "mock")
        for index, item in enumerate(("tea", "milk") if stage == "ask" else ()):
            id_ = f"{item}\n{number}" + "x" * 300
            yield {index: DeltaToolCall("refund", f'{{"item": "{item}"}}', tool_call_id=id_)}


def desk(bot):
    class Desk(muster.Agent):
        @muster.action(durable=True, retries=2)
        async def say(self) -> AsyncIterator[str]:
            run = LiveText(bot.run("refund"))
            async for token in run:
                yield token
            yield f"[{run.result.output}]"

        @muster.action(durable=True, retries=2)
        async def ask(self, times: int = 1) -> list[str]:
            return [str((await bot.run("hello")).output) for _ in range(times)]

    return Desk


async def said(cluster):
    return [item async for item in cluster.agent("desk").request("r1").stream("say")]


async def test_a_429_after_two_refunds_repeats_only_that_request(autojump_clock):
    shop = Shop()
    shop.failures["answer"] = 1
    async with Cluster(desk(shop.bot)) as cluster:
        items = await said(cluster)
    assert items == ["ask ", "1 ", "answer ", "2 ", muster.Rewind(3), "3 ", "[answer 3 ]"]
    assert (shop.requests, shop.bank.asked) == ({"ask": 1, "answer": 2}, {"tea": 1, "milk": 1})


@pytest.mark.parametrize(("save", "is_saved"), [*itertools.product(range(1, 9), (False, True))])
async def test_each_refund_is_paid_once_whichever_save_kills_the_host(
    autojump_clock, save, is_saved
):
    shop = Shop()
    async with Cluster(desk(shop.bot)) as cluster:
        cluster.kill_host_at_save(save, is_saved=is_saved)
        items = []
        for item in await said(cluster):
            items = items[: item.keep] if isinstance(item, muster.Rewind) else [*items, item]
        assert items == await said(cluster)
    assert shop.bank.paid == {"tea": 1, "milk": 1}


async def test_a_fallback_model_completes_the_step_and_a_rerun_asks_neither(autojump_clock):
    requests = Counter()

    def model(name, fails_at):
        async def answer(_messages, _info):
            requests[name] += 1
            if requests[name] in fails_at:
                raise pydantic_ai.ModelHTTPError(503, name)
            return pydantic_ai.ModelResponse([pydantic_ai.TextPart(name)])

        return FunctionModel(answer, model_name=name)

    spare = model("spare", [2])
    capabilities = [ModelFallback(spare), SavedSteps(models={"spare": spare})]
    bot = pydantic_ai.Agent(model("main", [1, 2]), name="bot", capabilities=capabilities)
    async with Cluster(desk(bot)) as cluster:
        assert await cluster.agent("desk").call("ask", times=2) == ["spare", "main"]
    assert requests == {"main": 3, "spare": 2}


async def test_a_turn_that_catches_the_error_of_its_model_takes_no_other_path(autojump_clock):
    shop = Shop()
    shop.failures["ask"] = 1

    class Desk(muster.Agent):
        @muster.action(durable=True)
        async def say(self) -> AsyncIterator[str]:
            try:
                async for token in LiveText(shop.bot.run("refund")):
                    yield token
            except pydantic_ai.ModelHTTPError:
                await muster.step("voucher", shop.refund, "voucher")

    async with Cluster(Desk) as cluster:
        await said(cluster)
    assert shop.bank.paid == {"tea": 1, "milk": 1}


async def test_the_own_handler_of_events_and_a_typed_output_work(autojump_clock):
    class Answer(pydantic.BaseModel):
        count: int

    kinds = set()

    async def handle(_context, events):
        kinds.update([event.event_kind async for event in events])

    capabilities = [SavedSteps(event_stream_handler=handle)]
    bot = pydantic_ai.Agent(TestModel(), name="bot", output_type=Answer, capabilities=capabilities)
    async with Cluster(desk(bot)) as cluster:
        cluster.kill_host_at_save(3, is_saved=True)
        assert await cluster.agent("desk").call("ask") == ["count=0"]
    assert "part_start" in kinds


def test_the_agent_also_runs_outside_a_turn():
    bot = pydantic_ai.Agent(
        TestModel(custom_output_text="a b"), name="bot", capabilities=[SavedSteps()]
    )

    async def main():
        run = LiveText(bot.run("hello"))
        with pytest.raises(muster.UsageError):
            _ = run.result
        return "".join([token async for token in run]), run.result.output

    assert asyncio.run(main()) == ("a b", "a b")
