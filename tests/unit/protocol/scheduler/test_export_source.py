"""From which host a volume is exported, and which host gets an imported one."""

from __future__ import annotations

import pytest

from muster_protocol.control.backups import VolumeHostRow
from muster_protocol.errors import LocalError, Refused
from muster_protocol.programs.exchange import HostData, SentReplica
from muster_protocol.programs.records import (
    LIVE,
    NO_MARK,
    Allocation,
    DataRules,
    InstanceEnd,
    Origin,
    Program,
    Task,
    VolumeVersion,
)
from muster_protocol.scheduler.export_source import Sources, sources
from muster_protocol.scheduler.overview import DataView
from muster_protocol.volumes.import_hosts import choose_host

ENDED = Allocation(ended=InstanceEnd(node="a", epoch=9), origin=Origin(base=VolumeVersion(8, LIVE)))


def found(
    allocation: Allocation, *, stale: bool = False, use: str = "", **hosts: VolumeVersion | HostData
) -> Sources:
    data = {n: e if isinstance(e, HostData) else HostData("wiki", e) for n, e in hosts.items()}
    rules = DataRules(use=use, use_wall=float(bool(use)))
    return sources("wiki", rules, allocation, DataView(hosts=data), name_of=str, stale=stale)


def test_a_running_program_is_exported_from_its_newest_replica() -> None:
    """Its host knows that before the replica's host reports it."""
    running = Allocation(session="s", node="a", origin=Origin())
    here = HostData(
        "wiki", VolumeVersion(9, LIVE), replicas=(SentReplica("c", VolumeVersion(9, 5)),)
    )
    assert found(running, a=here, b=VolumeVersion(9, 4), c=VolumeVersion(9, 3)) == Sources(
        ("c",), VolumeVersion(9, 5)
    )
    assert found(running, a=VolumeVersion(9, LIVE), b=NO_MARK) == Sources(("a",))


@pytest.mark.parametrize(
    "allocation", [ENDED, Allocation(session="s", node="a", origin=ENDED.origin)]
)
def test_a_version_on_trial_is_exported_from_the_kept_snapshot_alone(allocation) -> None:
    def of(**marks):
        view = DataView(hosts={node: HostData("wiki", mark) for node, mark in marks.items()})
        return sources(
            "wiki", DataRules(), allocation, view, name_of=str, stale=True, is_gated=True
        )

    assert of(a=VolumeVersion(9, LIVE), b=VolumeVersion(8, LIVE)).nodes == ("b",)
    with pytest.raises(Refused, match="from before its trial"):
        of(a=VolumeVersion(9, LIVE))


def test_a_stopped_program_is_exported_where_it_ran() -> None:
    assert found(
        ENDED, b=VolumeVersion(9, LIVE), a=VolumeVersion(9, LIVE), c=VolumeVersion(9, 2)
    ).nodes == ("a", "b")
    moved = HostData("wiki", VolumeVersion(9, LIVE), is_original=True)
    assert found(ENDED, a=VolumeVersion(9, LIVE), b=moved).nodes == (
        "b",
        "a",
    )  # or where it was moved
    assert found(ENDED, a=VolumeVersion(8, LIVE)).nodes == ("a",)  # its last start never took place
    assert found(ENDED, use="b", a=VolumeVersion(9, LIVE), b=NO_MARK).nodes == ("b",)


@pytest.mark.parametrize("mark", [VolumeVersion(9, 2), VolumeVersion(8, LIVE)])
def test_older_data_are_exported_only_on_request(mark: VolumeVersion) -> None:
    with pytest.raises(Refused, match="newest data of wiki are on no host"):
        found(ENDED, b=mark)
    assert found(ENDED, stale=True, b=mark) == Sources(("b",), mark)


def test_a_volume_goes_to_a_host_that_can_run_its_program_and_has_the_space() -> None:
    program, ssd = Program(task=Task(), labels={"disk": "ssd"}, prefer=("e",)), {"disk": "ssd"}
    unfit = [
        VolumeHostRow(node="a", why_not="no user wiki"),
        VolumeHostRow(node="b", free_bytes=99),
        VolumeHostRow(node="c", free_bytes=9, labels=ssd),
    ]
    with pytest.raises(LocalError, match=r"a: no user wiki; b: .* disk=ssd; c: the volume needs"):
        choose_host("wiki", program, unfit, size_bytes=10)
    hosts = unfit + [VolumeHostRow(node=node, free_bytes=10, labels=ssd) for node in "de"]
    assert choose_host("wiki", program, hosts, size_bytes=10, first=["c"]).node == "e"
    assert choose_host("wiki", program, hosts, size_bytes=10, first=["d"]).node == "d"
    assert choose_host("wiki", program, hosts, size_bytes=10, last=["e"]).node == "d"
