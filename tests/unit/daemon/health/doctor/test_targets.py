"""Which other nodes and addresses a node checks."""

from __future__ import annotations

from typing import Any, cast

import pytest
import trio

from muster.base.world import SeededEntropy, TrioClock
from muster.health.doctor.peer_check import (
    DoctorParts,
    MemberDoctor,
    Target,
    cause_of,
    check_packets,
)
from muster_protocol.base.wire.membership import MemberState, NodeMeta
from muster_protocol.membership.member import MemberView
from muster_protocol.types import Address, NodeId
from testkit.fake_node import FakeNode

ME = NodeId("0" * 32)
OWN = Address("10.0.0.1", 7411)


def a_member(number: int, **changes: Any) -> MemberView:
    usual = {
        "id": NodeId(f"{number:032x}"), "name": f"n{number}", "incarnation": 1,
        "address": Address(f"10.0.0.{number}", 7411), "state": MemberState.ALIVE, "since": 0.0,
        "last_seen": 0.0, "meta": NodeMeta(voter=True), "suspected_by": (),
    }  # fmt: skip
    return MemberView(**{**usual, **changes})


def targets(*members: MemberView, joins: tuple[Address, ...] = ()) -> list[Target]:
    none = cast("Any", None)
    at = DoctorParts(
        clock=TrioClock(),
        entropy=SeededEntropy("targets"),
        network=none,
        streams=none,
        address=lambda: OWN,
        settings=dict,
    )
    node = FakeNode(me=ME, members=lambda: members)
    doctor = MemberDoctor(at, node)
    return doctor.targets(joins, [])


def test_voters_come_first_and_who_is_gone_on_purpose_does_not() -> None:
    found = targets(
        a_member(2, meta=NodeMeta()),
        a_member(3),
        a_member(4, state=MemberState.LEFT),
        a_member(5, state=MemberState.STOPPED),
        a_member(6, state=MemberState.FAILED),
        a_member(7, state=MemberState.SUSPECT),
        a_member(0),
    )
    assert [(one.name, one.state) for one in found] == [
        ("n3", "alive"), ("n6", "failed"), ("n7", "suspect"), ("n2", "alive"),
    ]  # fmt: skip


def test_a_failed_member_is_not_looked_for_where_its_successor_is() -> None:
    old = a_member(9, state=MemberState.FAILED, address=Address("10.0.0.2", 7411))
    assert [one.name for one in targets(old, a_member(2))] == ["n2"]


def test_addresses_to_join_by_are_looked_at_where_no_member_is() -> None:
    joins = (OWN, Address("10.0.0.2", 7411), Address("10.0.0.8", 7411), Address("10.0.0.8", 7411))
    found = targets(a_member(2), joins=joins)
    assert [(str(one.address), one.origin) for one in found] == [
        ("10.0.0.2:7411", "member"), ("10.0.0.8:7411", "join"),
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("passes", "word"),
    [
        ({"small", "large", "whole"}, "fine"),
        ({"small", "large"}, "pieces"),
        ({"small"}, "small"),
        (set(), "none"),
        ({"whole"}, "none"),
    ],
)
async def test_packets_are_tried_from_small_to_large(passes: set[str], word: str) -> None:
    asked: list[str] = []

    async def ask(*, is_large: bool, is_whole: bool, within_s: float) -> bool:
        del within_s
        await trio.lowlevel.checkpoint()
        asked.append("whole" if is_whole else "large" if is_large else "small")
        return asked[-1] in passes

    assert await check_packets(ask) == word
    assert len(asked) <= 9, "no more than a member sends for an answer"


async def test_one_lost_packet_is_no_fault() -> None:
    answers = iter([False, False, True, False, True])

    async def ask(*, is_large: bool, is_whole: bool, within_s: float) -> bool:
        del is_large, is_whole, within_s
        await trio.lowlevel.checkpoint()
        return next(answers)

    assert await check_packets(ask) == "fine"


def test_a_failed_connection_has_a_word() -> None:
    for error, word in (
        (ConnectionRefusedError(), "connection-refused"),
        (TimeoutError(), "timeout"),
        (OSError(113, "No route to host"), "unreachable"),
    ):
        assert cause_of(error) == word
