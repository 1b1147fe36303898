"""The reports of a running program's host about its replicas."""

from __future__ import annotations

from types import SimpleNamespace

from muster.volumes.messages import Report
from muster.worker.volumes.snapshots import Replicator
from muster_protocol.programs.exchange import DataOrder, HostData, SentReplica


def test_the_last_replica_is_no_longer_reported_once_it_is_not_wanted() -> None:
    """Otherwise, `muster data sync` and an export wait for it for ever."""
    reports = []
    data = HostData("wiki", replicas=(SentReplica("b"),))
    replicator = Replicator(
        data, DataOrder(to=("b",)), clock=None, connect=None, on_change=reports.append
    )
    replicator.follow(DataOrder())
    assert reports == [HostData("wiki")]


def test_a_volume_is_dated_by_the_end_of_its_program() -> None:
    """If an operator chooses it after a failover, the announced loss begins at that date."""
    reports = []
    clock = SimpleNamespace(wall=lambda: 100.0)
    replicator = Replicator(
        HostData("wiki"), DataOrder(to=("b",)), clock=clock, connect=None, on_change=reports.append
    )
    replicator.end()
    clock.wall = lambda: 113.0
    replicator._apply_report("b", Report(why_not="there is no connection"))
    assert reports[-1].wall == 100.0
