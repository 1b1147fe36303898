"""Finds the voters without a keeper, and the keepers that workers do not reach, on the leader.

Both are warnings: the leader grants the leases instead. A cluster without any keeper was installed
that way, so only the status of each host and `muster doctor` mention it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from muster_protocol.base.wire.membership import MemberState
from muster_protocol.health.problems import Problem
from muster_protocol.membership.member import MemberView
from muster_protocol.programs.terms import KEEPER_MISSING_AFTER_S, KeeperAddress
from muster_protocol.scheduler.lease_offers import keeper_address
from muster_protocol.scheduler.lease_status import Contact, contact_of
from muster_protocol.scheduler.overview import LeaseView
from muster_protocol.types import NodeId, Severity


class KeeperProblems:
    """Reports only what lasts. A host that has just died or started explains a silent keeper."""

    def __init__(self) -> None:
        self._since: dict[tuple[str, str], float] = {}

    def read(
        self,
        leases: Sequence[LeaseView],
        members: Sequence[MemberView],
        voters: Collection[NodeId],
        *,
        now: float,
        wall: float,
    ) -> list[Problem]:
        found = {(each.key, each.node): each for each in _found(leases, members, voters, wall)}
        self._since = {key: self._since.get(key, now) for key in found}
        return [found[key] for key, at in self._since.items() if now - at >= KEEPER_MISSING_AFTER_S]


def _found(
    leases: Sequence[LeaseView],
    members: Sequence[MemberView],
    voters: Collection[NodeId],
    wall: float,
) -> Iterator[Problem]:
    if not (leases and any(map(keeper_address, members))):
        return
    silent = {
        each.node: each.report.silent
        for each in leases
        if each.report is not None and contact_of(each) is Contact.RENEWING
    }
    for voter in members:
        if voter.id not in voters or voter.state is not MemberState.ALIVE:
            continue
        name = voter.name
        address = keeper_address(voter)
        keeper = KeeperAddress(voter.id, address)
        if address is None:
            text = f"{name} runs no keeper, so programs may stop when the cluster has no leader"
            fix = f"on {name}: systemctl start muster-keeper; journalctl -u muster-keeper"
            yield Problem("keeper", name, Severity.WARNING, text, fix, wall)
        elif hosts := sorted(each.name for each in members if keeper in silent.get(each.id, ())):
            text = f"the keeper of {name} at UDP {address} does not answer {', '.join(hosts)}"
            fix = f"let UDP port {address.port} through to {name}, and its replies back"
            yield Problem("keeper-port", name, Severity.WARNING, text, fix, wall)
