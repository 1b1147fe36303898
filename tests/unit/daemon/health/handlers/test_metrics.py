"""The metrics of programs that have several copies on one host."""

from __future__ import annotations

from types import SimpleNamespace

from muster.health.handlers.metrics import FAMILIES
from muster_protocol.agents.recent_calls import RecentCalls
from muster_protocol.programs.exchange import InstanceState, Phase
from testkit.fake_node import FakeNode


def test_a_class_with_keys_has_one_value_for_all_its_shares() -> None:
    recent = {"cart": RecentCalls(), "counter": RecentCalls()}
    for number, calls in enumerate(recent.values(), 1):
        calls.observe(0.1 * number, has_failed=number == 2, now=1.0)
    states = [
        InstanceState("cart", "17", 7, Phase.ENDED, 1.0, memory_bytes=500, restarts=3),
        InstanceState("cart", "17", 9, Phase.RUNNING, 1.0, memory_bytes=100, restarts=3),
        InstanceState("cart", "18", 8, Phase.RUNNING, 1.0, memory_bytes=100, restarts=3),
        InstanceState("counter", "0", 5, Phase.RUNNING, 1.0),
    ]
    link = SimpleNamespace(states=states)
    clock = SimpleNamespace(now=lambda: 1.0)
    node = FakeNode(worker_link=lambda: link, recent_calls=lambda: recent, clock=clock)
    found = {family.name: family for family in FAMILIES}

    def of(name: str) -> dict[tuple[str, ...], float]:
        return dict(found[f"muster_program_{name}"].read(node))

    assert of("memory_bytes") == {("cart",): 200}
    assert of("restarts") == {("cart",): 3, ("counter",): 0}
    assert of("calls") == {
        ("cart", "answered"): 1,
        ("cart", "failed"): 0,
        ("counter", "answered"): 0,
        ("counter", "failed"): 1,
    }
