"""Random runs of agents that move to even out the load, while hosts join and the network is cut."""

from __future__ import annotations

import random

import pytest

from muster_protocol.programs.records import MOVES, Allocation, allocation_key, record_bytes
from muster_protocol.store.commands import Put
from muster_protocol.types import NodeId
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.balance_swarm import (
    PARTITIONS,
    BalanceRun,
    MovesChecker,
    generate_options,
    partition_paths,
)

NAMES = {NodeId(f"{n:032x}"): f"h{n}" for n in range(5)}


def test_a_random_run_holds_and_agents_move() -> None:
    run = BalanceRun(generate_options(33))
    run.run()
    assert run.cluster.moves.planned, "the run shows nothing"


@pytest.mark.parametrize(
    ("kind", "ways"),
    [("one-way", 1), ("partial", 2), ("isolated", 8), ("flapping", 8), ("clean", 12)],
)
def test_a_cut_stops_the_messages_between_its_groups(kind: str, ways: int) -> None:
    assert len(partition_paths(kind, list(NAMES), random.Random(1))) == ways


def test_generated_runs_have_all_cuts() -> None:
    assert set(PARTITIONS) <= {
        kind for seed in range(1, 30) for kind in generate_options(seed).faults
    }


def put(node: int) -> Put:
    allocation = Allocation(session="a" * 32, node=f"{node:032x}")
    return Put(allocation_key("web"), record_bytes(allocation))


def test_only_a_plan_moves_an_agent_and_only_once() -> None:
    checker = MovesChecker()
    plan = Put(f"{MOVES}web/0", record_bytes("h1"), expected=0)
    for operation in (put(0), plan, put(1)):
        checker.changes(operation, NAMES, now=700.0)
    assert checker.planned == 1
    with pytest.raises(Violated, match="web moves from h1 to h0 without a reason"):
        checker.changes(put(0), NAMES, now=700.0)


def test_a_wanted_move_stays_allowed_if_a_fault_moves_the_agent_first() -> None:
    checker = MovesChecker()
    wish = Put(f"{MOVES}web/0", record_bytes("h2"))
    checker.homeless = [("web", "0")]
    for operation in (put(0), wish, put(1)):
        checker.changes(operation, NAMES, now=0.0)
    checker.homeless = []
    checker.changes(put(2), NAMES, now=0.0)
