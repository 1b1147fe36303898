"""Random runs of agents and their callers."""

from __future__ import annotations

import pytest

from muster_simulator.machines import turns_swarm
from muster_simulator.machines.agents_swarm import FAULTS, AgentsRun, generate_options


def test_a_random_run_holds() -> None:
    AgentsRun(generate_options(1)).run()


@pytest.mark.thorough
@pytest.mark.parametrize("program", ["pair", "cart"])
def test_a_run_with_instances_or_keys_holds(program: str) -> None:
    AgentsRun(
        next(
            options for options in map(generate_options, range(100)) if program in options.programs
        )
    ).run()


@pytest.mark.slow
def test_a_step_goes_on_although_the_clock_was_set_back_while_its_save_waited() -> None:
    AgentsRun(generate_options(16_224_019)).run()


def test_generated_runs_have_all_faults() -> None:
    assert {kind for seed in range(1, 30) for kind in generate_options(seed).faults} == set(FAULTS)


def test_a_run_of_one_seed_is_the_same_again() -> None:
    runs = [AgentsRun(generate_options(2)) for _ in range(2)]
    for run in runs:
        run.run()
    assert runs[0].cluster.registry.digest() == runs[1].cluster.registry.digest()


def test_a_run_with_turns_holds_and_is_the_same_again() -> None:
    options = map(turns_swarm.generate_options, range(100))
    first = next(each for each in options if each.programs == ("one",))
    runs = [turns_swarm.TurnsRun(first) for _ in range(2)]
    for run in runs:
        run.run()
    ledger = runs[0].cluster.ledger
    assert any(item in ledger.allocations for item in ledger.talks)
    assert runs[0].cluster.registry.digest() == runs[1].cluster.registry.digest()


@pytest.mark.thorough
def test_a_begun_action_keeps_its_id_on_a_host_whose_clock_is_behind() -> None:
    turns_swarm.TurnsRun(turns_swarm.generate_options(2352)).run()
