"""The cluster version: which members support which one, and how the leader raises it.

The members gossip which version their cluster uses, and which they support. `Upgrading` raises the
version when every member supports the next one; `muster_protocol.store.versions` has the rules.
Raising is an ordinary write to the store. So a retry is harmless, and any node may request it; the
leader checks whether it is allowed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Final

from muster.base.polling import until_poll
from muster.store.proposals import attempt
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.base.wire.raft import Configuration
from muster_protocol.effects import Notify
from muster_protocol.errors import OutcomeUnknown, Refused
from muster_protocol.membership.member import MemberView
from muster_protocol.store import commands
from muster_protocol.store.raft.events import Role
from muster_protocol.store.versions import (
    MemberVersion,
    next_version,
    upgrade_blockers,
    why_not_yet,
)
from muster_protocol.types import ClusterId, NodeId

if TYPE_CHECKING:
    from muster.store.ports import Ports
    from muster.store.voter_view import VoterView


CHECK_INTERVAL_S: Final = 2.0
"""How often the leader checks whether it can raise the version."""

STARTUP_DELAY_S: Final = 10.0
"""A voter that has started waits this long before it raises the version. By then it has compared
its member table with another node's, and so it also knows the members without a seat."""

RAISED_WITHIN_S: Final = STARTUP_DELAY_S + CHECK_INTERVAL_S + 1.5
"""A leader that has just started raises the version within this time, including the commit.
Requests wait for that, so it must stay below the clients' timeout of 15 s."""

FOUNDING_ENTRIES: Final = 1
"""The length of a new cluster's log. A new cluster raises the version without waiting for
`STARTUP_DELAY_S`, so that its first users have all features at once."""

RAISE_TIMEOUT_S: Final = 5.0
"""How long one attempt to raise the version may take. Another one follows later."""


def announced_version(members: Iterable[MemberView], cluster: ClusterId) -> int:
    """The highest version that a voter of this cluster says is in use. 0: none says it."""
    voters = (member for member in members if member.meta.voter)
    return max((m.meta.protocol_min for m in voters if m.meta.cluster_id == cluster), default=0)


def member_versions_of(
    members: Iterable[MemberView],
    cluster: ClusterId,
    electorate: Configuration | None,
    names: Mapping[NodeId, str],
) -> tuple[MemberVersion, ...]:
    """The members of this cluster, and the voters that are no members now, each with the newest
    version that it supports."""
    present = {
        member.id: member
        for member in members
        if member.meta.cluster_id == cluster and member.state is not MemberState.LEFT
    }
    seats = {NodeId(seat.node) for seat in electorate.seats} if electorate else set()
    unseen = sorted(seats - present.keys())
    return (
        *(MemberVersion(member.name, member.meta.protocol_max) for member in present.values()),
        *(MemberVersion(names.get(node, node[:8]), None) for node in unseen),
    )


def why_not_propose(
    operation: commands.Operation, version: int, speakers: Callable[[], tuple[MemberVersion, ...]]
) -> str:
    """Why a leader may not propose this operation in a cluster of this version; "" if it may. It
    lists the `speakers` only if they matter: each transaction comes here."""
    if isinstance(operation, commands.Raise):
        blockers = upgrade_blockers(operation.version, speakers())
        if not blockers:
            return ""
        return f"not every member supports version {operation.version}: {blockers[0]}"
    reason = why_not_yet(operation, version)
    if not reason:
        return ""
    blockers = upgrade_blockers(version + 1, speakers())
    return f"{reason}; {blockers[0]}" if blockers else f"{reason}: run `muster upgrade --finish`"


class Upgrading:
    """Raises the cluster's version when all members are ready, while its voter leads."""

    def __init__(
        self, voter: VoterView, ports: Ports, speakers: Callable[[], tuple[MemberVersion, ...]]
    ) -> None:
        """`speakers`: the nodes that must support a version before the cluster uses it."""
        self._voter = voter
        self._clock = ports.world.clock
        self._ports = ports
        self._speakers = speakers
        self._reported = ""

    async def run(self) -> None:
        """Raise the version whenever it can be raised, until cancelled."""
        if self._voter.journal.last_index > FOUNDING_ENTRIES:
            await self._clock.sleep(STARTUP_DELAY_S)
        while True:
            await until_poll(self._clock, CHECK_INTERVAL_S)
            if self._voter.core.role is Role.LEADER and self._ports.settings().auto_upgrade:
                current = self._voter.version
                target = next_version(current, self._speakers())
                if target > current:
                    await self._raise(target)

    async def _raise(self, version: int) -> None:
        session = self._ports.world.entropy.token_bytes(16).hex()
        revision = self._voter.replica.registry.revision
        wall = self._clock.wall()
        command = commands.Command(session, 1, revision, wall, commands.Raise(version))
        try:
            deadline = self._clock.now() + RAISE_TIMEOUT_S
            await attempt(self._voter.propose, command, deadline=deadline)
        except (Refused, OutcomeUnknown) as error:
            reason = str(error)
            if reason != self._reported:  # report each reason once, not with each attempt
                self._ports.notify(Notify("cluster.version.not.raised", fields={"reason": reason}))
            self._reported = reason
        else:
            self._reported = ""
            self._ports.notify(Notify("cluster.version.raised", fields={"version": version}))
