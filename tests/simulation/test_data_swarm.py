"""Random runs of programs that take their volumes along."""

from __future__ import annotations

import pytest

from muster_simulator.machines.volumes_swarm import (
    FAULTS,
    LATER_FAULTS,
    PROGRAMS,
    VolumesRun,
    generate_options,
)


@pytest.mark.slow
def test_a_random_run_holds_and_shows_something() -> None:
    run = VolumesRun(generate_options(1))
    run.run()
    assert len(run.cluster.epochs) > 5
    assert any(run.cluster.written.values())


def test_generated_runs_have_all_programs_and_all_faults_but_one() -> None:
    """While a virtual machine is paused, its programs do not notice that they are over."""
    options = [generate_options(seed) for seed in range(1, 60)]
    assert {kind for each in options for kind in each.faults} == {*FAULTS, *LATER_FAULTS} - {
        "pause"
    }
    assert {name for each in options for name in each.programs} == {*PROGRAMS}


@pytest.mark.slow
def test_a_leader_that_is_elected_long_after_a_restore_hears_all_hosts_before_a_start() -> None:
    """The first host to report to it has older data than the two others."""
    run = VolumesRun(generate_options(8043735))
    run.run()
    assert len(run.cluster.epochs) > 2
