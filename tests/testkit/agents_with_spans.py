"""Agents that make spans of their own. Real hosts run this file, too."""

import asyncio
from collections.abc import AsyncIterator

import msgspec
from opentelemetry import trace

import muster


def own_span(name: str) -> None:
    trace.get_tracer(__name__).start_span(name).end()


class Orders(msgspec.Struct):
    count: int = 0


class Shop(muster.Agent):
    state: Orders

    @muster.action
    async def order(self, item: str) -> str:
        print("an order")
        own_span("in async")
        await asyncio.to_thread(own_span, "in thread")
        await self.cluster.agent("mails").call("put", data=item)
        return self.current.w3c_trace_id

    @muster.action
    async def order_slowly(self, item: str) -> AsyncIterator[str]:
        yield await self.cluster.agent("shop").call("order", item=item)

    @muster.action(read_only=True, threads=1)
    def infer(self) -> None:
        own_span("in model")

    @muster.action
    def count(self) -> str:
        own_span("in plain")
        self.state.count += 1
        return self.current.traceparent

    @muster.action
    def fail(self, item: str) -> None:
        raise KeyError(item)

    @muster.action
    def refuse(self, item: str) -> None:
        raise muster.Refused("sold-out", item)

    @muster.action
    async def words(self, words: list[str]) -> AsyncIterator[str]:
        for word in words:
            own_span("in stream")
            if word == "bad":
                raise ValueError(words)
            yield word

    @muster.action
    def remind(self, in_s: float) -> None:
        self.plan(in_s, Shop.reminded)

    @muster.action
    def reminded(self) -> None:
        own_span("in plan")

    @muster.action(exclusive=True)
    async def turn(self) -> None:
        self.plan(1.0, Shop.pay)

    @muster.action(retries=1)
    async def pay(self) -> None:
        await self.cluster.agent("shop").call("count")
        raise ConnectionError

    @muster.action
    def gave_up(self) -> None:
        pass

    failures = {pay: gave_up}  # noqa: RUF012 (as in the manual)


class Mails(muster.Queue):
    tries = 1
