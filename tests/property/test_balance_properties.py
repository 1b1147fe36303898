"""Plans for the hosts' load: each move gains something, and none is made twice."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from muster_protocol.scheduler.balance import GAIN_MIN, Movable, arranged
from muster_protocol.scheduler.capacity import Memory
from muster_protocol.types import NodeId

NODES = [NodeId(f"{number:032x}") for number in range(4)]
STEP = 0.07

levels = st.lists(st.integers(0, 30), min_size=2, max_size=4).map(
    lambda found: {node: each / 20 for node, each in zip(NODES, found, strict=False)}
)
instances = st.lists(
    st.tuples(st.sampled_from(NODES[:2]), st.sets(st.sampled_from(NODES))), max_size=5
).map(
    lambda found: [
        Movable(f"a{number}", "0", node, tuple(sorted(hosts - {node})))
        for number, (node, hosts) in enumerate(found)
    ]
)


def after(before: dict[NodeId, float], moves: list[tuple[Movable, NodeId]]) -> dict[NodeId, float]:
    found = dict(before)
    for instance, to in moves:
        found[instance.node] -= STEP
        found[to] += STEP
    return found


def unevenness(found: dict[NodeId, float]) -> float:
    """An instance that moves between two levels lowers this by their difference without it."""
    return sum(level**2 for level in found.values()) / (2 * STEP)


@pytest.mark.slow
@given(levels, instances)
def test_each_move_is_worth_it(before: dict[NodeId, float], movable: list[Movable]) -> None:
    moves = arranged(before, STEP, movable, Memory())
    assert all(to in instance.hosts for instance, to in moves)
    assert unevenness(before) - unevenness(after(before, moves)) >= GAIN_MIN * len(moves) - 1e-6


@pytest.mark.slow
@given(levels, instances, st.lists(st.integers(-1, 4), min_size=4, max_size=4))
def test_no_host_is_full_after_a_plan(
    before: dict[NodeId, float], movable: list[Movable], free: list[int]
) -> None:
    needs = {instance.name: number % 3 for number, instance in enumerate(movable)}
    capacity = dict(zip(NODES, free, strict=True))
    moves = arranged(before, STEP, movable, Memory(capacity, needs))
    for node in before:
        came = sum(needs[instance.name] for instance, to in moves if to == node)
        left = sum(needs[instance.name] for instance, _ in moves if instance.node == node)
        assert not came or capacity[node] + left - came >= 0


@pytest.mark.slow
@given(levels, instances)
def test_after_a_plan_nothing_moves_on_or_back(
    before: dict[NodeId, float], movable: list[Movable]
) -> None:
    moves = arranged(before, STEP, movable, Memory())
    new = {instance.name: to for instance, to in moves}
    moved = [
        Movable(instance.name, "0", to, tuple(sorted({instance.node, *instance.hosts} - {to})))
        for instance in movable
        for to in (new.get(instance.name, instance.node),)
    ]
    assert arranged(after(before, moves), STEP, moved, Memory()) == []
