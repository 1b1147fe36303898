"""Random runs of hosts whose leases keepers grant. `make sim ONLY=keepers` runs more."""

from __future__ import annotations

import pytest

from muster_simulator.machines.keepers_swarm import KeepersRun, generate_options

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(1, 21))
def test_a_random_run_holds(seed: int) -> None:
    KeepersRun(generate_options(seed)).run()


def test_all_hosts_report_their_data_after_a_long_hold() -> None:
    """The first host to open a session started with its outdated volume, and announced no loss."""
    KeepersRun(generate_options(395)).run()
