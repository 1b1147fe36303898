"""The reports of a running program's host about its replicas."""

from __future__ import annotations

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
