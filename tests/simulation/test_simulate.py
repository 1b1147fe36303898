"""Whole clusters under faults: shipped scenarios, random plans, and equal runs for equal seeds."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from muster_simulator.simulation import Simulation, SimulationPlan, SimulationReport
from muster_simulator.swarm import generate_plan, load_plan

ROOT = Path(__file__).parents[2]
SCENARIOS = sorted((ROOT / "configs" / "scenarios").glob("*.toml"))
EXPECTING = [path for path in SCENARIOS if "[expect]" in path.read_text()]
"""`make sim` generates the faults of the others, and checks as much."""

RUN = """
import sys, msgspec
from muster_simulator.simulation import Simulation
from muster_simulator.swarm import generate_plan
report = Simulation(generate_plan(sys.argv[1], nodes=3, for_s=20.0)).run()
sys.stdout.buffer.write(msgspec.json.encode(report))
"""


def holds(plan: SimulationPlan) -> SimulationReport:
    """Run a plan in which everything must hold."""
    simulation = Simulation(plan)
    report = simulation.run()
    if simulation.crash is not None:
        raise simulation.crash
    assert report.verdict == "ok", f"seed {plan.seed}: {report.checker}: {report.what}"
    return report


@pytest.mark.slow
@pytest.mark.parametrize("scenario", EXPECTING, ids=lambda path: path.stem)
def test_a_shipped_scenario_holds_what_it_expects(scenario: Path) -> None:
    report = holds(load_plan(str(scenario), seed="1"))
    assert report.operations_ok > 100
    assert any(moment.where == "fault" for moment in report.timeline)


def test_a_dozen_scenarios_are_shipped() -> None:
    plans = [load_plan(str(path), seed="1") for path in SCENARIOS]
    assert len(plans) >= 12
    assert all(plan.faults for plan in plans)


@pytest.mark.slow
def test_a_random_plan_holds() -> None:
    holds(generate_plan("1", for_s=40.0))


@pytest.mark.thorough
def test_a_seed_is_a_run_in_any_process() -> None:
    """With another hash seed too, and to the last byte of the report."""
    reports = {
        (seed, hash_seed): subprocess.run(
            [sys.executable, "-c", RUN, seed],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            check=True,
        ).stdout
        for seed, hash_seed in (("7", "1"), ("7", "77"), ("8", "1"))
    }
    assert reports["7", "1"] == reports["7", "77"]
    one, other = (
        msgspec.json.decode(reports[seed, "1"], type=SimulationReport).events_sha256
        for seed in ("7", "8")
    )
    assert one != other
