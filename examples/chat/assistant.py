# /// script
# requires-python = ">=3.11"
# dependencies = ["aiohttp~=3.9"]
# ///
"""A conversation for each key, with tools and an approval. README.md shows how to run it."""

import hashlib
import json
import os
from collections.abc import AsyncIterator
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import aiohttp
import msgspec

import muster

Json = dict[str, Any]

ROUNDS_MAX = 8
"""Requests to the model in one turn. It could ask for tools forever."""


class State(msgspec.Struct):
    calls: list[Json] = []
    """The model's tool calls that have no result yet. The first one waits for its approval."""


class Chat(muster.Agent):
    keyed = True
    state: State

    @muster.resource
    async def http(self) -> AsyncIterator[aiohttp.ClientSession]:
        async with new_session() as session:
            yield session

    @muster.action(exclusive=True, timeout_s=300.0)
    async def say(self, text: str) -> AsyncIterator[str | Json]:
        """Yields tokens, and at last a tool call, if that needs an approval."""
        if self.state.calls:
            raise muster.Refused("pending", f"approve or deny {self.state.calls[0]['id']} first")
        self.append({"role": "user", "content": text})
        async for item in self.answer():
            yield item

    @muster.action(exclusive=True, timeout_s=300.0)
    async def approve(self, call: str, allow: bool = True) -> AsyncIterator[str | Json]:
        """`call` is the id of the tool call, so that a second click cannot approve the next one."""
        if not self.state.calls or self.state.calls[0]["id"] != call:
            raise muster.Refused("not-pending", f"{call} does not wait for an approval")
        self.append(await use_tool(self, self.state.calls.pop(0), allow=allow))
        async for item in self.answer():
            yield item

    @muster.action(read_only=True)
    def history(self) -> list[Json]:
        return list(self.entries.values())

    async def answer(self) -> AsyncIterator[str | Json]:
        for _ in range(ROUNDS_MAX):
            while self.state.calls:
                if needs_approval(self.state.calls[0]):
                    yield self.state.calls[0]
                    return
                self.append(await use_tool(self, self.state.calls.pop(0)))
            reply: Json = {}
            async for token in complete(self.http, self.history(), reply):
                yield token
            self.append(reply)
            self.state.calls = reply.get("tool_calls", [])
            if not self.state.calls:
                return
        raise muster.Refused("rounds", f"the model has asked for tools {ROUNDS_MAX} times")

    def append(self, message: Json) -> None:
        self.entries[f"{len(self.entries):08}"] = message


# --- tools ----------------------------------------------------------------------------------------


def tool(name: str, description: str, *texts: str) -> Json:
    properties = {each: {"type": "string"} for each in texts}
    schema = {"type": "object", "properties": properties, "required": texts}
    function = {"name": name, "description": description, "parameters": schema}
    return {"type": "function", "function": function}


TOOLS = [
    tool("time", "The time in a zone, such as Europe/Paris", "zone"),
    tool("mail", "Send an e-mail", "to", "text"),
]


def needs_approval(call: Json) -> bool:
    return call["function"]["name"] == "mail"


async def use_tool(agent: muster.Agent, call: Json, *, allow: bool = True) -> Json:
    """The message with the tool's result. The model hears of its own mistakes."""
    try:
        result = await run_tool(agent, call) if allow else "the user has denied this"
    except (ValueError, KeyError, IsADirectoryError) as error:  # no JSON, or no such zone
        result = f"error: {error}"
    return {"role": "tool", "tool_call_id": call["id"], "content": result}


async def run_tool(agent: muster.Agent, call: Json) -> str:
    match call["function"]["name"], json.loads(call["function"]["arguments"]):
        case "time", {"zone": str(zone)}:
            return f"{datetime.fromtimestamp(agent.current.wall, ZoneInfo(zone)):%F %H:%M}"
        case "mail", {"to": str(to), "text": str(text)}:
            # A failed turn does not undo the put. With this id, its repetition adds no second job.
            id_ = hashlib.sha256(f"{agent.key}/{len(agent.entries)}/{call}".encode()).hexdigest()
            await agent.cluster.agent("mails").call("put", data={"to": to, "text": text}, id=id_)
            return "queued"
    return "error: unknown tool, or wrong arguments"


# --- OpenAI's chat API ----------------------------------------------------------------------------


def new_session() -> aiohttp.ClientSession:
    for name in ("CHAT_URL", "CHAT_MODEL"):
        if not os.environ.get(name):
            raise muster.UsageError(f"{name} is not set: add --env {name}=...")
    key = os.environ.get("CHAT_API_KEY")
    return aiohttp.ClientSession(headers={"Authorization": f"Bearer {key}"} if key else {})


async def complete(
    http: aiohttp.ClientSession, messages: list[Json], reply: Json
) -> AsyncIterator[str]:
    """Yield the tokens of the model's next message, and put all of it into `reply`."""
    url = f"{os.environ['CHAT_URL'].rstrip('/')}/chat/completions"
    body = {"model": os.environ["CHAT_MODEL"], "messages": messages, "tools": TOOLS, "stream": True}
    reply.update(role="assistant", content="")
    calls: list[Json] = []
    is_finished = False
    async with http.post(url, json=body) as response:
        if response.status != 200:
            raise muster.Refused("model", f"status {response.status}: {await response.text()}")
        async for line in response.content:
            if not line.startswith(b"data:") or line[5:].strip() == b"[DONE]":
                continue
            chunk = json.loads(line[5:])
            if chunk.get("error"):
                raise muster.Refused("model", f"the model has failed: {chunk['error']}")
            for choice in chunk.get("choices") or ():  # a chunk with the usage has none
                delta = choice.get("delta") or {}
                is_finished |= bool(choice.get("finish_reason"))
                for fragment in delta.get("tool_calls") or ():
                    add_fragment(calls, fragment)
                if token := delta.get("content") or delta.get("refusal"):
                    reply["content"] += token
                    yield token
    if not is_finished:
        raise muster.Refused("model", "the model's answer ends early")
    if calls:
        reply["tool_calls"] = [as_tool_call(call) for call in calls]


def add_fragment(calls: list[Json], fragment: Json) -> None:
    """A tool call comes in fragments, of which the first has its id and its name. Some servers
    leave out the index, or give all calls the same one."""
    index = fragment.get("index")
    id_ = fragment.get("id")
    call = next((each for each in reversed(calls) if each["index"] == index), None)
    part = fragment.get("function") or {}
    if call is None or (part.get("name") and call["name"] and id_ and id_ != call["id"]):
        call = {"index": index, "id": "", "name": "", "arguments": ""}
        calls.append(call)
    call["id"] = call["id"] or id_
    for field in ("name", "arguments"):
        call[field] += part.get(field) or ""


def as_tool_call(call: Json) -> Json:
    """An approval needs an id, and the next request needs JSON as the arguments."""
    function = {"name": call["name"], "arguments": call["arguments"] or "{}"}
    return {"id": call["id"] or os.urandom(8).hex(), "type": "function", "function": function}
