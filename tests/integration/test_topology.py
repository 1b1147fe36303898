"""Real daemons measure the network between them."""

from __future__ import annotations

import pytest

from muster.node.commands.local_cluster import LocalCluster, wait_for
from muster_protocol.control.topology import TopologyResult
from testkit.commandline import muster
from testkit.daemons import IN_TIME_S, answer_of

pytestmark = pytest.mark.integration


def test_a_cluster_shows_its_round_trips_and_its_traffic(shared_cluster: LocalCluster) -> None:
    first = shared_cluster.nodes[0]
    names = [node.name for node in shared_cluster.nodes]

    def complete() -> TopologyResult | None:
        result: TopologyResult = answer_of(first, "topology")
        round_trips = [link.round_trip_ms for row in result.members for link in row.links]
        is_complete = len(round_trips) == 6 and None not in round_trips
        is_counted = all(row.received_bytes_s and row.sent_bytes_s for row in result.members)
        return result if is_complete and is_counted else None

    result = wait_for(complete, IN_TIME_S, "nobody measures")
    assert [row.name for row in result.members] == names
    assert all(0.0 < link.round_trip_ms < 200.0 for row in result.members for link in row.links)

    outcome = muster("topology", environ={"MUSTER_SOCKET": str(first.socket)})
    lines = outcome.out.splitlines()
    assert lines[0] == "no connection is known to be broken"
    assert [line.split()[0] for line in lines[2:]] == ["MS", *names]
