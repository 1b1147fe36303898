"""Rollouts of a program with a volume: chosen stories, and random runs (`rollouts_swarm`)."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from muster_protocol.programs import declare, records
from muster_protocol.programs.reasons import Code, code_of
from muster_protocol.scheduler.overview import OverviewRequest
from muster_protocol.scheduler.problems import problems_of_programs
from muster_protocol.store.commands import Put
from muster_protocol.types import Severity
from muster_protocol.volumes.start_rules import LOST_MAX
from muster_simulator.machines.programs import CLUSTER
from muster_simulator.machines.rollouts_swarm import (
    PROGRAMS,
    RolloutsCluster,
    RolloutsRun,
    generate_options,
    with_code,
)


class Story:
    """A cluster without random faults, in which `wiki` runs. Its checkers watch, too."""

    def __init__(self, hosts=3):
        sure = {"drift": 0.0, "worst_delay_s": 0.02, "lost": 0.0, "late": 0.0}
        self.cluster = RolloutsCluster(random.Random(1), hosts=hosts, **sure)
        self.cluster.change(Put(records.CLUSTER, CLUSTER.encode()))
        self.cluster.elect()
        self._put(PROGRAMS["wiki"])
        self.run(20.0)

    def _put(self, program):
        self.cluster.change(Put(records.PROGRAMS + "wiki", records.record_bytes(program)))

    def run(self, for_s, until=lambda: False):
        self.cluster.heap.run_until(self.cluster.heap.now + for_s, until)

    def deploy(self, behaviour, until=None, **fields):
        """Declare the next version, and run until it has started, or `until` is true."""
        number = max(self.cluster.behaviours, default=1) + 1
        self.cluster.behaviours[number] = behaviour
        wanted = replace(with_code(self.program, number, behaviour), number=number, **fields)
        self._put(
            declare.changed(self.program, wanted, has_new_files=False, restart=False, wall=0.0)
        )
        self.run(25.0, until or (lambda: self.code == number))

    @property
    def program(self):
        return self.cluster.stored().programs["wiki"].record

    @property
    def rollout(self):
        return self.cluster.stored().rollout("wiki")

    @property
    def code(self):
        """That of the instance that runs; None if none does."""
        return next((self.cluster.codes[each.epoch] for _, each in self.cluster.running()), None)

    @property
    def host(self):
        ((host, _),) = self.cluster.running()
        return host

    @property
    def custodians(self):
        nodes = self.cluster.stored().allocations["wiki", "0"].record.origin.kept_on
        return [host for host in self.cluster.hosts if host.node in nodes]

    @property
    def custodian(self):
        return self.custodians[0]

    def overview(self, **asked):
        cluster = self.cluster
        request = OverviewRequest(**asked)
        director = cluster.leader.director
        return director.overview(request, cluster.stored(), cluster.names, now=cluster.heap.now)

    def names(self):
        return self.overview(names=True).names["wiki"].nodes


def test_a_failed_version_leaves_its_data_aside_and_the_good_one_has_all_of_its_own():
    story = Story()
    story.deploy("hangs")
    tried_on = story.host.node
    kept = story.cluster.disks[story.custodian.node]["wiki"].writes
    story.run(30.0, lambda: story.code == 0)
    assert kept & ~story.cluster.disks[story.host.node]["wiki"].writes == 0
    assert "set aside on" in story.rollout.failure.note
    (problem,) = problems_of_programs(story.overview(), wall=story.cluster.heap.now)
    assert (problem.severity, "the failed version 2" in problem.text) == (Severity.INFO, True)
    story.run(20.0)
    assert story.cluster.aside[tried_on] & ~kept
    assert story.cluster.disks[tried_on]["wiki"].mark.term == max(story.cluster.epochs)


def test_a_version_gets_its_name_and_its_replicas_only_with_its_verdict():
    story = Story()
    story.deploy("good")
    story.cluster.commit_s = lambda: 2.0  # so that it is healthy for a while before that is stored
    story.run(1.0)
    kept = story.cluster.disks[story.custodian.node]["wiki"]
    assert (story.code, story.rollout.state, story.names()) == (2, "trial", ())
    story.run(20.0)
    assert story.names() == (story.host.node,)
    assert any(story.cluster.disks[each.node]["wiki"].mark > kept.mark for each in story.custodians)


def test_a_trial_goes_on_elsewhere_once_a_third_host_has_the_snapshot():
    story = Story()
    story.deploy("slow")
    story.cluster.reboot(story.host, 1_000.0)
    story.run(60.0)
    assert (story.code, story.rollout.state) == (2, "healthy")


def test_the_good_version_comes_back_if_no_host_is_left_to_keep_the_snapshot():
    story = Story(hosts=2)
    story.deploy("slow")
    story.cluster.reboot(story.host, 1_000.0)
    story.run(60.0)
    assert story.code == 0
    assert story.rollout.failure.why.startswith("no other host can keep a snapshot")


def test_the_running_version_does_not_stop_while_no_host_can_keep_its_snapshot():
    story = Story(hosts=2)
    (other,) = (host for host in story.cluster.hosts if host is not story.host)
    story.cluster.reboot(other, 1_000.0)
    story.run(15.0)
    story.deploy("good")
    story.run(30.0)
    assert (len(story.cluster.epochs), story.rollout.verdicts[2].state) == (1, "rolled-back")


@pytest.mark.slow
@pytest.mark.parametrize("deployments", [1, 2])
@pytest.mark.parametrize("dead", [0, 1])
def test_the_death_of_one_host_with_the_snapshot_does_not_block_the_rollback(dead, deployments):
    story = Story()
    for _ in range(deployments):
        story.deploy("hangs")
    story.cluster.reboot(story.custodians[dead], 1_000.0)
    story.run(40.0)
    assert story.code == 0


@pytest.mark.slow
@pytest.mark.parametrize("dead", range(3))
def test_a_rollout_survives_any_host_that_dies_while_the_old_version_stops(dead):
    story = Story()
    story.deploy("good", until=lambda: story.overview().leaving)
    story.cluster.reboot(story.cluster.hosts[dead], 1_000.0)
    story.run(60.0)
    assert (story.code, story.rollout.state) == (2, "healthy")


@pytest.mark.slow
def test_a_rollback_waits_for_the_only_host_with_the_snapshot():
    story = Story(hosts=2)
    story.deploy("hangs")
    story.cluster.reboot(story.custodian, 60.0)
    story.run(50.0)
    assert story.code is None
    assert code_of(story.cluster.leader.director.outcome.notes["wiki", "0"]) is Code.AWAITS_SNAPSHOT
    problems = problems_of_programs(story.overview(), wall=story.cluster.heap.now)
    assert Severity.ERROR in [each.severity for each in problems]
    story.run(30.0)
    assert story.code == 0


@pytest.mark.slow
@pytest.mark.parametrize("has_gone_on", [False, True])
def test_a_recovered_cluster_finishes_a_rollback_unless_the_hosts_are_further(has_gone_on):
    story = Story()
    story.deploy("hangs")
    story.run(30.0, lambda: story.program.number == 1)
    backup = story.cluster.back_up()
    if has_gone_on:
        story.run(30.0)
    story.cluster.restore(backup)
    story.cluster.elect()
    story.cluster.resume()
    story.run(60.0)
    assert (story.code, story.rollout.state) == (0, "healthy")


@pytest.mark.slow
def test_a_version_on_trial_is_rolled_back_on_a_host_that_is_drained():
    story = Story()
    story.deploy("hangs")
    story.cluster.change(
        Put(records.DRAINS + story.host.node, records.record_bytes(records.Drain()))
    )
    story.run(30.0)
    assert story.code == 0


def test_there_is_no_rollback_after_a_version_without_the_option_has_had_the_data():
    story = Story()
    story.deploy("hangs", on_failure="")
    story.deploy("crashes")
    story.run(20.0)
    assert (story.program.number, story.rollout.state) == (3, "failed")


@pytest.mark.slow
def test_the_snapshot_outlasts_many_interrupted_trials():
    story = Story()
    story.deploy("hangs")
    for _ in range(LOST_MAX + 2):
        story.cluster.kill_worker(story.host)
        story.run(60.0, lambda: story.code == 2)
    story.run(60.0)
    assert story.code == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", [9, 116, 741])
def test_a_seed_that_once_failed(seed):
    """9: two instances that never got healthy waited for each other. 116: the kept snapshot was no
    final one, and a later one replaced it. 741: a deployment overtook the record of a return to the
    good version, but not its start."""
    RolloutsRun(generate_options(seed)).run()


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(20, 50))
def test_random_rollouts(seed):
    RolloutsRun(generate_options(seed)).run()
