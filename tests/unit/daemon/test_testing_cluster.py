"""The cluster for tests of agents: their states, dead hosts, and calls between them."""

# ruff: noqa: RUF012 (what an agent declares is only read)

import asyncio
import contextlib
import doctest
import functools
import time

import msgspec
import pytest
import trio

import muster
import muster.testing.cluster
from muster.client.errors import BadRequest, NotFound
from muster.runtime.asyncio_actions import in_trio
from muster.testing import Cluster, simulate
from muster_protocol.errors import UsageError

# These agents record their calls outside their state, so that the record outlives a host.
pytestmark = pytest.mark.filterwarnings("ignore::muster.testing.UnsavedDataWarning")


class Order(msgspec.Struct):
    item: str = ""


class OrderState(msgspec.Struct):
    status: str = "new"


class StockState(msgspec.Struct):
    sold: int = 0


charged = []


@muster.action(name="Place", params=Order)
def place(state, params, context):
    state.status = "placed"
    return state, (muster.Schedule(muster.Invoke("Charge", {"item": params.item}), 60.0),)


@muster.action(name="Charge", params=Order, retries=3)
async def charge(state, params, context):
    charged.append(context.call_id)
    await Orders.pay()
    await context.cluster.agent("shelf").call("Sell")
    return {"item": params.item}


@muster.action(name="Charged", params=Order)
def keep(state, params, context):
    state.status = "charged"
    return state, (muster.Emit("order.item.charged", {"item": params.item}),)


class Orders(muster.Agent):
    keyed = True
    pay = trio.lowlevel.checkpoint
    state_schema = OrderState
    actions = (place, charge)
    outcomes = {"Charge": keep}


@muster.action(name="Sell")
def sell(state, params, context):
    state.sold += 1
    return state, (context.reply(state.sold),)


class Stock(muster.Agent):
    state_schema = StockState
    actions = (sell,)


@muster.action(name="Sell", retries=3)
async def sell_and_fail(state, params, context):
    sold = await context.cluster.agent("shelf").call("Sell")
    charged.append(sold)
    if len(charged) < 4:
        raise OSError("try again")
    return sold


class Shop(muster.Agent):
    actions = (sell_and_fail,)


class ShopWithSteps(Shop):
    failures = {"Sell": place}


@muster.action(name="Pay", params=Order, retries=1)
async def pay(state, params, context):
    await context.cluster.agent("shelf").call("Sell")
    if params.item == "piano":
        raise muster.Refused("money", "nobody can pay that")


@muster.action(name="Ship", retries=1)
async def ship(state, params, context):
    await context.cluster.agent("shelf").call("Sell")


@muster.action(name="Reserve", params=Order)
def reserve(state, params, context):
    state.status += f" {params.item}"
    return state, (context.reply(params.item),)


class Shelf(muster.Agent):
    state_schema = OrderState
    actions = (reserve,)


@muster.action(name="Reserve", retries=1)
async def reserve_all(state, params, context):
    charged.append("")
    for item in ("tea",) if len(charged) == 1 else ("milk", "tea"):
        assert await context.cluster.agent("shelf").call("Reserve", item=item) == item
    if len(charged) == 1:
        raise OSError("try again")


class Reserving(muster.Agent):
    actions = (reserve_all,)
    failures = {"Reserve": ship}


class Chain(muster.Agent):
    actions = (pay,)
    outcomes = {"Pay": ship}
    failures = {"Pay": ship}


def test_the_example_in_the_docstring_works():
    result = doctest.testmod(muster.testing.cluster)
    assert result.attempted > 5
    assert result.failed == 0


@pytest.mark.parametrize("is_saved", [False, True])
@pytest.mark.parametrize("number", [1, 2, 3])
def test_an_order_is_charged_whichever_save_its_host_dies_in(number, is_saved):
    charged.clear()

    async def scenario():
        async with Cluster(Orders, shelf=Stock) as cluster:
            cluster.kill_host_at_save(number, is_saved=is_saved)
            await cluster.agent("orders", "7").call("Place", item="tea")
            await cluster.advance(100.0)
            check(cluster)

    simulate(scenario)


def check(cluster):
    assert cluster.deaths == 1
    assert cluster.state("orders", "7").status == "charged"
    assert cluster.state("shelf").sold == 1
    assert len({*charged}) == 1


