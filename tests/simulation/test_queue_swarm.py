"""Random runs of a queue with its consumers."""

from __future__ import annotations

import pytest

from testkit.queue_swarm import QueueRun


@pytest.mark.slow
def test_random_runs_with_batches_hold() -> None:
    for seed in range(1, 13):
        (run := QueueRun(seed)).run()
        assert run.batches
