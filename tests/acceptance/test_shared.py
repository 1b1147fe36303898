"""Cut six hosts into three groups while all write shared data, and compare what they have then.

`testkit.shared_ledger` has all writes, and says what is missing or back.
"""

import contextlib
import random
import shutil
import time

import pytest

from hostkit import faults
from hostkit.host import Service
from hostkit.visitor import Visitor
from hostkit.waiting import until
from muster_protocol.control.shared import PARTS_MAX
from muster_protocol.errors import MusterError
from muster_protocol.shared.entries import LOG_BYTES_MAX
from muster_protocol.shared.values import VALUE_BYTES_MAX
from testkit.shared_ledger import Ledger, Write

pytestmark = pytest.mark.needs("libfaketime")

now = time.monotonic
MONTH_S = 30 * 86_400.0
PARTS = 50
KEYS = 10
OLD, OLD_REMOVED = 10_000, 300
"""Elements that are there before the month, and how many of them are removed in it."""


def random_write(rng, text, low, high):
    """A request, the places that it changes, and what is there afterwards."""
    at = rng.uniform(low, high)
    kind = rng.choice(("set", "set", "map", "value", "counter"))
    if kind == "counter":
        key = f"visits{int(at * KEYS)}"
        if low and at < 0.5:
            return "shared.remove", {"key": key}, [(kind, key, "")], None
        amount = rng.randint(-5, 20)
        return "shared.count", {"key": key, "amount": amount}, [(kind, key, "")], str(amount)
    if kind == "value":
        key, part = f"door{int(at * PARTS)}", ""
    else:
        key, part = f"{kind}{rng.randrange(KEYS)}", f"part{int(at * PARTS)}"
    place = (kind, key, part)
    if rng.random() < 0.6:
        value = "" if kind == "set" else text
        return "shared.put", {"key": key, "type": kind, "parts": {part: value}}, [place], value
    if part and rng.random() < 0.95:
        return "shared.remove", {"key": key, "parts": [part]}, [place], None
    every = [(kind, key, f"part{each}" if part else "") for each in range(PARTS if part else 1)]
    return "shared.remove", {"key": key}, every, None


@contextlib.contextmanager
def writing(ledger, hosts, low, high, *, side=None, suffix=""):
    """Each of these hosts writes, adds, counts, removes and deletes, ten times a second.

    `low`, `high`: which part of all places they use, so that many are left alone after a while.
    `side`: the hosts that they can reach; by default, each other.
    """
    names = frozenset(host.name for host in side or hosts)

    def writer(name, client):
        rng = random.Random(f"{name} {low}")

        def send(text):
            method, fields, places, value = random_write(rng, text, low, high)
            began, is_sure = now(), True
            try:
                client.call(method, **fields)
            except MusterError:
                is_sure = False
            write = Write(name, names, value, began, now(), is_sure)
            for place in places:
                ledger.writes[place].append(write)

        return Visitor(send, errors=())

    with contextlib.ExitStack() as stack:
        for host in hosts:
            stack.enter_context(writer(host.name + suffix, stack.enter_context(host.client(20.0))))
        yield


def change_old(ledger, cluster, host, numbers, *, remove=False):
    """Add these elements to a set of which most are never touched again, or remove them."""
    everybody = frozenset(each.name for each in cluster)
    for at in range(0, len(numbers), PARTS_MAX):
        parts = [f"192.0.2.{each}" for each in numbers[at : at + PARTS_MAX]]
        began = now()
        if remove:
            host.call("shared.remove", key="old", parts=parts)
        else:
            host.call("shared.put", key="old", type="set", parts=dict.fromkeys(parts, ""))
        write = Write(host.name, everybody, None if remove else "", began, now())
        for part in parts:
            ledger.writes["set", "old", part].append(write)


