"""The control method of `muster topology`: each member's view of the network (`NetworkView`), side
by side."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from muster.control.requests import Caller, Handlers
from muster.membership.handlers.ports import MembershipHandlerContext
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.control import methods as m
from muster_protocol.control.topology import BrokenLink, LinkRow, OutlookRow, TopologyResult
from muster_protocol.errors import Refused
from muster_protocol.membership.topology import Link, NetworkView, broken_pairs
from muster_protocol.types import NodeId

if TYPE_CHECKING:
    from muster_protocol.membership.member import MemberView

SHOWN_MAX: Final = 64
"""Members in one answer. Each costs a handshake with 4 ms of CPU, and the links between a hundred
would not fit into a reply. Broken links to other members are reported all the same."""

SHOWN: Final = (MemberState.ALIVE, MemberState.SUSPECT, MemberState.FAILED)


class TopologyHandlers(Handlers[MembershipHandlerContext]):
    """Answers the request of `muster topology`, on one node."""

    async def topology(self, _params: m.NoParams, _caller: Caller) -> TopologyResult:
        me = self._node.me
        discovery = self._node.discovery()
        if discovery is None:
            raise Refused("unsupported", "the component `discovery` is switched off on this node")
        members = [member for member in self._node.members() if member.state in SHOWN]
        shown = sorted(members, key=lambda member: (member.id != me, member.name, member.id))[
            :SHOWN_MAX
        ]
        to_ask = [
            member for member in shown if member.id != me and member.state is not MemberState.FAILED
        ]
        replies = {me: discovery.topology.outlook(), **await discovery.topology.ask(to_ask)}
        outlooks = {
            node: reply for node, reply in replies.items() if isinstance(reply, NetworkView)
        }
        names = {member.id: member.name for member in shown}
        rows = [_row(member, replies.get(member.id, "it has failed"), names) for member in shown]
        return TopologyResult(
            node=me,
            members=sorted(rows, key=lambda row: (row.name, row.id)),
            broken=_broken(outlooks, self._node.names()),
            unasked=len(members) - len(shown),
        )


def _row(member: MemberView, reply: NetworkView | str, names: Mapping[NodeId, str]) -> OutlookRow:
    state = member.state.name.lower()
    if isinstance(reply, str):
        return OutlookRow(id=member.id, name=member.name, state=state, why=reply)
    return OutlookRow(
        id=member.id,
        name=member.name,
        state=state,
        links=[_link(link, names[link.node]) for link in reply.links if link.node in names],
        received_bytes_s=reply.received_bytes_s,
        sent_bytes_s=reply.sent_bytes_s,
    )


def _link(link: Link, name: str) -> LinkRow:
    return LinkRow(
        id=link.node,
        name=name,
        round_trip_ms=None if link.round_trip_us is None else link.round_trip_us / 1000,
        is_lost=link.is_lost,
        heard_age_s=_seconds(link.heard_ms),
    )


def _broken(
    outlooks: Mapping[NodeId, NetworkView], names: Mapping[NodeId, str]
) -> list[BrokenLink]:
    def heard_age_s(node: NodeId, other: NodeId) -> float | None:
        links = outlooks[node].links if node in outlooks else ()
        return next((_seconds(link.heard_ms) for link in links if link.node == other), None)

    pairs = broken_pairs(outlooks)
    links_broken = [
        BrokenLink(
            one=names.get(one, one),
            other=names.get(other, other),
            one_heard_age_s=heard_age_s(one, other),
            other_heard_age_s=heard_age_s(other, one),
        )
        for one, other in (sorted(pair, key=lambda node: names.get(node, node)) for pair in pairs)
    ]
    return sorted(links_broken, key=lambda link: (link.one, link.other))


def _seconds(milliseconds: int | None) -> float | None:
    return None if milliseconds is None else milliseconds / 1000
