"""A help desk whose model refunds two items of each order. `muster run` deploys this file."""

import os
import time
from collections.abc import AsyncIterator

import msgspec
import openai
import pydantic_ai
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

import muster
from muster.pydantic_ai import LiveText, SavedSteps

URL = os.environ["SERVICES_URL"]


async def stamp(request):
    """A request from an isolated host may arrive long after it was sent."""
    request.headers["Sent-At"] = repr(time.time())


http = openai.DefaultAsyncHttpxClient(event_hooks={"request": [stamp]})
client = openai.AsyncOpenAI(base_url=URL, api_key="mock", max_retries=0, http_client=http)
model = OpenAIChatModel("mock", provider=OpenAIProvider(openai_client=client))
bot = pydantic_ai.Agent(model, name="bot", deps_type=str, capabilities=[SavedSteps()])


async def pay(order: str, item: str) -> int:
    headers = {"Idempotency-Key": muster.step_key()}
    response = await http.post(f"{URL}/pay", json={"order": order, "item": item}, headers=headers)
    return response.raise_for_status().json()["payment"]


@bot.tool
async def refund(context: pydantic_ai.RunContext[str], item: str) -> int:
    return await pay(context.deps, item)


class State(msgspec.Struct):
    orders: list[str] = []


class Desk(muster.Agent):
    keyed = True
    state: State

    @muster.action(durable=True, retries=30, backoff=muster.Backoff(max_s=1.0), timeout_s=120)
    async def complain(self, order: str) -> AsyncIterator[str]:
        self.state.orders.append(order)
        run = LiveText(bot.run(order, deps=order))
        text = ""
        async for token in run:
            text += token
            yield token
        parts = (part for message in run.result.all_messages() for part in message.parts)
        payments = [part.content for part in parts if part.part_kind == "tool-return"]
        payments.append(await muster.step("voucher", pay, order, "voucher"))
        self.entries[order] = {"text": text, "payments": payments}
