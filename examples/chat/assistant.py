# /// script
# requires-python = ">=3.11"
# dependencies = ["pydantic-ai-slim[openai]>=2.85"]
# ///
"""A conversation for each key, with tools and an approval. README.md shows how to run it."""

import os
from collections.abc import AsyncIterator
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo, available_timezones

import msgspec
import pydantic_ai
from pydantic_ai import DeferredToolRequests, DeferredToolResults, ModelMessagesTypeAdapter
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

import muster
from muster.pydantic_ai import LiveText, SavedSteps

Json = dict[str, Any]
Bot = pydantic_ai.Agent[muster.Agent, str | DeferredToolRequests]


async def time(context: pydantic_ai.RunContext[muster.Agent], zone: str) -> str:
    """The time in a zone, such as Europe/Paris."""
    if zone not in available_timezones():
        raise pydantic_ai.ModelRetry(f"there is no zone {zone}")
    return f"{datetime.fromtimestamp(context.deps.current.wall, ZoneInfo(zone)):%F %H:%M}"


async def mail(context: pydantic_ai.RunContext[muster.Agent], to: str, text: str) -> str:
    """Send an e-mail."""
    # If this step is interrupted, it runs again. With the same id, that adds no second job.
    await context.deps.cluster.queue("mails").put({"to": to, "text": text}, id=muster.step_key())
    return "queued"


class State(msgspec.Struct):
    pending: list[str] = []
    """The ids of the tool calls that wait for an approval."""


class Chat(muster.Agent):
    keyed = True
    state: State

    @muster.resource
    async def bot(self) -> AsyncIterator[Bot]:
        for name in ("CHAT_URL", "CHAT_MODEL"):
            if not os.environ.get(name):
                raise muster.UsageError(f"{name} is not set: add --env {name}=...")
        server = OpenAIProvider(os.environ["CHAT_URL"], os.environ.get("CHAT_API_KEY", "none"))
        async with pydantic_ai.Agent(
            OpenAIChatModel(os.environ["CHAT_MODEL"], provider=server),
            name="bot",
            deps_type=muster.Agent,
            output_type=[str, DeferredToolRequests],
            tools=[time, pydantic_ai.Tool(mail, requires_approval=True)],
            capabilities=[SavedSteps()],
        ) as bot:
            yield bot

    @muster.action(durable=True, timeout_s=300.0)
    async def say(self, text: str) -> AsyncIterator[str | Json]:
        """Yields tokens, and at last the tool calls that need an approval."""
        if self.state.pending:
            raise muster.Refused("pending", f"approve or deny {self.state.pending[0]} first")
        async for item in self.answer(user_prompt=text):
            yield item

    @muster.action(durable=True, refuse_while_parked=True, timeout_s=300.0)
    async def approve(self, call: str, allow: bool = True) -> AsyncIterator[str | Json]:
        """Decides about all pending tool calls. `call` is the id of one of them, so that a second
        click cannot approve later ones. If this turn is parked, the calls stay pending although
        the mail may be sent, so no other decision may begin."""
        if call not in self.state.pending:
            raise muster.Refused("not-pending", f"{call} does not wait for an approval")
        decisions = DeferredToolResults(approvals=dict.fromkeys(self.state.pending, allow))
        async for item in self.answer(deferred_tool_results=decisions):
            yield item

    @muster.action(read_only=True)
    def history(self) -> list[Json]:
        return list(self.entries.values())

    async def answer(self, **request: Any) -> AsyncIterator[str | Json]:
        history = ModelMessagesTypeAdapter.validate_python(self.history())
        run = LiveText(self.bot.run(message_history=history, deps=self, **request))
        async for token in run:
            yield token
        for message in ModelMessagesTypeAdapter.dump_python(run.result.new_messages(), mode="json"):
            self.entries[f"{len(self.entries):08}"] = message
        output = run.result.output
        calls = output.approvals if isinstance(output, DeferredToolRequests) else []
        self.state.pending = [call.tool_call_id for call in calls]
        for call in calls:
            yield {"id": call.tool_call_id, "tool": call.tool_name, **call.args_as_dict()}
