"""A network partition, as this node and the reachable members see it.

The others are asked for their links each time, because gossip hides a broken connection: a member
counts as alive as long as anybody reaches it.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from muster.membership.member_problems import fix_missing, fix_wiped, is_off, wiped_voters
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.control.store import SplitLink, SplitResult
from muster_protocol.health.event_rules import REASONS
from muster_protocol.membership.lifeguard import REFUSED
from muster_protocol.membership.topology import NetworkView, broken_pairs, lossy_direction
from muster_protocol.store import quorum

if TYPE_CHECKING:
    from muster.store.handlers.ports import PartitionHandlerContext
    from muster_protocol.membership.member import MemberView
    from muster_protocol.store.quorum import Evidence, QuorumVerdict
    from muster_protocol.types import NodeId

REPLY_TIMEOUT_S: Final = 1.0
"""Time for the replies of the members. Scripts run `muster partition` before a job, and a member
that has just died must not hold them up for long."""

QUERIED_MEMBERS_MAX: Final = 32
"""Members that are asked. Each costs a handshake with 4 ms of CPU."""

EVENTS_MAX: Final = 500
"""The newest events that are searched for lost members. Reading them takes 4 ms."""


async def observe_partition(
    node: PartitionHandlerContext, evidence: Evidence, verdict: QuorumVerdict
) -> SplitResult:
    """How the network is partitioned, as the reachable members see it together."""
    me = node.me
    now = node.clock.now()
    members = [each for each in node.members() if each.state is not MemberState.LEFT]
    names = node.names()
    missing = {v: names.get(v, v[:8]) for v in evidence.voters if v not in evidence.reachable}
    wiped = wiped_voters(missing, members)
    outlooks = await _outlooks(node, members)
    flapping = quorum.flapping_members(list(_losses(node)), now=node.clock.wall())
    split = quorum.partition_seen_from(
        me,
        [
            quorum.SeenMember(
                each.id,
                is_alive=each.state is MemberState.ALIVE,
                is_down=is_off(each),
                heard_age_s=None if each.last_seen is None else now - each.last_seen,
            )
            for each in members
            if each.id != me
        ],
        evidence,
        [_link(outlooks, *pair) for pair in broken_pairs(outlooks)],
        is_flapping=bool(flapping),
    )
    response = quorum.response_to(split, verdict, evidence.voters)
    result = SplitResult(
        kind=split.kind.value,
        groups=[sorted(names.get(each, each[:8]) for each in group) for group in split.groups],
        broken=[
            SplitLink(
                one=names.get(link.one, link.one),
                other=names.get(link.other, link.other),
                is_one_way=link.is_one_way,
            )
            for link in split.broken
        ],
        down=sorted(each.name for each in members if is_off(each)),
        unsteady=list(flapping),
        strategy=response.strategy.value if response is not None else "",
        why=response.reason if response is not None else "",
    )
    if verdict.voters - len(wiped) < verdict.bar and wiped:
        reason = "too many voters have come back with an empty state directory"
        strategy = quorum.PartitionStrategy.MANUAL_INTERVENTION.value
        advice = fix_wiped(wiped.values())
        return SplitResult(
            kind=quorum.PartitionKind.NONE.value,
            groups=[sorted(each.name for each in members if each.state is MemberState.ALIVE)],
            strategy=strategy,
            why=reason,
            advice=advice,
        )
    reachable = [names.get(voter, voter) for voter in evidence.reachable]
    is_half = 2 * len(reachable) == len(evidence.voters)
    return msgspec.structs.replace(
        result, advice=_advice(result, members, half=sorted(reachable) if is_half else [])
    )


async def _outlooks(
    node: PartitionHandlerContext, members: Sequence[MemberView]
) -> dict[NodeId, NetworkView]:
    """The links of this node, and the links that the reachable members report."""
    me = node.me
    topology = node.topology()
    if topology is None:
        return {}
    local = topology.outlook()
    lost = {link.node for link in local.links if link.is_lost}
    queried = [
        each
        for each in members
        if each.state is MemberState.ALIVE and each.id != me and each.id not in lost
    ]
    replies = await topology.ask(queried[:QUERIED_MEMBERS_MAX], timeout_s=REPLY_TIMEOUT_S)
    return {
        me: local,
        **{id_: each for id_, each in replies.items() if isinstance(each, NetworkView)},
    }


def _link(outlooks: Mapping[NodeId, NetworkView], one: NodeId, other: NodeId) -> quorum.BrokenLink:
    direction = lossy_direction(outlooks, one, other)
    if direction is None:
        return quorum.BrokenLink(one, other)
    return quorum.BrokenLink(*direction, is_one_way=True)


def _losses(node: PartitionHandlerContext) -> Iterator[tuple[str, float]]:
    """The members that were lost lately, by the events. One whose daemon crashes is not
    isolated."""
    since = node.clock.wall() - quorum.FLAP_WINDOW_S
    for event in itertools.islice(node.events(), EVENTS_MAX):
        if event.wall < since:
            return
        if event.kind in ("member.failed", "link.lost") and REASONS[REFUSED] not in event.cause:
            yield event.subject, event.wall


def _advice(result: SplitResult, members: Sequence[MemberView], *, half: Sequence[str]) -> str:
    """The next step for the operator; "" if there is none. `half`: the reachable voters, if they
    are exactly half of all."""
    if not (result.strategy or result.down):
        return ""
    missing = [*result.down, *(name for group in result.groups[1:] for name in group)]
    if result.strategy == quorum.PartitionStrategy.MANUAL_INTERVENTION and half and not result.down:
        absent = ", ".join(missing)
        survivors = ",".join(half)
        return (
            f"bring {absent} or the network back; only if you have switched {absent} off for good: "
            f"muster partition resolve --keep {survivors}"
        )
    if missing:
        by_name: dict[str, MemberView | None] = {member.name: member for member in members}
        return fix_missing({name: by_name.get(name) for name in missing})
    if result.unsteady:
        return f"check cable, network card and switch port of {', '.join(result.unsteady)}"
    return _repair(
        result.broken, [member.name for member in members if member.state is MemberState.ALIVE]
    )


def _repair(broken: Sequence[SplitLink], alive: Sequence[str]) -> str:
    """The next step if connections are broken. `alive`: the members that somebody reaches."""
    pairs = ", ".join(f"{link.one} and {link.other}" for link in broken)
    advice = f"check cables, switches and firewalls between {pairs}"
    for link in broken:
        if link.is_one_way:
            advice += f": packets from {link.one} to {link.other} get lost"
    bridges = [name for name in alive if all(name not in (e.one, e.other) for e in broken)]
    if len(bridges) == 1:
        advice += f"; until then, do not stop {bridges[0]}: only it connects them"
    return advice
