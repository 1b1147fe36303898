"""Sights of a healthy, a degraded and a split cluster, for the page and `muster top`."""

from __future__ import annotations

import math

from muster.health.page.collect import PageView
from muster_protocol.control.health import HealthResult, HistoryResult, HostHealth, Series
from muster_protocol.control.methods import EventItem, Problem
from muster_protocol.control.programs import InstanceRow, ProgramRow, ProgramsResult
from muster_protocol.control.topology import BrokenLink, LinkRow, OutlookRow, TopologyResult
from muster_protocol.programs.records import Program, Task
from testkit.fake_daemon import a_status

WALL = 1_790_000_000.0
SIGNS = ("cpu", "memory", "disk:/var")


def a_host(number: int, state: str = "alive", **signs: float) -> HostHealth:
    """web1 leads."""
    usual = {"cpu": 0.1 * number, "memory": 0.4 + 0.05 * number, "disk:/": 0.3, "disk:/var": 0.55}
    return HostHealth(
        name=f"web{number}",
        address=f"10.0.0.{number}:7411",
        state=state,
        role="leader" if number == 1 else "voter",
        signs={**usual, **signs},
        age_s=5.0 if state == "alive" else 840.0,
    )


def a_program(name: str, node: str, state: str = "running", note: str = "") -> ProgramRow:
    instance = InstanceRow(
        copy="0", state=state, node=node, note=note, age_s=7_200.0 if node else None
    )
    return ProgramRow(name=name, state=state, copies=[instance], program=Program(task=Task()))


def an_event(number: int, words: str, cause: str = "", severity: str = "info") -> EventItem:
    return EventItem(
        number=number, wall=WALL - 600 + 60 * number, type="node.joined", severity=severity,
        subject="", words=words, cause=cause,
    )  # fmt: skip


def _history(hosts: list[HostHealth], points: int = 60) -> HistoryResult:
    """Each vital sign swings, and ends at its newest value. Unresponsive hosts lack recent ones."""
    series = []
    for place, host in enumerate(hosts):
        for sign in SIGNS:
            now = host.signs[sign]
            swing = 0.0 if sign.startswith("disk") else 0.08
            values: list[float | None] = [
                now * (0.75 + 0.25 * at / points) + swing * math.sin(at / 4 + place)
                for at in range(points)
            ]
            if host.state != "alive":
                values[-5:] = [None] * 5
            series.append(Series(host=host.name, sign=sign, values=values))
    return HistoryResult(step_s=180.0, series=series)


def _topology(names: list[str], lost: list[tuple[str, str]], silent: list[str]) -> TopologyResult:
    def link(one: str, other: str) -> LinkRow:
        is_lost = (one, other) in lost or (other, one) in lost
        return LinkRow(id=other, name=other, round_trip_ms=0.4, is_lost=is_lost, heard_age_s=1.0)

    rows = [
        OutlookRow(id=one, name=one, state="failed", why="it has failed")
        if one in silent
        else OutlookRow(
            id=one, name=one, state="alive", links=[link(one, o) for o in names if o != one]
        )
        for one in names
    ]
    broken = [
        BrokenLink(one=one, other=other, one_heard_age_s=40.0, other_heard_age_s=40.0)
        for one, other in lost
    ]
    return TopologyResult(node="web1", members=rows, broken=broken)


def healthy(hosts: int = 3) -> PageView:
    """Nothing is wrong."""
    found = [a_host(number + 1, cpu=0.1 + 0.05 * number) for number in range(hosts)]
    names = [host.name for host in found]
    return PageView(
        wall=WALL,
        status=a_status(members_alive=hosts, members_total=hosts),
        health=HealthResult(hosts=found),
        history=_history(found),
        programs=ProgramsResult(
            is_held=False, programs=[a_program("shop", "web2"), a_program("mail", "web3")], hosts=[]
        ),
        topology=_topology(names, [], []),
        events=[an_event(1, "web3 joined"), an_event(2, "web1 became the leader")],
    )


def degraded() -> PageView:
    """web3 is dead, and the disk of web2 is nearly full."""
    found = [a_host(1), a_host(2, **{"disk:/var": 0.975}), a_host(3, "failed")]
    dead = Problem(
        what="web3 has failed: the host is up, but musterd does not run there",
        next="on web3: systemctl start musterd",
    )
    full = Problem(
        what="the disk /var of web2 is 98 % full",
        next="see what is large, on web2: du -xh /var | sort -h | tail -20",
    )
    return PageView(
        wall=WALL,
        status=a_status(
            verdict="DEGRADED", reason=full.what, problems=[full, dead], members_alive=2,
            voters_reachable=2,
        ),
        health=HealthResult(hosts=found),
        history=_history(found),
        programs=ProgramsResult(
            is_held=False,
            programs=[
                a_program("shop", "web2"),
                a_program("mail", "web1"),
                a_program("report", "", "waiting", "no host has the label gpu=yes"),
            ],
            hosts=[],
        ),
        topology=_topology(["web1", "web2", "web3"], [], ["web3"]),
        events=[
            an_event(1, "web3 failed", "it answered nobody for 5 s", "error"),
            an_event(2, "mail moved from web3 to web1", "web3 failed"),
        ],
    )  # fmt: skip


def split() -> PageView:
    """web1 and web2 are cut off from the other three of five hosts."""
    found = [a_host(number, "alive" if number < 3 else "failed") for number in range(1, 6)]
    found = [host if host.name != "web1" else _follower(host) for host in found]
    cut = Problem(
        what="2 of 5 voters in reach, 3 needed",
        next="check web3, web4, web5 and the network",
    )
    return PageView(
        wall=WALL,
        status=a_status(
            verdict="NOT QUORATE", reason=cut.what, problems=[cut], members_alive=2,
            members_total=5, voters_reachable=2, voters_total=5, role="follower", leader="",
            leader_name="", standing="minority",
        ),
        health=HealthResult(hosts=found),
        history=_history(found),
        topology=_topology([host.name for host in found], [], ["web3", "web4", "web5"]),
        events=[an_event(1, "this side lost the quorum", "3 voters do not answer", "error")],
    )  # fmt: skip


def _follower(host: HostHealth) -> HostHealth:
    return HostHealth(
        name=host.name, address=host.address, state=host.state, role="voter", signs=host.signs,
        age_s=host.age_s,
    )  # fmt: skip


SAMPLES = {"healthy": healthy, "degraded": degraded, "split": split}
