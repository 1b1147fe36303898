"""The scheduler makes the same decisions whatever the wording of its reasons is."""

from __future__ import annotations

import contextlib
import re

import msgspec
import pytest

from muster_protocol.base import features
from muster_protocol.programs import wording
from muster_protocol.programs.reasons import Code, code_of
from muster_protocol.scheduler import moves, placement
from muster_protocol.scheduler.director import Director
from muster_simulator.machines import programs_swarm, rollouts_swarm, volumes_swarm

pytestmark = pytest.mark.slow

SIMULATIONS = {
    "programs": (programs_swarm.ProgramsRun, programs_swarm.generate_options),
    "data": (volumes_swarm.VolumesRun, volumes_swarm.generate_options),
    "rollouts": (rollouts_swarm.RolloutsRun, rollouts_swarm.generate_options),
}
SEEDS = {"programs": (2, 6, 8), "data": (2, 4, 8), "rollouts": (1, 3, 4)}
"""These runs have failovers, expired leases, schedules, fencing, copies and rollbacks."""
TEXTS = [re.sub("{.*?}", "x", sentence) for sentence in wording.SENTENCES.values()]
SCRAMBLED = dict(zip(wording.SENTENCES, TEXTS[7:] + TEXTS[:7], strict=True))
"""Each reason has the words of another one, so a comparison of texts errs in both directions."""


def without_texts(value):
    """A change of the store with its signals, and with its records decoded."""
    if isinstance(value, bytes):
        with contextlib.suppress(msgspec.DecodeError):  # a few values are no records
            value = msgspec.msgpack.decode(value)
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.asdict(value)
    if isinstance(value, dict):
        return {key: without_texts(each) for key, each in value.items() if key != "why"}
    return list(map(without_texts, value)) if isinstance(value, list | tuple) else value


def decisions(simulation, seed, sentences, version=features.CAUSES.cluster_version):
    """Run a simulation with its checkers. Returns all that its leaders have decided."""
    found = []

    class Recorded(Director):
        def decide(self, *args, **options):
            changes = super().decide(*args, **options)
            codes = {instance: code_of(note) for instance, note in self.outcome.notes.items()}
            found.append((options["now"], without_texts(changes), codes))
            return changes

    class RecordedMoves(moves.MoveTracker):
        def update(self, *args, **options):
            signals = super().update(*args, **options)
            found.extend(without_texts(signals))
            return signals

    make_run, generate_options = SIMULATIONS[simulation]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(wording, "SENTENCES", sentences)
        patch.setattr("muster_simulator.machines.programs.Director", Recorded)
        patch.setattr("muster_protocol.scheduler.director.MoveTracker", RecordedMoves)
        run = make_run(generate_options(seed))
        run.cluster.registry.version = version
        run.run()
    return found


@pytest.mark.parametrize(
    "version", [features.CAUSES.cluster_version - 1, features.CAUSES.cluster_version]
)
def test_records_have_causes_only_once_all_members_know_them(version):
    stored = repr(decisions("rollouts", 1, wording.SENTENCES, version))
    assert ("'cause'" in stored) is (version == features.CAUSES.cluster_version)


def is_unaffected(simulation, seed):
    return decisions(simulation, seed, wording.SENTENCES) == decisions(simulation, seed, SCRAMBLED)


@pytest.mark.parametrize(("simulation", "seed"), [(k, seed) for k in SEEDS for seed in SEEDS[k]])
def test_scrambled_wording_changes_no_decision(simulation, seed):
    assert is_unaffected(simulation, seed)


@pytest.mark.parametrize(
    ("simulation", "module", "code", "words"),
    [
        ("programs", moves, Code.HOST_LOST, "its host was dead"),
        ("data", placement, Code.COPYING, "its data go there first"),
        ("rollouts", placement, Code.UNCHECKED, "it has not checked yet"),
    ],
)
def test_a_planted_comparison_of_texts_is_found(monkeypatch, simulation, module, code, words):
    def by_text(reason):
        is_missed = code_of(reason) is code and words not in str(reason)
        return Code.OTHER if is_missed else code_of(reason)

    monkeypatch.setattr(module, "code_of", by_text)
    assert not all(is_unaffected(simulation, seed) for seed in SEEDS[simulation])
