"""Which agent gets a call, and on which node."""

from __future__ import annotations

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import pytest

from muster.agents.lookup import UNREADY_S, AgentFinder
from muster.agents.store_client import StoreClient
from muster_protocol.agents.link import AgentCall, CallAttempts, CallLost, NotHere
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.agent_names import shard_of
from muster_protocol.programs.records import (
    PROGRAMS,
    AgentCode,
    Allocation,
    Program,
    Record,
    Task,
    allocation_key,
    record_bytes,
)
from muster_protocol.store.commands import Command, Put
from muster_protocol.store.registry import Registry
from testkit.fake_node import FakeNode

NAMES = {"n1": "one", "n2": "two", "n3": "three"}


class Cluster:
    """The replica of the node n1."""

    def __init__(self) -> None:
        self.applied = Registry()
        node = FakeNode(me="n1", names=lambda: NAMES, store=lambda: self)
        self.now = 0.0
        node.clock = SimpleNamespace(now=lambda: self.now)
        self.finder = AgentFinder(node, StoreClient(node))

    def put(self, key: str, record: Record) -> None:
        put = Put(key, record_bytes(record))
        self.applied.apply(Command(f"{self.applied.revision:032x}", 1, 0, 0.0, put))

    def run(self, name: str, nodes: Mapping[str, str], *, keyed: bool = False, **how: Any) -> None:
        """An agent has these instances: slots, each with its node."""
        task = Task(agent=AgentCode(module=name, keyed=keyed))
        self.put(PROGRAMS + name, Program(task=task, **how))
        for slot, node in nodes.items():
            self.put(
                allocation_key(name, slot), Allocation(session="5" * 32 if node else "", node=node)
            )

    def find(self, called: str, attempts: CallAttempts | None = None) -> tuple[str, str] | None:
        found = self.finder.find_here(attempts or call(called))
        return (found.agent, found.node) if found is not None else None


def call(called: str, **how: Any) -> CallAttempts:
    return CallAttempts(AgentCall(0, called, "Add", b"\x80", "s", 1, **how), revision=7)


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.mark.parametrize("key", ["anna", "anna@example.org", "a/b c"])
def test_a_call_with_a_key_goes_to_the_holder_of_its_shard(cluster: Cluster, key: str) -> None:
    share = shard_of(key)
    cluster.run("cart", {share: "n2"}, keyed=True)
    assert cluster.find(f"cart/{key}") == (f"cart/{share}/{key}", "n2")


@pytest.mark.parametrize(
    ("how", "called", "why"),
    [
        ({"keyed": True}, "cart", "name one, such as cart/anna"),
        ({"keyed": True}, "cart/", "a key has 1 to 256 bytes"),
        ({}, "cart/anna", "cart has no keys"),
        ({"replicas": 3}, "cart/3", "cart has the instances 0 to 2"),
        ({"replicas": 3}, "cart/02", "cart has the instances 0 to 2"),
        ({"replicas": 3}, "cart/", "cart has the instances 0 to 2"),
        ({"everywhere": True}, "cart/four", "cart has one instance on each host"),
    ],
)
def test_a_call_that_no_agent_can_get_is_refused_with_the_right_name(
    cluster: Cluster, how: dict[str, Any], called: str, why: str
) -> None:
    cluster.run("cart", {"0": "n1"}, **how)
    with pytest.raises((UsageError, Refused), match=why):
        cluster.find(called)


@pytest.mark.parametrize(
    ("how", "called", "why"),
    [
        ({"keyed": True}, "cart", "cart has one agent for each key, and no instances"),
        ({"keyed": True}, "cart/eva", "cart has one agent for each key, and no instances"),
        ({"replicas": 2}, "cart/1", "cart/1 is one instance: name cart to call all"),
    ],
)
async def test_a_single_agent_has_no_instances_to_call(
    cluster: Cluster, how: dict[str, Any], called: str, why: str
) -> None:
    cluster.run("cart", {"0": "n1"}, **how)
    with pytest.raises(UsageError, match=why):
        await cluster.finder.instances(called, deadline=1.0)