def fill_log(host):
    """Write more than hosts remember as single changes, so that who lacks it needs a repair."""
    for number in range(LOG_BYTES_MAX // VALUE_BYTES_MAX + 1):
        host.call(
            "shared.put", key="photo", type="value", parts={"": f"{number:{VALUE_BYTES_MAX}}"}
        )
    host.call("shared.remove", key="photo")


def content(host):
    """All shared data of a host, by place."""
    found = {}
    with host.client() as client:
        for row in client.call("shared").keys:
            if row.type in ("value", "counter"):
                found[row.type, row.key, ""] = row.text
                continue
            for item in client.stream("shared.read", key=row.key, type=row.type):
                found.update({(row.type, row.key, part): text for part, text in item.parts.items()})
    return found


def await_equal(ledger, hosts):
    """Wait until none of these hosts lacks anything that another one has, and note it."""
    names = {host.name for host in hosts}

    def are_equal():
        replies = [host.call("shared") for host in hosts]
        if any(names & {x.name for x in y.lags} or y.keys != replies[0].keys for y in replies):
            return False
        first, *others = map(content, hosts)
        return all(each == first for each in others)

    until(are_equal, f"{hosts} are not equal")
    ledger.level(now(), names)


def start_daemon(host):
    host.start(Service.DAEMON)
    until(lambda: host.node.query(lambda x: x.call("shared")), f"{host} does not answer")


def test_all_writes_meet_after_a_month_away_a_split_and_an_old_disk(lab):
    settings = {"agents": {"shared": True}}
    cluster = lab.namespaces(6, services=[Service.DAEMON], has_clocks=True, settings=settings)
    n1, n2, n3, n4, n5, n6 = cluster
    ledger = Ledger()
    first_s, split_s = lab.size((10, 16), (20, 300))  # the hosts write in each sleep below

    with writing(ledger, cluster, 0.0, 0.7):
        change_old(ledger, cluster, n1, range(OLD))
        time.sleep(first_s)
    await_equal(ledger, cluster)

    # n6 goes on alone, and crashes in the middle of its writes. A month passes.
    n6.isolate()
    with writing(ledger, cluster.without(n6), 0.2, 0.8):
        with writing(ledger, [n6], 0.2, 0.8):
            time.sleep(first_s)
            n6.kill(Service.DAEMON)
        for host in cluster:
            host.clock.set(MONTH_S)
        change_old(ledger, cluster, n2, range(OLD_REMOVED), remove=True)
        fill_log(n2)
    await_equal(ledger, cluster.without(n6))

    # In the middle of a split, n6 comes back, and n4 gets an old copy of its disk.
    lab.lan.split((1, 2), (3, 4), (5, 6))
    with (
        writing(ledger, [n1, n2], 0.4, 1.0),
        writing(ledger, [n3], 0.4, 1.0, side=[n3, n4]),
        writing(ledger, [n5], 0.4, 1.0, side=[n5, n6]),
    ):
        with writing(ledger, [n4], 0.4, 1.0, side=[n3, n4]):
            time.sleep(split_s / 4)
            with faults.hung(Service.DAEMON)(n4):
                old = shutil.copytree(n4.state, lab.work / "old")
            fill_log(n4)
            time.sleep(split_s / 4)
        start_daemon(n6)
        until(lambda: "n3" not in {x.name for x in n4.call("shared").lags}, "n3 lacks something")
        n4.kill(Service.DAEMON)
        shutil.rmtree(n4.state)
        old.rename(n4.state)
        start_daemon(n4)
        with (
            writing(ledger, [n4], 0.4, 1.0, side=[n3, n4], suffix=" again"),
            writing(ledger, [n6], 0.4, 1.0, side=[n5, n6]),
        ):
            time.sleep(split_s / 2)

    assert content(n1) != content(n3) != content(n5), "the split has separated nothing"
    for host in cluster:
        host.reconnect()
    await_equal(ledger, cluster)
    wrong, checked = ledger.faults(content(n1))
    lab.report(f"{checked} of {len(ledger.writes)} places were judged")
    assert not wrong
    assert checked > OLD

    for row in n1.call("shared").keys:
        n1.call("shared.remove", key=row.key)
    await_equal(ledger, cluster)
    assert not content(n6)
