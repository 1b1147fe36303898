"""Makes the store read-only while too many members have full disks.

Each member says so by a tag in its metadata (`base.disk_space`). While too few voters have
free space, the leader takes no changes but its own. A leader whose own disk is full transfers
leadership if another voter can lead. `store.raft.survivors` decides both.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from muster.base.disk_space import FULL, TAG
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.effects import Notify
from muster_protocol.store.raft.survivors import should_hand_over, why_read_only
from muster_protocol.types import NodeId, Severity

if TYPE_CHECKING:
    from muster.context import HostContext
    from muster.store.component import ConsistencyManager


HAND_OVER_RETRY_INTERVAL_S: Final = 5.0
"""How long a leader waits before it tries again to hand over."""


class FullDisks:
    """Watches the members of one node. Call `check` about once a second."""

    def __init__(self, node: HostContext) -> None:
        self._node = node
        self._hand_over_not_before = 0.0
        self.read_only = ""
        """Why the cluster takes no changes; "" if it does."""

    def check(self, me: NodeId, consistency: ConsistencyManager) -> None:
        """Set `read_only`, and hand over if this leader has no free space."""
        electorate = consistency.configuration
        full = self.full_members()
        self.read_only = why_read_only(electorate, full) if electorate is not None else ""
        # If the cluster is read-only, another leader would have no free space either.
        if not consistency.leads() or self.read_only or electorate is None:
            return
        now = self._node.clock.now()
        if should_hand_over(me, electorate, full) and now >= self._hand_over_not_before:
            self._hand_over_not_before = now + HAND_OVER_RETRY_INTERVAL_S
            self._node.log("node", Notify("disk.low.hands.over", Severity.WARNING))
            consistency.transfer_leadership(tuple(full))

    def full_members(self) -> Mapping[NodeId, str]:
        """The names of the members whose disks are full, by id."""
        node = self._node
        full = {
            member.id: member.name
            for member in node.members()
            if member.meta.tags.get(TAG) == FULL and member.state is MemberState.ALIVE
        }
        # For this node, ask the disk itself: gossip may still carry the old tag.
        full.pop(node.me, None)
        if node.disk_space.is_low:
            full[node.me] = node.name
        return full
