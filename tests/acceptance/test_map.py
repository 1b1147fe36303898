"""Run a batch while two of five hosts die, and check futures and calls against a ledger.

Each call appends its input, its host and a random number to a file, and returns that number. The
calls of the second half wait for the kills, so each host dies with work.
"""

import collections
import os
import time
from concurrent.futures import wait

import pytest

from hostkit.cluster import each
from hostkit.host import Host, Service
from hostkit.waiting import TIMEOUT_S, until


def calls_in(ledger):
    lines = ledger.read_text().split("\n")[:-1]
    return [(int(number), host, nonce) for number, host, nonce in map(str.split, lines)]


@pytest.mark.parametrize(
    ("count", "cpu_s"), [(10_000, 0.0), pytest.param(200, 1.0, marks=pytest.mark.soak)]
)
def test_each_future_gets_the_result_of_one_call_once(lab, count, cpu_s):
    """The second half of a batch must have a chunk for each host."""
    cluster = lab.namespaces(5)
    cluster.run(f"mkdir {lab.shared}/pool && muster run --pool {lab.shared}/pool --processes 1")
    home = cluster.named(cluster.run("muster where pool.queue").split()[0])
    second, *_, own = cluster.without(home)
    killed = {home.name, second.name}
    ledger, gate = lab.shared / "ledger", lab.shared / "gate"
    ledger.touch()

    def square(number):
        nonce = os.urandom(8).hex()
        with ledger.open("a") as file:
            file.write(f"{number} {os.environ['MUSTER_NODE']} {nonce}\n")
        while number >= count // 2 and not gate.exists():
            time.sleep(0.05)  # between two polls
        ends = time.process_time() + cpu_s
        while time.process_time() < ends:
            sum(range(10_000))
        return number * number, nonce

    def are_at_gate():
        return killed <= {host for number, host, _ in calls_in(ledger) if number >= count // 2}

    client = lab.enter_context(own.client())
    pool = client.executor("pool")
    lab.callback(pool.cancel_all)  # after a failure, the interpreter would wait for open futures
    futures, settled = [pool.submit(square, number) for number in range(count)], []
    for future in futures:
        future.add_done_callback(settled.append)
    until(are_at_gate, "the hosts do not reach the second half", TIMEOUT_S + count * cpu_s)
    each((home, second), Host.cut_power)
    gate.touch()
    own.crash(Service.DAEMON)
    assert not wait(futures, TIMEOUT_S + count * cpu_s).not_done
    pool.shutdown()
    until(lambda: not client.queue("pool.queue").view().jobs, "the queue has jobs left")

    calls = calls_in(ledger)
    assert collections.Counter(settled) == dict.fromkeys(futures, 1)
    right = {(number, (number**2, nonce)) for number, _, nonce in calls}
    assert not set(enumerate(future.result() for future in futures)) - right
    runs = collections.Counter(number for number, _, _ in calls)
    assert killed <= {host for number, host, _ in calls if runs[number] > 1}, "none ran again"
