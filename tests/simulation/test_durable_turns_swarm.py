"""Durable turns under seeded faults, in virtual time. A bank's ledger is the judge.

Hosts die at random moments and in random saves, callers leave, steps fail, new code comes, and the
quota fills up. An operator retries the turns that are parked.
"""

import asyncio
import contextlib
import itertools
import json
import random
from collections import defaultdict
from collections.abc import AsyncIterator

import msgspec
import pytest
import trio

import muster
from muster.runtime.asyncio_actions import in_trio
from muster.testing import Cluster
from muster_protocol.agents.planned import RETRY
from testkit.bank import Bank

STAGES = {"ask": 0, "tea": 1, "milk": 1, "voucher": 2}
"""Each step needs the results of all earlier stages."""


class State(msgspec.Struct):
    orders: list[str] = []
    notes: int = 0


class World:
    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.bank = Bank()
        self.stages = defaultdict(list)
        self.answers = itertools.count()
        self.is_calm = False

    async def serve(self, order: str, item: str) -> int:
        """The model's answer differs each time, and that of the bank does not."""
        self.stages[order].append(STAGES[item])
        is_model = item == "ask"
        result = next(self.answers) if is_model else self.bank.pay(muster.step_key(), (order, item))
        await in_trio(trio.sleep, self.rng.choice((0.0, 0.5, 3.0, 8.0)))
        if self.rng.random() < 0.15 and not self.is_calm:
            raise ConnectionError("status 429")
        return result


def desk(world):
    class Desk(muster.Agent):
        keyed = True
        state: State

        @muster.action(durable=True, retries=2, timeout_s=1_000)
        async def complain(self, order: str) -> AsyncIterator[int]:
            def step(item):
                return muster.step(item, world.serve, order, item)

            notes = self.state.notes
            items = [await step("ask")]
            yield items[-1]
            items.append(next(world.answers))  # as a token of an interrupted model would be
            yield items[-1]
            for payment in (
                *await asyncio.gather(step("tea"), step("milk")),
                await step("voucher"),
            ):
                items.append(payment)
                yield payment
            self.state = State([*self.state.orders, order], notes)
            self.entries[order] = items

        @muster.action
        def note(self) -> None:
            self.state.notes += 1

    return Desk


async def read(cluster, key, order):
    """The items of a request, after all rewinds."""
    items = []
    async for item in cluster.agent("desk", key).request(order).stream("complain", order=order):
        if isinstance(item, muster.Rewind):
            del items[item.keep :]
        else:
            items.append(item)
    return items


async def complain(cluster, world, key, order, streams):
    while order not in streams:
        with trio.move_on_after(world.rng.choice((2.0, 10.0, 1_000.0))):
            try:
                streams[order] = await read(cluster, key, order)
            except muster.Refused as refused:
                if refused.reason not in ("gave-up", "not-saved"):
                    raise
            except (muster.OutcomeUnknown, muster.TimedOut):
                pass
        await trio.sleep(world.rng.uniform(0, 20))


async def exported(cluster):
    return [json.loads(line) async for line in cluster.states.export_lines("desk")]


async def retry_parked(cluster):
    for agent in await exported(cluster):
        tried = [each["params"] for each in agent["planned"] if each["action"] == "muster.tried"]
        if ids := [each["id"] for each in tried if 0 < each["tries"] <= each["failures"]]:
            with contextlib.suppress(muster.Refused, muster.OutcomeUnknown, muster.TimedOut):
                await cluster.agent("desk", agent["key"]).call(RETRY, ids=ids)


async def harm(cluster, world, notes):
    rng = world.rng
    match rng.choice(("kill", "save", "deploy", "full", "note")):
        case "kill":
            await cluster.kill_host()
        case "save":
            cluster.kill_host_at_save(rng.randint(1, 6), is_saved=rng.random() < 0.5)
        case "deploy":
            await cluster.replace(desk=desk(world))
        case "full":
            [program] = (await cluster.states.usage()).programs
            await cluster.set_quota("desk", max(1, int(program.stored_bytes * rng.uniform(0.8, 1))))
            await trio.sleep(rng.uniform(1, 15))
            await cluster.set_quota("desk", 0)
        case "note":
            with contextlib.suppress(muster.Refused):
                await cluster.agent("desk", "0", timeout_s=3_000).call("note")
                notes.append(True)


async def run(seed, turns):
    world = World(seed)
    streams = {}
    notes = []
    orders = {str(number): str(number % (turns // 3)) for number in range(turns)}
    async with Cluster(desk(world)) as cluster:
        await cluster.agent("desk", "0").call("note")
        async with trio.open_nursery() as nursery:
            for order, key in orders.items():
                nursery.start_soon(complain, cluster, world, key, order, streams)
            for round_ in itertools.takewhile(lambda _: len(streams) < turns, itertools.count()):
                await trio.sleep(world.rng.uniform(0, 25))
                await retry_parked(cluster)
                world.is_calm = round_ > 25
                assert round_ < 200, "turns are stuck"
                if not world.is_calm:
                    with contextlib.suppress(muster.OutcomeUnknown):
                        await harm(cluster, world, notes)
        cluster.kill_host_at_save(0)
        agents = await exported(cluster)
    saved = {order: items for agent in agents for order, items in agent["entries"].items()}
    payments = list(world.bank.payments.values())
    assert sorted(order for agent in agents for order in agent["state"]["orders"]) == sorted(orders)
    assert sum(agent["state"]["notes"] for agent in agents) > len(notes)
    assert world.bank.paid == {(order, item): 1 for order in orders for item in [*STAGES][1:]}
    for order in orders:
        assert streams[order] == saved[order]
        assert [payments[each] for each in saved[order][2:]] == [(order, i) for i in [*STAGES][1:]]
        assert world.stages[order] == sorted(world.stages[order]), "a finished step ran again"


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(2, 84))]
)
async def test_each_payment_is_made_once_and_each_stream_is_saved(autojump_clock, seed):
    await run(seed, turns=12)
