"""What the status and the doctor say about keepers, and about this host's lease."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from muster.base.config.schema import ClusterSection, Config
from muster.health.commands.diagnosis import check_keepers
from muster.health.commands.status import status_view
from muster.health.monitor.keepers import KeeperProblems
from muster.health.monitor.own_lease import ignored_time, lease_state, pause_problem
from muster_protocol.base.wire.keepers import KEEPER_TAG
from muster_protocol.base.wire.membership import MemberState, NodeMeta
from muster_protocol.control import methods
from muster_protocol.control.programs import FailoverRow
from muster_protocol.health.problems import Problem
from muster_protocol.membership.member import MemberView
from muster_protocol.programs.terms import KeeperAddress, LeaseReport, Terms
from muster_protocol.scheduler.overview import LeaseView
from muster_protocol.types import Address, NodeId
from testkit.fake_daemon import a_status
from testkit.fake_node import FakeNode


def member(number: int, port: str = "7416", state: MemberState = MemberState.ALIVE) -> MemberView:
    meta = NodeMeta(tags={KEEPER_TAG: port} if port else {})
    address = Address(f"192.0.2.{number}", 7411)
    return MemberView(NodeId(str(number) * 32), f"n{number}", address, 1, state, 0, 0, meta, ())


def lasting(*members: MemberView) -> list[Problem]:
    """The problems while n1 gets no reply from the keeper of n2. Only these two vote."""
    voters = [member(1).id, member(2).id]
    report = LeaseReport(silent=(KeeperAddress(voters[1], Address("192.0.2.2", 7416)),))
    leases = [LeaseView(voters[0], "s", Terms(), report=report)]
    problems = KeeperProblems()
    assert problems.read(leases, members, voters, now=0.0, wall=0.0) == []
    return problems.read(leases, members, voters, now=20.0, wall=20.0)


def test_a_blocked_keeper_is_reported_with_its_port() -> None:
    (problem,) = lasting(member(1), member(2))
    assert problem.text == "the keeper of n2 at UDP 192.0.2.2:7416 does not answer n1"


def test_only_a_voter_needs_a_keeper() -> None:
    (problem,) = lasting(member(1), member(2, ""), member(3, ""))
    assert (problem.key, problem.node) == ("keeper", "n2")


def test_a_dead_voter_and_a_cluster_without_keepers_add_no_problem() -> None:
    assert lasting(member(1), member(2, state=MemberState.FAILED)) == []
    assert lasting(member(1, ""), member(2, "")) == []


@pytest.mark.parametrize(
    ("lease", "uptime_s", "verdict"),
    [("keepers", 5.0, "OK"), ("leader", 5.0, "SKIP"), ("leader", 99.0, "WARN"), ("", 99.0, "SKIP")],
)
def test_the_doctor_warns_of_a_lease_from_the_leader(
    lease: str, uptime_s: float, verdict: str
) -> None:
    failover = FailoverRow(timeout_s=10.0, setting="default")
    status = a_status(lease=lease, uptime_s=uptime_s, failover=failover)
    assert check_keepers(status).verdict == verdict


@pytest.mark.parametrize("standing", ["electing", "minority"])
@pytest.mark.parametrize("lease", ["keepers", "paused", "leader", "none", ""])
def test_the_status_says_whether_programs_outlast_the_leader(standing: str, lease: str) -> None:
    lines = status_view(a_status(verdict="NOT QUORATE", standing=standing, lease=lease))
    assert ("Its programs run on" in str(lines)) == (lease in ("keepers", "paused"))


def node_with(report: LeaseReport, *, worker: int = 7, **ports: Any) -> FakeNode:
    renewal = SimpleNamespace(lease=report, knows=lambda feature: feature.in_worker(worker))
    link = SimpleNamespace(renewal=renewal, is_leased=True)
    return FakeNode(worker_link=lambda: link, clock=SimpleNamespace(wall=lambda: 5.0), **ports)


@pytest.mark.parametrize(
    ("setting", "cluster", "worker", "code"),
    [
        ("90s", 6, 7, "old-cluster"),
        ("90s", 7, 6, "old-worker"),
        ("90s", 7, 7, None),
        ("10s", 6, 6, None),
    ],
)
def test_an_ignored_time_is_found(setting: str, cluster: int, worker: int, code: Any) -> None:
    config = Config(cluster=ClusterSection(failover=setting))
    node = node_with(LeaseReport(), worker=worker, config=config, cluster_version=lambda: cluster)
    found = ignored_time(node)
    assert (found and found[0]) == code


def test_a_node_without_a_replica_knows_of_the_pause_from_its_worker() -> None:
    assert pause_problem(node_with(LeaseReport())) is None
    assert pause_problem(node_with(LeaseReport(pause=7))).text.startswith("failover is paused")


@pytest.mark.parametrize(("silent", "state"), [(0, "keepers"), (1, "keepers"), (2, "lapsing")])
def test_a_lease_is_lapsing_without_a_majority_of_the_keepers(silent: int, state: str) -> None:
    keepers = tuple(KeeperAddress(member(n).id, member(n).address) for n in (1, 2, 3))
    report = LeaseReport(Terms(1, keepers), is_kept=True, silent=keepers[:silent])
    assert lease_state(node_with(report)) == state


@pytest.mark.parametrize("hanging", [["n1"], ["n1", "n2"]])
def test_the_cluster_is_not_said_to_work_while_most_disks_hang(hanging: list[str]) -> None:
    problems = [methods.Problem(what="it hangs", next="", key="sync", node=n) for n in hanging]
    status = a_status(verdict="DEGRADED", problems=problems, voters_total=3, voters_reachable=3)
    assert status.meaning.startswith("The cluster works") == (len(hanging) == 1)
