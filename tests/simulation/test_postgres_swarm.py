"""Random runs of a database's supervisors. `make sim ONLY=postgres` runs more."""

from __future__ import annotations

import pytest

from muster_simulator.postgres.incidents import INCIDENTS
from muster_simulator.postgres.swarm import PostgresOptions, PostgresRun, generate_options


@pytest.mark.parametrize("incident", INCIDENTS)
def test_the_database_recovers_from_each_incident(incident: str) -> None:
    for seed in range(4):
        options = PostgresOptions(
            seed, (incident,), overlap=False, is_idle=seed == 0, patroni="3.0.2"
        )
        PostgresRun(options).run()


@pytest.mark.slow
def test_random_runs_hold() -> None:
    for seed in range(1, 301):
        PostgresRun(generate_options(seed)).run()
