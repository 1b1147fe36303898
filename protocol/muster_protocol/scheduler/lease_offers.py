"""The leader offers workers the voters' keepers for their leases, and tells them of a pause."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from muster_protocol.base.wire.keepers import KEEPER_TAG
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.membership.member import MemberView
from muster_protocol.programs.terms import KeeperAddress, Keepers, LeaseOffer, majority_of
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.types import Address, NodeId


def keeper_address(member: MemberView) -> Address | None:
    """Where a member has last announced its keeper; None if it has none."""
    port = member.meta.tags.get(KEEPER_TAG, "")
    is_port = port.isdecimal() and 0 < int(port) < 2**16
    return Address(member.address.host, int(port)) if is_port else None


class LeaseOffers:
    """The offers of one leader."""

    def __init__(self) -> None:
        self._keepers: Keepers = ()
        self._incomplete_since: float | None = None

    def update(
        self, voters: Sequence[NodeId], members: Iterable[MemberView], *, now: float
    ) -> None:
        """Whenever Raft could fail a host over, the keepers must be able to prove its death."""
        known = {each.id: each for each in members if each.id in voters}
        addresses = {node: keeper_address(each) for node, each in known.items()}
        self._keepers = tuple(KeeperAddress(node, addresses.get(node)) for node in sorted(voters))
        living = (MemberState.ALIVE, MemberState.SUSPECT)
        up = [addresses[node] for node, each in known.items() if each.state in living]
        if None not in up or len(up) - up.count(None) > majority_of(self._keepers):
            self._incomplete_since = None
        elif self._incomplete_since is None:
            self._incomplete_since = now

    def offer(self, session: str, stored: StoredPrograms, *, now: float, wall: float) -> LeaseOffer:
        """For the reply to an open session. It needs `features.KEEPERS`."""
        since = self._incomplete_since
        pause = stored.pause
        return LeaseOffer(
            stored=stored.sessions[session].record.terms.number,
            keepers=self._keepers if any(each.address for each in self._keepers) else (),
            incomplete_s=None if since is None else now - since,
            pause=pause.revision if pause is not None else 0,
            pause_left_s=pause.record.left_s(wall) if pause is not None else 0.0,
        )
