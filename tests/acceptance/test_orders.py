"""Take orders while hosts die, and compare the orders with the ledger of their payment service.

The agent is `examples/orders.py`. Each order has a price of its own, so the ledger shows which one
was paid.
"""

import random
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from acceptance.payments import PaymentService
from hostkit import faults
from hostkit.waiting import until

ORDERS = Path(__file__).parents[2] / "examples" / "orders.py"
AGENT = """
import asyncio
import json
import os
import urllib.error
import urllib.request

import muster
import orders


def ask(key, amount):
    body = json.dumps({"key": key, "amount": amount}).encode()
    try:
        urllib.request.urlopen(os.environ["PAYMENTS"], body, timeout=2.0).close()
    except urllib.error.HTTPError as error:
        if error.code == 402:
            raise muster.Refused("payment", error.read().decode()) from error
        raise


async def payment(key, amount):
    await asyncio.to_thread(ask, key, amount)


orders.payment = payment


class Shop(orders.Orders):
    keyed = True

    @muster.action(retries=4, backoff=muster.Backoff(first_s=0.5, max_s=4.0))
    async def charge(self):
        await super().charge()
"""
"""The example with this service. It gives up a payment sooner, so that the test ends."""

EXPENSIVE = 1_000
"""Added to the price of orders that a person has to approve."""


def price(order):
    return order + (EXPENSIVE if order % 7 == 0 else 0)


def place(host, order):
    with host.client() as client:
        agent = client.agent("orders", str(order), timeout_s=60.0)
        agent.call("place", item="tea", price=price(order))
        if price(order) > EXPENSIVE:
            agent.call("approve")


def wrongly_paid(statuses, charged, refunded):
    """A shipped order must be paid once. A cancelled one must not be paid, or be refunded."""
    for order, status in statuses.items():
        keys = {key for key, amount in charged.items() if amount == price(order)}
        if len(keys) > 1 or len(keys - refunded) != (status == "shipped"):
            yield f"order {order} is {status!r}; charged: {keys}, refunded: {keys & refunded}"


def test_each_order_ends_and_is_paid_once_or_not_at_all(lab):
    count, kills = lab.size((30, 2), (200, 20))
    orders = range(1, 1 + count)
    service = lab.enter_context(PaymentService(lab.address, random.Random(lab.random.random())))
    cluster = lab.namespaces()
    (shop := lab.shared / "orders").mkdir()
    shutil.copy(ORDERS, shop)
    (shop / "agent.py").write_text(AGENT)
    cluster.run(f"muster run {shop} --env PAYMENTS={service.url}")

    with ThreadPoolExecutor(8) as pool:
        for number in range(kills):
            victim = lab.random.choice(cluster)
            some = orders[number::kills]
            placing = pool.map(place, lab.random.choices(cluster.without(victim), k=count), some)
            time.sleep(lab.random.uniform(0.0, 2.0))  # the host may die in any step
            with faults.POWER_CUT(victim):
                list(placing)
            cluster.await_healthy()

    statuses = {}

    def have_ended():
        for order in orders:  # reading the saved state wakes no agent
            statuses[order] = client.call("programs.state", name=f"orders/{order}").state["status"]
        return all(status.startswith(("shipped", "cancelled")) for status in statuses.values())

    with cluster[0].client() as client:
        until(have_ended, "an order is stuck", 300)
    assert not list(wrongly_paid(statuses, service.charged, service.refunded))
    assert "shipped" in statuses.values()
    assert service.charged.keys() & service.refunded
