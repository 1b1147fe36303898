"""A planned action whose call fails waits for an operator, and is not dropped as if it refused."""

import msgspec
import pytest

import muster
from muster.testing import Cluster
from muster_protocol.agents.planned import RETRY, planned_in
from muster_protocol.agents.state import SAVED_STATES
from muster_protocol.programs.records import STATES
from muster_protocol.store.commands import List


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

    @muster.action(retries=9, retry_on=(muster.Refused,))
    async def mail(self, amount: int) -> None:
        await self.cluster.queue("mails").put(amount)

    @muster.action(retries=9, backoff=muster.Backoff(first_s=10.0, max_s=10.0))
    async def pay(self, amount: int) -> None:
        await self.cluster.agent("bank").call("pay", amount=amount)

    @muster.action
    async def pay_once(self, amount: int) -> None:
        await self.cluster.agent("bank").call("pay", amount=amount)

    @muster.action(retries=9, backoff=muster.Backoff(first_s=10.0, max_s=10.0))
    async def step(self, amount: int) -> None:
        await self.cluster.agent("bank").call("pay", amount=amount)

    @muster.action
    def undo(self, error: str) -> None:
        self.state.lines.append(error)

    failures = {step: undo}  # noqa: RUF012 (as in the manual)


def planned_of(cluster):
    [entry] = [e for e in cluster._store.applied.read(List(STATES)).entries if "shop" in e.key]
    return planned_in("shop", SAVED_STATES.decode(entry.value))


async def test_retry_on_puts_a_job_once_its_queue_has_capacity(autojump_clock):
    async with Cluster(Shop, Mails) as cluster:
        mails = cluster.queue("mails")
        await mails.put(0)
        await cluster.agent("shop").call(Shop.do_later, "mail")
        await cluster.advance(1.0)
        await (await anext(mails.work())).done()
        await cluster.advance(30.0)
        assert (await mails.view()).counts["waiting"] == 1


@pytest.mark.parametrize("name", ["pay", "pay_once"])
async def test_only_an_operator_repeats_an_action_whose_call_has_failed(name, autojump_clock):
    async with Cluster(Shop, Bank) as cluster:
        await cluster.agent("shop").call(Shop.do_later, name)
        await cluster.advance(1.0)
        await cluster.agent("bank").call(Bank.open)
        await cluster.kill_host()
        await cluster.advance(600.0)
        assert cluster.state("bank").lines == ["open"]
        [planned] = planned_of(cluster)
        await cluster.agent("shop").call(RETRY, ids=[planned.id])
        await cluster.advance(1.0)
        assert cluster.state("bank").lines == ["open", "paid"]


@pytest.mark.parametrize("amount", [1, 2])
async def test_a_failed_or_refused_call_ends_a_step_at_once(amount, autojump_clock):
    async with Cluster(Shop, Bank) as cluster:
        await cluster.agent("shop").call(Shop.do_later, "step", amount)
        await cluster.advance(0.001)
        assert len(cluster.state("shop").lines) == 1
