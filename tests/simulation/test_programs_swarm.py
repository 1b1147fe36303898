"""Random runs of hosts that run programs."""

from __future__ import annotations

import collections
import copy
import random
from collections.abc import Mapping
from dataclasses import replace as replace_options

import pytest
from msgspec.structs import astuple, replace

from muster_protocol.programs.records import FENCES, MOVES, AgentCode, Program, Task
from muster_protocol.scheduler import instances, rebalancing, shards
from muster_protocol.scheduler.changes import PlannedChange
from muster_protocol.scheduler.director import Director
from muster_protocol.scheduler.kind_scheduled import ScheduledJob
from muster_protocol.scheduler.stored import PendingPrograms, StoredPrograms
from muster_protocol.scheduler.worker_orders import Outline
from muster_protocol.types import NodeId
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.programs import ProgramCluster
from muster_simulator.machines.programs_swarm import (
    FAULTS,
    JOBS,
    PROGRAMS,
    ProgramsRun,
    generate_options,
)
from muster_simulator.machines.worker_hosts import HostProcess

pytestmark = pytest.mark.slow


def test_a_random_run_holds() -> None:
    ProgramsRun(generate_options(1)).run()


def test_jobs_run_as_often_as_they_should_whatever_happens() -> None:
    for seed in range(1, 4):
        ProgramsRun(replace_options(generate_options(seed), programs=JOBS)).run()


def test_a_missed_run_of_which_nobody_hears_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ScheduledJob, "_report_misses", lambda *_, **__: [])
    with pytest.raises(Violated, match="nobody heard of the missed runs"):
        ProgramsRun(generate_options(9)).run()


def test_schedules_go_on_after_clocks_were_ahead() -> None:
    options = replace_options(
        generate_options(1),
        programs=("scheduled",),
        faults=("elect",),
        change_gap_s=1e9,
        clocks_jump=True,
    )
    for seed in range(1, 6):
        ProgramsRun(replace_options(options, seed=seed)).run()


def test_a_run_holds_while_the_leader_evens_out_the_load(monkeypatch: pytest.MonkeyPatch) -> None:
    """It does so every few seconds, so that its moves meet the faults."""
    for name, value in {
        "PLAN_GAP_S": 2.0,
        "PLAN_INTERVAL_S": 3.0,
        "COOLDOWN_S": 1.0,
        "RETRY_HOST_S": 4.0,
    }.items():
        monkeypatch.setattr(rebalancing, name, value)
    run = ProgramsRun(generate_options(2))
    run.programs = {name: replace(each, balance=True) for name, each in PROGRAMS.items()}
    run.cluster.rebalances = True
    run.run()
    moves = [each for each in run.cluster.log if each.operation.key.startswith(MOVES)]
    assert moves, "the run shows nothing"


def test_unresponsive_hosts_are_fenced_before_their_programs_start_elsewhere(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("muster_simulator.machines.programs.Director", Compared)
    options = replace_options(
        generate_options(17),
        programs=("service",),
        faults=("suspend", "suspend", "suspend", "elect"),
        for_s=600.0,  # several hosts are fenced, whatever the seed
        fences=True,
        change_gap_s=20.0,
    )
    run = ProgramsRun(options)
    run.run()
    assert [
        each for each in run.cluster.log if getattr(each.operation, "key", "").startswith(FENCES)
    ]


class Compared(Director):
    """Compares each decision with that of a leader that evaluates all programs."""

    def decide(
        self, stored: StoredPrograms, names: Mapping[NodeId, str], **times: float
    ) -> list[PlannedChange]:
        before = astuple(self.outcome)
        copies = tuple(map(copy.copy, before))
        other = copy.copy(self)
        changed = self.worker_sessions.changed
        other._pending = PendingPrograms()
        other._tracker = copy.deepcopy(self._tracker)
        other._shard_signals = copy.deepcopy(self._shard_signals)
        expected = Director.decide(other, stored, names, **times)
        self.worker_sessions.changed = changed
        steps = super().decide(stored, names, **times)
        assert steps == expected
        for name in ("notes", "alerts", "refused", "leaving", "duplicates"):
            assert getattr(self.outcome, name) == getattr(other.outcome, name), name
        assert before == copies, "a decision has changed the previous outcome"
        return steps


@pytest.mark.parametrize("seed", range(1, 6))
def test_a_leader_that_evaluates_changes_decides_like_one_that_evaluates_all(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("muster_simulator.machines.programs.Director", Compared)
    ProgramsRun(generate_options(seed)).run()


def test_the_shards_of_a_class_with_keys_are_spread_evenly_after_all_faults(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With 8 of them, a run takes less time."""
    monkeypatch.setattr("muster_simulator.machines.programs.Director", Compared)
    for module in (instances, shards):
        monkeypatch.setattr(module, "SHARDS", 8)
    monkeypatch.setattr(instances, "FAILBACK_DELAY_S", 1.0)
    sure = {"change_gap_s": 1e9, "drift": 0.0, "worst_delay_s": 0.1, "late": 0.0}
    options = replace_options(generate_options(1), programs=("cart",), **sure)
    for seed in range(1, 4):
        run = ProgramsRun(replace_options(options, seed=seed))
        run.programs = {"cart": Program(task=Task(agent=AgentCode(module="cart", keyed=True)))}
        run.run()
        allocations = run.cluster.stored().allocations.values()
        held = collections.Counter(each.record.node for each in allocations if each.record.session)
        assert sum(held.values()) == 8
        assert max(held.values()) - min(held[host.node] for host in run.cluster.hosts) <= 1


def test_generated_runs_differ_and_are_the_seeds_own() -> None:
    options = [generate_options(seed) for seed in range(1, 60)]
    assert options == [generate_options(seed) for seed in range(1, 60)]
    assert {kind for each in options for kind in each.faults} == {*FAULTS, "clone"}
    assert {name for each in options for name in each.programs} == set(PROGRAMS)


def test_a_run_of_one_seed_is_the_same_again() -> None:
    runs = [ProgramsRun(generate_options(3)) for _ in range(2)]
    for run in runs:
        run.run()
    assert runs[0].cluster.registry.digest() == runs[1].cluster.registry.digest()
    assert runs[0].clients is not None, "clients use the store in this one"


def test_two_instances_at_the_same_time_are_a_violation() -> None:
    cluster = ProgramCluster(random.Random(1), hosts=2, drift=0.0, worst_delay_s=0.1)
    for epoch, host in enumerate(cluster.hosts, start=7):
        host.processes[epoch] = HostProcess(("web", "0"), epoch, False, False)
    cluster.fall_asleep(cluster.hosts[0], is_paused=False)
    with pytest.raises(Violated, match="epoch 7 on 0, 8 on 1"):
        cluster.wake_up(cluster.hosts[0])


@pytest.mark.parametrize(
    "forget",
    [
        lambda it: replace(it, checked=[]),
        lambda it: replace(it, assigned=[replace(row, is_stopping=False) for row in it.assigned]),
    ],
    ids=["checks", "stops"],
)
def test_a_digest_that_misses_a_part_of_the_orders_is_found(monkeypatch, forget) -> None:
    digest = Outline.digest
    monkeypatch.setattr(Outline, "digest", lambda outline: digest(forget(outline)))
    run = ProgramsRun(replace_options(generate_options(1), programs=("pair",), change_gap_s=5.0))
    with pytest.raises(Violated, match="one digest stands for"):
        run.run()