@pytest.mark.parametrize("shop", [Shop, ShopWithSteps])
def test_a_call_is_done_once_although_its_action_is_tried_four_times(shop):
    charged.clear()

    async def scenario():
        async with Cluster(shop=shop, shelf=Stock) as cluster:
            assert await cluster.agent("shop").call("Sell") == 1
            assert charged == [1, 1, 1, 1]
            assert cluster.state("shelf").sold == 1

    simulate(scenario)


def test_a_further_try_of_a_step_may_make_its_calls_in_another_order():
    charged.clear()

    async def scenario():
        async with Cluster(shop=Reserving, shelf=Shelf) as cluster:
            await cluster.agent("shop").call("Reserve")
            assert cluster.state("shelf").status == "new tea milk"

    simulate(scenario)


@pytest.mark.parametrize("dies", [False, True])
@pytest.mark.parametrize("item", ["tea", "piano"])
def test_each_step_of_a_chain_makes_its_own_calls(item, dies):
    async def scenario():
        async with Cluster(chain=Chain, shelf=Stock) as cluster:
            if dies:
                cluster.kill_host_at_save(5)
            with contextlib.suppress(muster.Refused, muster.OutcomeUnknown):
                await cluster.agent("chain").call("Pay", item=item)
            await cluster.advance(50.0)
            assert cluster.state("shelf").sold == 2

    simulate(scenario)


@pytest.mark.parametrize("is_called", [False, True])
def test_a_host_dies_during_an_action(monkeypatch, is_called):
    """A test can say so, or the fake of a service can do it."""
    charged.clear()

    async def scenario():
        async with Cluster(Orders, shelf=Stock) as cluster:
            if is_called:
                dying = [cluster.kill_host, trio.lowlevel.checkpoint]
                monkeypatch.setattr(Orders, "pay", lambda: dying.pop(0)())
            else:
                cluster.kill_host_during("Charge")
            await cluster.agent("orders", "7").call("Place", item="tea")
            await cluster.advance(100.0)
            check(cluster)
            assert len(charged) == 2
            assert [signal.data for signal in cluster.emitted] == [{"item": "tea"}]

    simulate(scenario)


def test_a_cluster_refuses_calls_as_a_real_one():
    async def scenario():
        async with Cluster(Orders) as cluster:
            with pytest.raises(NotFound, match="no agent 'stock'"):
                await cluster.agent("stock").call("Sell")
            with pytest.raises(BadRequest, match="orders/anna"):
                await cluster.agent("orders").call("Place")
            with pytest.raises(BadRequest, match="has no action 'Sell'"):
                await cluster.agent("orders", "7").call("Sell")

    simulate(scenario)


@pytest.mark.parametrize(
    ("arm", "why"),
    [
        (lambda cluster: cluster.kill_host_during("Chrage"), "no host has died during Chrage"),
        (lambda cluster: cluster.kill_host_at_save(3), "in save 4: there were 1"),
    ],
)
def test_a_test_fails_if_its_host_does_not_die(arm, why):
    async def scenario():
        async with Cluster(Stock) as cluster:
            arm(cluster)

    with pytest.raises(UsageError, match=why):
        simulate(scenario)


def test_a_cluster_takes_classes():
    with pytest.raises(UsageError, match="give it the class Stock"):
        Cluster(Stock())


class NewStock(muster.Agent):
    state_schema = OrderState
    actions = (sell,)

    def migrate(self, old):
        return {"status": f"sold {old['sold']}"} if old["sold"] < 2 else old


def test_a_new_version_takes_the_saved_state_or_is_refused():
    async def scenario():
        async with Cluster(Stock) as cluster:
            await cluster.agent("stock").call("Sell")
            await cluster.agent("stock").call("Sell")
            with pytest.raises(UsageError, match="does not know 'sold'"):
                await cluster.replace(stock=NewStock)
            assert await cluster.agent("stock").call("Sell") == 3
        async with Cluster(Stock) as cluster:
            await cluster.agent("stock").call("Sell")
            await cluster.replace(stock=NewStock)
            assert cluster.state("stock").status == "sold 1"

    simulate(scenario)


@muster.action(name="Wait")
async def wait(state, params, context):
    await trio.sleep(3.5)
    return "done"


