"""Agents through which a failure passes. Real hosts run this file, too."""

import asyncio
import logging
from collections.abc import AsyncIterator

import msgspec

import muster


class Tools(muster.Agent):
    @muster.action
    def run(self, tool: str) -> int:
        print("looking for", tool[:10])
        return {"clock": 12}[tool]


class Seen(msgspec.Struct):
    traces: list[str] = []
    filler: str = ""


class Chat(muster.Agent):
    keyed = True
    state: Seen

    @muster.action
    async def say(self, tool: str) -> None:
        logging.getLogger(__name__).info("asking")
        await self.cluster.agent("mails").call("put", data=tool[:10])
        await self.cluster.agent("tools").call(Tools.run, tool=tool)

    @muster.action
    async def in_group(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self.cluster.agent("tools").call(Tools.run, tool="saw"))

    @muster.action
    async def words(self) -> AsyncIterator[str]:
        yield self.current.trace_id
        await asyncio.sleep(0.05)  # so the failure comes with a later batch
        raise ValueError("no more words")

    @muster.action
    def remind(self, count: int = 1, filler: int = 0) -> str:
        self.state.filler = "x" * filler
        for _ in range(count):
            self.plan(60.0, Chat.step)
        return self.current.trace_id

    @muster.action
    async def step(self) -> None:
        await self.cluster.agent("tools").call(Tools.run, tool="saw")

    @muster.action
    def gave_up(self) -> None:
        self.state.traces.append(self.current.trace_id)

    failures = {step: gave_up}  # noqa: RUF012 (as in the manual)


class Mails(muster.Queue):
    tries = 1
