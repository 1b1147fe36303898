"""Agents with keys, and instances of agents, on three real nodes."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from muster.client.errors import Unknown
from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from muster_protocol.control.programs import ProgramRow
from testkit.daemons import IN_TIME_S, answer_of, muster, with_workers

pytestmark = pytest.mark.integration

CART = """
import msgspec
import muster

class State(msgspec.Struct):
    items: list[str] = []

class Item(msgspec.Struct):
    item: str

@muster.action(name="Add", params=Item)
def add(state, params, context):
    state.items.append(params.item)
    return state, (context.reply(len(state.items)),)

class Cart(muster.Agent):
    keyed = True
    state_schema = State
    actions = (add,)
"""

KEYS = [f"customer{number}@example.org" for number in range(20)]


def row_of(node: LocalNode, name: str) -> ProgramRow:
    (row,) = (row for row in answer_of(node, "programs.list").programs if row.name == name)
    return row


def hosts_of(node: LocalNode, name: str) -> list[str]:
    """The hosts where all instances run; none while one waits, starts or stops."""
    row = row_of(node, name)
    return [instance.node for instance in row.copies] if row.state == "running" else []


def test_carts_move_with_their_host_and_are_one_program(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    file = tmp_path / "cart.py"
    file.write_text(CART)
    first = with_workers(make_cluster())
    muster(first, "run", str(file))
    assert hosts_of(first, "cart") == ["n1", "n2", "n3"]

    def add_to_all() -> set[object]:
        with first.client(IN_TIME_S) as client:
            return {client.agent("cart", key).call("Add", item="tea") for key in KEYS}

    assert add_to_all() == {1}
    muster(first, "drain", "n2")
    assert hosts_of(first, "cart") == ["n1", "n3"]
    assert add_to_all() == {2}
    muster(first, "undrain", "n2")
    wait_for(lambda: len(hosts_of(first, "cart")) == 3, IN_TIME_S, "no share comes back to n2")
    assert add_to_all() == {3}
    assert "its agents are spread evenly over the hosts" in muster(first, "moves", "cart")
    (line,) = (line for line in muster(first, "ps").splitlines() if line.startswith("cart"))
    assert "n1, n2, n3" in line
    assert "20 agents" in line
    muster(first, "rm", "cart")
    muster(first, "run", str(file))
    assert add_to_all() == {1}, "a new class has no old carts"


COUNTER = """
import msgspec
import muster
import trio

class State(msgspec.Struct):
    total: int = 0
    left: int = 0

@muster.action(name="Add")
def add(state, params, context):
    state.total += 1
    return state, (context.reply(state.total),)

@muster.action(name="Search", ends_with_call=True)
async def search(state, params, context):
    await trio.sleep_forever()

@muster.action(name="Leave")
def leave(state, params, context):
    state.left += 1
    return state, ()

@muster.action(name="Left")
def left(state, params, context):
    return state, (context.reply(state.left),)

class Counter(muster.Agent):
    state_schema = State
    actions = (add, search, left)
    failures = {"Search": leave}
"""


def test_an_agent_on_any_host_hears_that_its_caller_has_left(
    shared_hosts: LocalCluster, tmp_path: Path
) -> None:
    file = tmp_path / "counter.py"
    file.write_text(COUNTER)
    first = shared_hosts.nodes[0]
    muster(first, "run", str(file), "--everywhere")
    wait_for(lambda: len(hosts_of(first, "counter")) == 3, IN_TIME_S, "a copy does not run")
    with first.client(IN_TIME_S) as client:
        agent = client.agent("counter")
        answers = agent.call_all("Search", timeout_s=2.0)
        assert [type(each) for each in answers.values()] == [Unknown] * 3
        expected = {"n1": 1, "n2": 1, "n3": 1}
        wait_for(lambda: agent.call_all("Left") == expected, IN_TIME_S, "an agent does not hear it")


def test_each_call_is_done_by_one_instance_while_a_host_and_the_callers_daemon_end(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    file = tmp_path / "counter.py"
    file.write_text(COUNTER)
    cluster = make_cluster()
    first = with_workers(cluster)
    muster(first, "run", str(file), "--replicas", "3")
    wait_for(lambda: len(hosts_of(first, "counter")) == 3, IN_TIME_S, "a copy does not run")
    done: list[int] = []
    has_ended = threading.Event()

    def call() -> None:
        with first.client(IN_TIME_S) as client:
            while not has_ended.is_set():
                done.append(client.agent("counter").call("Add", timeout_s=IN_TIME_S))

    def wait_for_calls(count: int) -> None:
        enough = len(done) + count
        wait_for(lambda: len(done) >= enough, IN_TIME_S, "no call is answered")

    with ThreadPoolExecutor(8) as pool:
        callers = [pool.submit(call) for _ in range(8)]
        try:
            for node in (first, cluster.nodes[2], first):
                wait_for_calls(50)
                node.kill()
                node.start()
            wait_for_calls(50)
        finally:
            has_ended.set()
        for caller in callers:
            caller.result()
    with first.client(IN_TIME_S) as client:
        totals = client.agent("counter").call_all("Add", timeout_s=IN_TIME_S)
    assert list(totals) == ["0", "1", "2"]
    assert sum(totals.values()) == len(done) + 3
    assert min(totals.values()) > 1, "each instance has got calls"
