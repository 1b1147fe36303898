"""Durable turns with a model and a bank, under each kind of fault. Their ledgers are the judge.

Each customer streams one complaint after the other. Some leave in the middle of a stream, and come
back through another host. Others never come back.
"""

import contextlib
import functools
import itertools
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import muster
from acceptance.refunds.services import Services
from hostkit import faults
from hostkit.waiting import until

DESK = Path(__file__).parent / "refunds/desk.py"
CUSTOMERS = 16
ITEMS = ("tea", "milk", "voucher")
BALLAST_BYTES = 200 * 2**20
"""Most of the smallest limit of a store."""


class Customers:
    def __init__(self, lab, cluster):
        self.clients = [lab.enter_context(host.client()) for host in cluster]
        self.rng = lab.random
        self.texts = {}
        """The text that each order's customer has read, after all rewinds. None if they left."""
        self.ended_at = {}
        self.rewinds = self.returns = 0
        self.stops = threading.Event()

    def run(self, customer):
        for number in itertools.takewhile(lambda _: not self.stops.is_set(), itertools.count()):
            order = f"{customer}-{number}"
            self.texts[order] = self.complain(f"c{customer}-{number // 10}", order)

    def complain(self, key, order):
        """A customer repeats the request until it has begun, as after any error of a web server."""
        while True:
            request = self.rng.choice(self.clients).agent("desk", key, timeout_s=40).request(order)
            leaves_after = self.rng.randrange(1, 14) if self.rng.random() < 0.2 else None
            items = []
            try:
                with contextlib.closing(request.stream("complain", order=order)) as stream:
                    for item in itertools.islice(stream, leaves_after):
                        self.apply(item, items)
            except muster.Refused as refused:
                if refused.reason != "not-saved":
                    raise
                time.sleep(0.5)  # the store is full
            except (muster.OutcomeUnknown, muster.TimedOut, muster.NotQuorate, muster.Unreachable):
                pass
            else:
                if leaves_after is None:
                    self.ended_at[order] = time.time()
                    return "".join(items)
                if self.rng.random() < 0.5:
                    return None
            self.returns += 1

    def apply(self, item, items):
        if isinstance(item, muster.Rewind):
            del items[item.keep :]
            self.rewinds += 1
        else:
            items.append(item)


def add_ballast(cluster, client, url):
    cluster.run(f"muster run {DESK} --name ballast --env SERVICES_URL={url}")
    cluster.run("muster stop ballast")
    entries = {str(number): "x" * 250_000 for number in range(2)}
    agents = range(BALLAST_BYTES // 500_000)
    lines = (json.dumps({"key": str(key), "state": {}, "entries": entries}) for key in agents)
    client.states.import_lines("ballast", lines)
    cluster.run("muster store limit 256MiB")


def fill_store(client):
    """Add keys until not even a small one fits."""
    for size in (250_000, 10_000, 400):
        with pytest.raises(muster.MusterError, match="full"):  # noqa: PT012 (which put is unknown)
            for number in range(1_000):
                client.kv.put(f"filler/{size}/{number}", bytes(size))


def judge(services, customers, exported):
    saved = {order: entry for agent in exported for order, entry in agent["entries"].items()}
    saved = {order: entry for order, entry in saved.items() if order.isprintable()}
    orders = sorted(customers.texts)
    assert sorted(order for agent in exported for order in agent["state"]["orders"]) == orders
    assert services.bank.paid == {(order, item): 1 for order in orders for item in ITEMS}
    payments = list(services.bank.payments.values())
    for order in orders:
        text = saved[order]["text"]
        assert [payments[each] for each in saved[order]["payments"]] == [(order, i) for i in ITEMS]
        assert text in map("".join, itertools.permutations(services.answers[order], 2))
        assert customers.texts[order] in (None, text)
        times, stages = zip(*sorted(services.requests[order]), strict=True)
        assert list(stages) == sorted(stages), f"a finished step of {order} ran again"
        assert times[-1] < customers.ended_at.get(order, time.time())


@pytest.mark.timeout(1_800)
def test_each_payment_is_made_once_and_each_stream_equals_its_saved_answer(lab):
    services = lab.enter_context(Services(lab.address, lab.random))
    cluster = lab.namespaces()
    customers = Customers(lab, cluster)
    releases = itertools.count()

    def deploy(options=""):
        variables = f"--env SERVICES_URL={services.url} --env RELEASE={next(releases)}"
        cluster.run(f"muster run {DESK} --replace {variables} {options}", timeout_s=180)

    def progress(turns=CUSTOMERS):
        count = len(customers.texts) + turns
        until(lambda: len(customers.texts) >= count or any(r.done() for r in runs), "no turns", 180)

    def harm(fault):
        with fault(lab.random.choice([cluster.leader(), lab.random.choice(cluster)])):
            progress(2 * CUSTOMERS)
        cluster.await_healthy()

    def fill(tighten, loosen):
        tighten()
        time.sleep(5)  # each turn runs into the limit
        loosen()

    troubles = [
        lambda: harm(faults.POWER_CUT),
        lambda: harm(faults.PARTITION),
        lambda: fill(lambda: deploy("--quota 1KiB"), deploy),
    ]
    if lab.size(short=False, soak=True):
        client = customers.clients[0]
        add_ballast(cluster, client, services.url)
        empty = functools.partial(cluster.run, "muster kv del --prefix filler/")
        troubles.append(lambda: fill(lambda: fill_store(client), empty))
    deploy()
    with ThreadPoolExecutor(CUSTOMERS) as pool:
        runs = [pool.submit(customers.run, customer) for customer in range(CUSTOMERS)]
        try:
            for count, trouble in enumerate(itertools.cycle(troubles)):
                if count >= len(troubles) and len(customers.texts) >= lab.size(100, 1_000):
                    break
                progress(lab.size(1, 10) * CUSTOMERS)
                assert not any(run.done() for run in runs), [r.result() for r in runs if r.done()]
                trouble()
        finally:
            customers.stops.set()
    for run in runs:
        run.result()

    def export():
        agents = [json.loads(line) for line in customers.clients[0].states.export_lines("desk")]
        return (
            not any(p["action"] == "muster.tried" for a in agents for p in a["planned"]) and agents
        )

    judge(services, customers, until(export, "the turns without a customer have not ended"))
    left = sum(text is None for text in customers.texts.values())
    repeated = len(services.bank.requests) - len(services.bank.payments)
    lab.report(
        f"{len(customers.texts)} turns under {count} faults and {services.busy} answers of 429: "
        f"{len(services.bank.payments)} payments, {repeated} repeated with their keys; "
        f"{customers.rewinds} rewinds, {customers.returns} repeated requests, {left} left for good"
    )
    assert min(repeated, left, customers.rewinds) > 0, "the faults have hit nothing"
