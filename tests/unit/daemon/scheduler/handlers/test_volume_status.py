"""What the leader knows about the data of programs, for users."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster.scheduler.handlers.volume_status import DIVERGED, UNRELATED, data_row, is_replicated
from muster_protocol.errors import Refused
from muster_protocol.programs.exchange import HostData, SentReplica
from muster_protocol.programs.records import (
    LIVE,
    Allocation,
    DataRules,
    InstanceEnd,
    NewestReplica,
    Origin,
    Program,
    Task,
    VolumeVersion,
)
from muster_protocol.scheduler.overview import DataView, InstanceView, Overview
from muster_protocol.types import NodeId
from muster_protocol.volumes.start_rules import KnownData, choose

A, B = NodeId("a" * 32), NodeId("b" * 32)
RUNS = Allocation(session="1", node=A)
ENDED = Allocation(ended=InstanceEnd(node=A, epoch=7))


def overview(
    allocation: Allocation, copy: SentReplica, *, asked: int = 0, **view: object
) -> Overview:
    """The data of `wiki`, whose host `a` sends this replica, and has answered question 3."""
    program = Program(task=Task(command=("wiki",), data="/srv/wiki"), data=DataRules())
    here = HostData("wiki", VolumeVersion(7, LIVE), 100.0, 50, 2, replicas=(copy,), asked=3)
    data = DataView(
        hosts={A: here, B: HostData("wiki", VolumeVersion(6, 9), 60.0, 40, 2)}, asked=asked
    )
    copies = (InstanceView("wiki", "0", 7 if allocation.session else 0, allocation),)
    return Overview(
        is_leader=True,
        programs={"wiki": program},
        instances=copies,
        data={"wiki": replace(data, **view)},
    )


def test_a_replica_is_as_new_as_its_sender_says() -> None:
    """It knows this before the other host reports it."""
    row = data_row(
        overview(RUNS, SentReplica(B, VolumeVersion(7, 5), 90.0)), "wiki", {A: "a", B: "b"}
    )
    assert (row.node, [host.node for host in row.hosts]) == ("a", ["a", "b"])
    assert (row.hosts[1].mark, row.hosts[1].wall, row.hosts[1].size_bytes) == (
        VolumeVersion(7, 5),
        90.0,
        40,
    )


def test_a_volume_with_lost_changes_is_named() -> None:
    """After a failover, the former host has them."""
    allocation = replace(RUNS, origin=Origin(lost=((VolumeVersion(6, 5), VolumeVersion(6, LIVE)),)))
    row = data_row(overview(allocation, SentReplica(A)), "wiki", {A: "a", B: "b"})
    assert [host.trouble for host in row.hosts] == ["", DIVERGED]


@pytest.mark.parametrize(("wall", "was_empty"), [(0.0, True), (5.0, False)])
def test_a_first_start_without_any_volume_is_reported(wall: float, was_empty: bool) -> None:
    allocation = replace(RUNS, origin=Origin(wall=wall))
    assert data_row(overview(allocation, SentReplica(B)), "wiki", {}).was_empty == was_empty


def test_a_restored_store_names_the_hosts_that_have_not_reported() -> None:
    stored = overview(
        ENDED, SentReplica(B), newest=NewestReplica(mark=VolumeVersion(7, 5), nodes=(B,)), hosts={}
    )
    row = data_row(stored, "wiki", {A: "a", B: "b"})
    assert (row.node, row.last) == ("", "a")
    assert [(host.node, host.mark) for host in row.hosts] == [("b", VolumeVersion(7, 5))]


def test_data_are_safe_when_the_snapshot_that_was_asked_for_has_arrived() -> None:
    copy = SentReplica(B, VolumeVersion(7, 5), 90.0)
    assert not is_replicated(overview(RUNS, copy, asked=4), "wiki", waited_s=0.0)
    assert is_replicated(overview(RUNS, copy, asked=3), "wiki", waited_s=0.0)
    assert not is_replicated(
        overview(RUNS, copy), "wiki", waited_s=0.0
    )  # a new leader was not asked


def test_data_of_a_stopped_program_are_safe_after_the_last_snapshot() -> None:
    copy = SentReplica(B, VolumeVersion(7, LIVE), 100.0)
    whole = overview(ENDED, copy, newest=NewestReplica(mark=VolumeVersion(7, LIVE)))
    assert is_replicated(whole, "wiki", waited_s=0.0)
    with pytest.raises(Refused, match="its last host alone has all its data"):
        is_replicated(
            overview(ENDED, copy, newest=NewestReplica(mark=VolumeVersion(7, 5))),
            "wiki",
            waited_s=0.0,
        )


def test_the_reason_is_reported_when_no_host_takes_a_replica() -> None:
    full = overview(RUNS, SentReplica(B, why_not="its disk is full"), asked=4)
    assert not is_replicated(full, "wiki", waited_s=1.0)  # perhaps it was only restarted
    with pytest.raises(Refused, match="wiki is not replicated: its disk is full"):
        is_replicated(full, "wiki", waited_s=10.0)


def test_an_older_replica_of_a_removed_program_is_not_said_to_have_lost_writes() -> None:
    known = KnownData(found={A: HostData("wiki", VolumeVersion(7, LIVE))}, revision=7)
    allocation = replace(RUNS, origin=choose(DataRules(), Allocation(), known).origin)
    row = data_row(overview(allocation, SentReplica(A)), "wiki", {A: "a", B: "b"})
    assert [host.trouble for host in row.hosts] == ["", UNRELATED]