async def test_a_program_has_no_instances_to_call(cluster: Cluster) -> None:
    """`muster vote --by web` took it for an agent that is unresponsive."""
    cluster.put(PROGRAMS + "web", Program(task=Task(command=("serve",))))
    with pytest.raises(Refused, match="web is a program, and takes no calls"):
        await cluster.finder.instances("web", deadline=1.0)


def test_one_instance_can_be_named_by_its_number_or_its_host(cluster: Cluster) -> None:
    cluster.run("counter", {"0": "n2", "2": "n3"}, replicas=3)
    assert cluster.find("counter/0") == ("counter", "n2")
    assert cluster.find("counter/2") == ("counter/2", "n3")
    assert cluster.find("counter/1") is None  # it starts again
    cluster.run("sensor", {"n1": "n1", "n3": "n3"}, everywhere=True)
    assert cluster.find("sensor/three") == cluster.find("sensor/n3") == ("sensor/n3", "n3")


def test_a_call_goes_to_the_instance_with_the_fewest_calls_and_first_to_this_host(
    cluster: Cluster,
) -> None:
    cluster.run("counter", {"0": "n2", "1": "n1", "2": "n3", "3": ""}, replicas=4)
    loads = []
    for expected in ("counter/1", "counter", "counter/2", "counter/1"):
        found = cluster.finder.find_here(call("counter"))
        assert found is not None
        assert found.agent == expected
        found.load.__enter__()
        loads.append(found.load)
    loads[1].__exit__()
    assert cluster.find("counter") == ("counter", "n2")


def test_free_instances_elsewhere_take_turns(cluster: Cluster) -> None:
    cluster.run("counter", {"0": "n2", "1": "n3"}, replicas=2)
    assert [cluster.find("counter") for _ in range(4)] == [
        ("counter", "n2"),
        ("counter/1", "n3"),
    ] * 2


def test_a_call_stays_at_the_instance_that_may_have_done_it(cluster: Cluster) -> None:
    cluster.run("counter", {"0": "n1", "1": "n2"}, replicas=2)
    attempts = call("counter")
    attempts.begin("counter")
    assert attempts.ended(NotHere(0)) is None
    attempts.begin("counter/1")  # nothing had happened at the first one
    assert attempts.ended(CallLost(0)) is None
    cluster.run("counter", {"1": ""}, replicas=2)
    assert cluster.find("counter", attempts) is None  # it waits for that instance
    cluster.run("counter", {"1": "n3"}, replicas=2)
    assert cluster.find("counter", attempts) == ("counter/1", "n3")


def test_a_new_program_with_the_same_name_counts_at_once(cluster: Cluster) -> None:
    """Records are kept decoded."""
    cluster.run("cart", {"0": "n1"})
    assert cluster.find("cart") == ("cart", "n1")
    cluster.run("cart", {"0": "n2"}, keyed=True)
    with pytest.raises(UsageError):
        cluster.find("cart")


def test_a_call_passes_over_an_instance_that_stops(cluster: Cluster) -> None:
    """Its running actions may take minutes."""
    cluster.run("cart", {"0": "n1", "1": "n2"}, replicas=2)
    attempts = call("cart")
    assert cluster.find("cart", attempts) == ("cart", "n1")
    attempts.begin("cart")
    attempts.ended(NotHere(0))
    assert cluster.find("cart", attempts) == ("cart/1", "n2")


def test_new_calls_avoid_an_instance_that_has_just_missed_one() -> None:
    cluster = Cluster()
    cluster.run("model", {"0": "n1", "1": "n2"}, replicas=2)
    cluster.finder.note_unready(cluster.finder.find_here(call("model")))
    assert cluster.find("model") == ("model/1", "n2")
    cluster.now += UNREADY_S
    assert cluster.find("model") == ("model", "n1")
