"""What is said of members that do not answer, by what gossip knows."""

from __future__ import annotations

import msgspec
import pytest

from muster.membership.member_problems import classify_absence, fix_missing
from muster_protocol.base.wire.membership import MemberState, NodeMeta
from muster_protocol.membership.lifeguard import REFUSED, SILENT
from muster_protocol.membership.member import Accusation, MemberView
from muster_protocol.types import Address, NodeId


def a_member(number: int, state: MemberState, *reasons: str) -> MemberView:
    return MemberView(
        id=NodeId(f"{number:032x}"),
        name=f"n{number}",
        address=Address(f"10.0.0.{number}", 7411),
        incarnation=1,
        state=state,
        since=0.0,
        last_seen=0.0,
        meta=NodeMeta(voter=True),
        suspected_by=tuple(Accusation(NodeId("a" * 32), reason) for reason in reasons),
    )


START = "on n3: systemctl start musterd"


@pytest.mark.parametrize(
    ("state", "reasons", "what", "fix"),
    [
        (MemberState.STOPPED, [], "n3 was stopped", START),
        (MemberState.FAILED, [REFUSED], "n3 has failed: the host is up", START),
        (MemberState.FAILED, [SILENT], "n3 has failed: nothing answers at 10.0.0.3:7411", "nc -vz"),
        (MemberState.FAILED, [REFUSED, SILENT], "n3 has failed: nothing answers", "nc -vz"),
        (MemberState.FAILED, [], "n3 has failed: nothing answers", "nc -vz"),
        (MemberState.SUSPECT, [REFUSED], "n3 may have failed: the host is up", "wait"),
    ],
)
def test_an_absent_member_has_a_cause_and_a_fix(
    state: MemberState, reasons: list[str], what: str, fix: str
) -> None:
    absence = classify_absence(a_member(3, state, *reasons))
    assert absence is not None
    assert absence.what.startswith(what)
    assert fix in absence.fix


def test_a_node_of_a_test_cluster_is_started_as_the_others_were() -> None:
    member = msgspec.structs.replace(
        a_member(3, MemberState.STOPPED), address=Address("127.0.0.3", 7411)
    )
    absence = classify_absence(member)
    assert absence is not None
    assert absence.fix == fix_missing({"n3": member})
    assert absence.fix == "muster dev revive n3"


def test_a_killed_host_of_a_test_cluster_is_not_said_to_be_up() -> None:
    member = msgspec.structs.replace(
        a_member(3, MemberState.FAILED, REFUSED), address=Address("127.0.0.3", 7411)
    )
    absence = classify_absence(member)
    assert absence is not None
    assert absence.what == "n3 has failed: musterd does not run there"


@pytest.mark.parametrize("state", [MemberState.ALIVE, MemberState.LEFT])
def test_who_is_there_or_left_is_not_absent(state: MemberState) -> None:
    assert classify_absence(a_member(3, state)) is None


def test_missing_voters_are_started_first_where_a_host_answers() -> None:
    off = a_member(3, MemberState.STOPPED)
    dead = a_member(2, MemberState.FAILED, SILENT)
    assert fix_missing({"n2": dead, "n3": off}) == START
    seen = "check n2, n4 and the network; muster status there says what they see"
    assert fix_missing({"n2": dead, "n4": None}) == seen
    assert fix_missing({"n2": None}).endswith("muster join ADDRESS")
    blocked = a_member(5, MemberState.ALIVE)
    assert fix_missing({"n2": dead, "n5": blocked}) == "muster doctor"
