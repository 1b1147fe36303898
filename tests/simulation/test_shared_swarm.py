"""Random runs of hosts that share data."""

from __future__ import annotations

import pytest

from testkit.shared_swarm import SharedRun


@pytest.mark.slow
def test_random_runs_hold() -> None:
    for seed in range(1, 121):
        SharedRun(seed).run()