@muster.action(name="Ask", timeout_s=1.0, retries=3, backoff=muster.Backoff(first_s=0.0))
async def ask(state, params, context):
    return await context.cluster.agent("waiter").call("Wait")


class Waiter(muster.Agent):
    actions = (wait, ask)


async def test_an_agent_repeats_a_call_that_it_has_just_given_up(autojump_clock):
    async with Cluster(Waiter, asker=Waiter) as cluster:
        assert await cluster.agent("asker").call("Ask") == "done"


class Mails(muster.Queue):
    pass


def test_a_worker_gets_the_jobs_of_a_queue_also_after_the_death_of_its_host():
    async def scenario():
        async with Cluster(Mails) as cluster:
            mails = cluster.queue("mails")
            number = await mails.put("anna")
            jobs = mails.work()
            job = await anext(jobs)
            await cluster.kill_host()
            await job.done("sent")
            await mails.put("bob", in_s=60)
            assert (await anext(jobs)).data == "bob"
            jobs.stop()
            assert [job async for job in jobs] == []
            assert await mails.result(number) == "sent"
            assert (await mails.view()).counts["done"] == 2

    simulate(scenario)


def test_a_scenario_that_uses_asyncio_is_told_that_it_runs_on_trio():
    async def gathers():
        async with Cluster(Orders):
            await asyncio.sleep(1)

    with pytest.raises(RuntimeError) as raised:
        simulate(gathers)
    assert "a scenario runs on trio" in raised.value.__notes__[0]


def test_a_constructor_without_super_and_an_action_that_yields_name_their_fix():
    class Model(muster.Agent):
        def __init__(self, **_options):
            self.model = "large"

    with pytest.raises(UsageError, match=r"Model.__init__ must .* call super"):
        Model().action("anything")
    with pytest.raises(UsageError, match="an action cannot yield"):

        class Chat(muster.Agent):
            @muster.action
            def say(self):
                yield "token"


def test_an_async_action_that_loses_an_attribute_warns_once(caplog):
    class Embedder(muster.Agent):
        @functools.cached_property
        def model(self):
            return "large"

        @muster.action
        async def embed(self) -> str:
            return self.model

    async def scenario():
        async with Cluster(Embedder) as cluster:
            return [await cluster.agent("embedder").call("embed") for _ in range(3)]

    assert simulate(scenario) == ["large"] * 3
    (message,) = caplog.messages
    assert message.startswith("action embed is async, so its change of self.model is lost")


def test_the_clock_waits_for_a_task_of_an_action_whose_other_task_waits_in_trio():
    class Busy(muster.Agent):
        @muster.action
        async def work(self) -> str:
            waiting = asyncio.create_task(in_trio(trio.sleep_forever))
            await in_trio(trio.sleep, 1)
            time.sleep(0.02)  # noqa: ASYNC251 (work that keeps the loop busy)
            waiting.cancel()
            return "done"

    async def scenario():
        async with Cluster(Busy) as cluster:
            return await cluster.agent("busy").call("work"), cluster.clock.now()

    assert simulate(scenario) == ("done", 1)


def test_the_clock_waits_for_a_cancelled_action_whose_earlier_call_never_ends():
    clocks, ended_at = [], []

    class Busy(muster.Agent):
        @muster.action(timeout_s=1)
        async def work(self) -> None:
            waiting = asyncio.create_task(in_trio(trio.sleep_forever))
            try:
                await asyncio.shield(waiting)
            finally:
                await in_trio(trio.sleep, 0)
                await asyncio.sleep(0.02)
                ended_at.append(clocks[0].now())
                waiting.cancel()

    async def scenario():
        async with Cluster(Busy) as cluster:
            clocks.append(cluster.clock)
            with pytest.raises(muster.MusterError):
                await cluster.agent("busy").call("work")

    simulate(scenario)
    assert ended_at == [1]


def test_a_task_that_polls_does_not_hold_the_clock():
    class Busy(muster.Agent):
        @muster.action
        async def work(self) -> None:
            waiting = asyncio.create_task(in_trio(trio.sleep, 1))
            while not waiting.done():  # noqa: ASYNC110 (as some libraries do)
                await asyncio.sleep(0)

    async def scenario():
        async with Cluster(Busy) as cluster:
            await cluster.agent("busy").call("work")
            return cluster.clock.now()

    assert simulate(scenario) == 1
