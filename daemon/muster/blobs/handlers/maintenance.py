"""Keeps `safe-to-stop`, `leave` and `forget` from taking the last copy of a blob away."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from muster_protocol.blobs.durable.records import BLOBS
from muster_protocol.errors import Refused

if TYPE_CHECKING:
    from muster.blobs.handlers.durable import DurableHandlerContext
    from muster_protocol.types import NodeId

COUNT_TIMEOUT_S: Final = 5.0
"""More than a survey takes, and less than a client waits."""


async def why_blobs_need(node: DurableHandlerContext, member: NodeId) -> str:
    """Why the cluster cannot do without this member's copies; "" if it can. Without a quorum,
    only a node whose replica shows blobs objects, because `forget` must work there too."""
    store = node.store()
    if store is None or node.blob_surveys is None:
        return ""
    replica = store.applied
    if replica is not None and not replica.count(BLOBS.removesuffix("/")):
        return ""
    reason = "no leader replies"
    try:
        with node.clock.move_on_after(COUNT_TIMEOUT_S):
            return await node.blob_surveys.why_needed(member)
    except Refused as error:
        reason = str(error)
    return "" if replica is None else f"the copies of artifacts cannot be counted ({reason})"
