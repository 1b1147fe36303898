"""What each node knows of the health of all members."""

from __future__ import annotations

import random

import pytest

from muster_protocol.health.alert_policy import ProblemBegan, ProblemEnded
from muster_protocol.health.cluster_health import (
    IDENTITY,
    PLOTTED_MAX,
    REPORT_TIMEOUT_S,
    ClusterHealth,
    HealthReport,
    changes,
    points_of,
)
from muster_protocol.health.problems import Problem
from muster_protocol.types import NodeId, Severity
from muster_simulator.world import HEALTHY

HOUR_S = 3_600.0
MEMBERS = tuple(NodeId(letter * 32) for letter in "abc")


class Cluster:
    """Three members that report all to each other. `events`: what the first one would alert."""

    def __init__(self) -> None:
        self.now = 0.0
        self.known_by = {
            node: ClusterHealth(node, f"web{number}") for number, node in enumerate(MEMBERS, 1)
        }
        self.dead: list[NodeId] = []
        self.events: list[ProblemBegan | ProblemEnded] = []
        self._rng = random.Random(1)

    def run(self, for_s: float, memory: float = 0.25, *, per_s: float = 0.0) -> None:
        """Let time pass. The memory of `web2` has this value, and grows."""
        first = self.known_by[MEMBERS[0]]
        began = self.now
        while self.now < began + for_s:
            self.now += 10.0
            before = first.problems()
            alive = [node for node in MEMBERS if node not in self.dead]
            for node in alive:
                signs = {
                    sign: value * self._rng.uniform(0.9, 1.1) for sign, value in HEALTHY.items()
                }
                if node == MEMBERS[1]:
                    noise = self._rng.uniform(-0.01, 0.01)
                    signs["memory"] = min(1.0, memory + per_s * (self.now - began) + noise)
                report = self.known_by[node].add_reading(signs, (), now=self.now, wall=self.now)
                for other in alive:
                    self.known_by[other].add_report(report, now=self.now)
            for node in alive:
                self.known_by[node].forget_absent(MEMBERS, alive, now=self.now)
            after = first.problems()
            self.events += [
                event
                for event in changes(before, after)
                if isinstance(event, ProblemEnded)
                or (event.problem.key, event.problem.node) not in before
            ]


@pytest.mark.slow
def test_ten_quiet_hours_pass_without_a_problem() -> None:
    cluster = Cluster()
    cluster.run(10 * HOUR_S)
    assert cluster.events == []


@pytest.mark.slow
def test_all_know_of_a_leak_until_it_ends() -> None:
    cluster = Cluster()
    cluster.run(HOUR_S, 0.5)
    cluster.run(1.5 * HOUR_S, 0.5, per_s=0.2 / HOUR_S)
    (began,) = cluster.events
    assert isinstance(began, ProblemBegan)
    assert began.problem.text.startswith("the memory of web2 will be full in ")
    assert [list(health.problems()) for health in cluster.known_by.values()] == [
        [("memory", "web2")]
    ] * 3
    cluster.run(HOUR_S, 0.5)
    assert cluster.events[1:] == [ProblemEnded("memory", "web2")]


def test_the_problems_of_a_host_end_when_it_is_gone_or_unresponsive() -> None:
    problem = Problem("raid.missing:md0", "web2", Severity.ERROR, "a disk is missing", "", 5.0)
    me, other, _ = MEMBERS
    health = ClusterHealth(me, "web1")

    def hear() -> None:
        health.add_report(
            HealthReport(other, {"cpu": 0.5, "of a later release": 1.0}, (problem,)), now=10.0
        )
        assert list(health.problems().values()) == [problem]

    hear()
    health.forget_absent(MEMBERS, [me, other], now=10.0 + REPORT_TIMEOUT_S)
    assert health.problems()
    health.forget_absent(MEMBERS, [me, other], now=11.0 + REPORT_TIMEOUT_S)
    assert not health.problems()
    hear()
    health.forget_absent(MEMBERS, [me], now=12.0)
    assert not health.problems()
    assert health.hosts[other].signs == {"cpu": 0.5}, "people may want to see how it was"
    health.forget_absent([me], [me], now=13.0)
    assert other not in health.hosts


def test_a_copied_id_is_reported_although_the_copy_and_the_original_report_by_turns() -> None:
    copied = Problem(IDENTITY, "b", Severity.ERROR, "another node has the same id as b", "", 5.0)
    health = ClusterHealth(NodeId("a"), "a")
    for turn, alarms in enumerate([(copied,), (), (copied,), ()]):
        health.add_report(HealthReport(NodeId("b"), {}, alarms), now=10.0 * turn)
        assert list(health.problems().values()) == [copied]
    health.add_report(HealthReport(NodeId("b"), {}), now=20.0 + REPORT_TIMEOUT_S)
    assert not health.problems()


def test_the_past_of_ten_hosts_takes_two_mebibytes() -> None:
    health = ClusterHealth(MEMBERS[0], "web1")
    signs = {f"disk:/{number}": 0.5 for number in range(30)}
    for host in range(PLOTTED_MAX + 3):
        health.add_report(HealthReport(NodeId(f"{host:032x}"), signs), now=10.0)
    sizes = [host.day.bytes for host in health.hosts.values() if host.day is not None]
    assert len(sizes) == PLOTTED_MAX
    assert sum(sizes[:10]) == 2_160_000


def test_a_plot_has_the_mean_of_each_span_and_gaps() -> None:
    health = ClusterHealth(MEMBERS[0], "web1")
    for at in (10.0, 20.0, 30.0, 70.0):
        health.add_report(HealthReport(MEMBERS[1], {"cpu": at}), now=at)
    plot = health.history(MEMBERS[1], "cpu", last_s=80.0, points=4, now=80.0)
    assert plot == [10.0, 25.0, None, 70.0]
    assert health.history(MEMBERS[1], "steal", last_s=80.0, points=2, now=80.0) == [None, None]
    assert points_of(60.0, 120) == 6
