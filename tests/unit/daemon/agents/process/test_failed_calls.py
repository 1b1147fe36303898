"""A planned action whose call fails is retried and reported, and not dropped as if it refused."""

import msgspec
import pytest

import muster
from muster.testing import Cluster


class Mails(muster.Queue):
    jobs_max = 1


class Log(msgspec.Struct):
    lines: list[str] = []


class Bank(muster.Agent):
    state: Log

    @muster.action
    def open(self) -> None:
        self.state.lines.append("open")

    @muster.action
    def pay(self, amount: int) -> None:
        if amount > 1:
            raise muster.Refused("poor", "that is too much")
        if not self.state.lines:
            raise ConnectionError
        self.state.lines.append("paid")


class Shop(muster.Agent):
    state: Log

    @muster.action
    def do_later(self, name: str, amount: int = 1) -> None:
        self.plan(0.0, getattr(Shop, name), amount=amount)

    def do(self, task):
        """A helper of this name must not disable `plan`."""

    @muster.action(retries=9, backoff=muster.Backoff(first_s=10.0, max_s=10.0))
    async def mail(self, amount: int) -> None:
        await self.cluster.queue("mails").put(amount)

    @muster.action(retries=9, backoff=muster.Backoff(first_s=10.0, max_s=10.0))
    async def pay(self, amount: int) -> None:
        await self.cluster.agent("bank").call("pay", amount=amount)

    @muster.action(retries=9, backoff=muster.Backoff(first_s=10.0, max_s=10.0))
    async def step(self, amount: int) -> None:
        await self.cluster.agent("bank").call("pay", amount=amount)

    @muster.action
    def undo(self, error: str) -> None:
        self.state.lines.append(error)

    failures = {step: undo}  # noqa: RUF012 (as in the manual)


async def test_a_job_is_put_once_its_queue_has_capacity(autojump_clock):
    async with Cluster(Shop, Mails) as cluster:
        mails = cluster.queue("mails")
        await mails.put(0)
        await cluster.agent("shop").call(Shop.do_later, "mail")
        await cluster.advance(1.0)
        await (await anext(mails.work())).done()
        await cluster.advance(30.0)
        assert (await mails.view()).counts["waiting"] == 1


@pytest.mark.parametrize("name", ["pay", "step"])
async def test_a_call_is_repeated_once_its_agent_works(name, autojump_clock):
    async with Cluster(Shop, Bank) as cluster:
        await cluster.agent("shop").call(Shop.do_later, name)
        await cluster.advance(1.0)
        await cluster.agent("bank").call(Bank.open)
        await cluster.advance(30.0)
        assert (cluster.state("bank").lines, cluster.state("shop").lines) == (["open", "paid"], [])


async def test_the_refusal_of_another_agent_ends_a_step_at_once(autojump_clock):
    async with Cluster(Shop, Bank) as cluster:
        await cluster.agent("shop").call(Shop.do_later, "step", 2)
        await cluster.advance(0.001)
        assert cluster.state("shop").lines == ["that is too much"]
