"""Replay the flight records of whole nodes after a run with faults. Every state machine must make
the same decisions again, also if the beginning of the record was overwritten."""

from __future__ import annotations

import collections

import pytest

from muster.base.flight import recorder
from muster.store import voter
from muster.store.replica import SnapshotPolicy
from muster_simulator.replay.replaying import Replay, ReplayOutcome
from muster_simulator.simulation import Simulation
from muster_simulator.swarm import generate_plan
from testkit.flights import flights_of

pytestmark = pytest.mark.slow

MACHINES = ("failure", "raft", "partition", "discovery", "signals")


def replayed(seed: str, *, for_s: float) -> collections.Counter[str]:
    """Outcomes of all machines of all nodes of a random run."""
    simulation = Simulation(generate_plan(seed, nodes=3, for_s=for_s))
    report = simulation.run()
    assert report.verdict == "ok"
    assert simulation._cluster is not None
    counts: collections.Counter[str] = collections.Counter()
    for whose, files in flights_of(simulation._cluster):
        for step in Replay().steps(files):
            where = f"seed {seed}, {whose}: {step.machine} at {step.at}: {step.kind}: {step.why}"
            # A tape that no module names in `MACHINES` is lost, too.
            assert step.outcome not in (ReplayOutcome.DIFFERS, ReplayOutcome.LOST), where
            if step.machine in MACHINES:
                assert step.why != "the record lacks the content of log entries that it needs", (
                    where
                )
                counts[f"{step.machine} {step.outcome.value}"] += 1
                counts[step.kind] += 1
    return counts


@pytest.mark.parametrize("seed", ["3", "10"])
def test_all_that_nodes_decided_under_faults_is_decided_again(seed: str) -> None:
    counts = replayed(seed, for_s=40.0)
    for machine in MACHINES:
        assert counts[f"{machine} same"] >= 10, counts
        assert not counts[f"{machine} not replayed"], counts


@pytest.mark.parametrize("seed", ["13", "21"])
def test_a_ring_whose_beginning_was_overwritten_is_replayed_from_its_memories(
    seed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Seeds 21, 24 and 34, as they were generated then, found that a set's order depends on how it
    came about, another one that a value may refer to its key."""
    monkeypatch.setattr(recorder, "FILE_BYTES_MAX", 30_000)
    counts = replayed(seed, for_s=60.0)
    for machine in MACHINES:
        assert counts[f"{machine} goes on"], counts
        assert not counts[f"{machine} not replayed"], counts
    assert counts["raft same"] > 50
    assert counts["failure same"] > 10


def test_snapshots_taken_and_installed_are_part_of_the_record(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """They change the log beside the machine's events, which sees it by what it may still send."""
    often = SnapshotPolicy(every_entries=20, keep_entries=5)
    monkeypatch.setattr(voter, "SNAPSHOTS", often)
    counts = replayed("10", for_s=60.0)
    assert counts["LogTrimmed"] >= 5
    assert counts["ReadWanted"] > 50
    assert counts["SnapshotInstalled"] >= 1
    assert not counts["raft not replayed"], counts
