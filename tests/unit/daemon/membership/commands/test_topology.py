"""What `muster topology` shows of small and large clusters, whole and broken ones."""

from __future__ import annotations

from typing import Any

from muster.membership.commands.network import MATRIX_MAX
from muster_protocol.control.topology import BrokenLink, LinkRow, OutlookRow, TopologyResult
from testkit.commandline import muster
from testkit.fake_daemon import FakeDaemon


def link(number: int, round_trip_ms: float | None = 0.42, *, is_lost: bool = False) -> LinkRow:
    name = f"web{number}"
    return LinkRow(
        id=name, name=name, round_trip_ms=round_trip_ms, is_lost=is_lost, heard_age_s=1.0
    )


def member(number: int, *links: LinkRow, **changes: Any) -> OutlookRow:
    name = f"web{number}"
    return OutlookRow(id=name, name=name, links=list(links), **{"state": "alive", **changes})


def shown(daemon: FakeDaemon, *members: OutlookRow, **changes: Any) -> list[str]:
    result = TopologyResult(node="web1", **{"members": list(members), "broken": [], **changes})
    daemon.answers("topology", result)
    outcome = muster("topology", environ={"MUSTER_SOCKET": str(daemon.path)})
    assert (outcome.code, outcome.stderr) == (0, "")
    return outcome.out.splitlines()


def test_the_round_trips_are_a_matrix(daemon: FakeDaemon) -> None:
    one = member(1, link(2), link(3, 31.26), received_bytes_s=2048, sent_bytes_s=10)
    lines = shown(daemon, one, member(2, link(1), link(3, None)), member(3, why="no answer"))
    assert lines[0] == "no connection is known to be broken"
    assert [line.split() for line in lines[2:]] == [
        ["MS", "web1", "web2", "web3", "IN", "OUT", "WHY"],
        ["web1", "-", "0.4", "31.3", "2.0", "KiB/s", "10", "B/s"],
        ["web2", "0.4", "-", "?", "-", "-"],
        ["web3", "?", "?", "-", "-", "-", "no", "answer"],
    ]


def test_a_broken_connection_stands_out(daemon: FakeDaemon) -> None:
    apart = BrokenLink(one="web1", other="web2", one_heard_age_s=2.0, other_heard_age_s=600.0)
    one = member(1, link(2, is_lost=True))
    two = member(2, link(1, is_lost=True))
    lines = shown(daemon, one, two, member(3, state="failed", why="it has failed"), broken=[apart])
    heard = "web1 last heard from web2 2.0 s ago, web2 last heard from web1 10 min ago"
    assert lines[:2] == [f"packets between web1 and web2 get lost ({heard})", "failed: web3"]
    assert [line.split()[:3] for line in lines[3:]] == [
        ["MS", "web1", "web2"],
        ["web1", "-", "NONE"],
        ["web2", "NONE", "-"],
    ]


def test_a_large_cluster_has_one_line_for_each_member(daemon: FakeDaemon) -> None:
    others = [link(number, number / 10) for number in range(2, MATRIX_MAX + 1)]
    rows = [member(1, *others, link(99, 0.1, is_lost=True)), member(2, why="no answer")]
    rows += [member(number) for number in range(3, MATRIX_MAX + 2)]
    lines = shown(daemon, *rows, unasked=7)
    assert lines[1] == "7 more members are not shown"
    assert lines[3].split("  ")[0] == "FROM"
    assert lines[4].split() == ["web1", "0.6", "1.0", "1", "-", "-"]
    assert lines[5].split() == ["web2", "?", "?", "?", "-", "-", "no", "answer"]
