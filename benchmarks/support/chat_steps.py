"""The baseline of the benchmark `chat`: examples/chat without turns and streams.

A turn is a chain of seven actions. Its caller watches a shared value for the tokens, and polls
`status` for the end. Unlike in the example, a failed turn leaves its messages in the history.
"""

from collections.abc import AsyncIterator

import aiohttp
import msgspec

import muster
from assistant import ROUNDS_MAX, Json, complete, needs_approval, new_session, use_tool


class State(msgspec.Struct):
    calls: list[Json] = []
    status: str = "idle"
    rounds: int = 0


class Chat(muster.Agent):
    keyed = True
    state: State

    @muster.resource
    async def http(self) -> AsyncIterator[aiohttp.ClientSession]:
        async with new_session() as session:
            yield session

    @muster.action
    def say(self, text: str) -> None:
        if self.state.status in ("busy", "pending"):
            raise muster.Refused("not-idle", f"the conversation is {self.state.status}")
        self.state = State(status="busy")
        self.append({"role": "user", "content": text})
        self.proceed()

    @muster.action(timeout_s=300.0)
    async def think(self) -> Json:
        reply: Json = {}
        async for _ in complete(self.http, self.history(), reply):
            await self.cluster.shared.value(f"tokens/{self.key}").set(reply["content"], soon=True)
        return {"reply": reply}

    @muster.action
    def decide(self, reply: Json) -> None:
        self.append(reply)
        self.state.calls = reply.get("tool_calls", [])
        if self.state.calls:
            self.proceed()
        else:
            self.state.status = "idle"

    @muster.action
    def approve(self, call: str, allow: bool = True) -> None:
        if self.state.status != "pending" or self.state.calls[0]["id"] != call:
            raise muster.Refused("not-pending", f"{call} does not wait for an approval")
        self.state = State(self.state.calls, "busy")
        self.plan(0.0, Chat.use, allow)

    @muster.action
    async def use(self, allow: bool = True) -> Json:
        return {"result": await use_tool(self, self.state.calls[0], allow=allow)}

    @muster.action
    def used(self, result: Json) -> None:
        self.append(result)
        self.state.calls.pop(0)
        self.proceed()

    @muster.action
    def broke(self, error: str) -> None:
        for call in self.state.calls:
            self.append({"role": "tool", "tool_call_id": call["id"], "content": error})
        self.state = State(status=f"failed: {error}")

    @muster.action(read_only=True)
    def status(self) -> State:
        return self.state

    @muster.action(read_only=True)
    def history(self) -> list[Json]:
        return list(self.entries.values())

    def proceed(self) -> None:
        if self.state.rounds >= ROUNDS_MAX:
            self.broke(f"the model has asked for tools {ROUNDS_MAX} times")
        elif not self.state.calls:
            self.state.rounds += 1
            self.plan(0.0, Chat.think)
        elif needs_approval(self.state.calls[0]):
            self.state.status = "pending"
        else:
            self.plan(0.0, Chat.use)

    def append(self, message: Json) -> None:
        self.entries[f"{len(self.entries):08}"] = message

    outcomes = {think: decide, use: used}  # noqa: RUF012 (as users write it)
    failures = {think: broke, use: broke}  # noqa: RUF012
