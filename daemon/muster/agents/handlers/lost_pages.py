"""Gives up the lost pages that are in the way of a removal or an import."""

from __future__ import annotations

from muster.agents.stored.access import has_revision
from muster.store.access import StoreAccess
from muster.store.handlers.stored_records import StoredRecords, consistency_of
from muster_protocol.agents.stored_agents import described
from muster_protocol.base import features
from muster_protocol.effects import Notify
from muster_protocol.errors import Refused
from muster_protocol.store.commands import Abandon, Done
from muster_protocol.store.losses import LAST_LOSS, LOSSES
from muster_protocol.store.pages import PAGED
from muster_protocol.store.tables import end_of
from muster_protocol.types import Severity


async def give_up_pages(node: StoreAccess, name: str, refused: Refused) -> bool:
    """Call this if the store has refused a change of a program's agents. Returns whether lost pages
    were the reason, and are gone now. Errors: Refused, OutcomeUnknown."""
    if refused.reason != "down" or not features.SALVAGE.in_cluster(node.cluster_version()):
        return False
    before = await StoredRecords(node).read(LAST_LOSS)
    own = [(prefix + name, end_of(f"{prefix}{name}/")) for prefix in PAGED]
    spans = tuple(
        (first, end)
        for first, end in await consistency_of(node).lost_spans()
        if any(first < own_end and own_first < end for own_first, own_end in own)
    )
    if not spans:
        return False
    # Another node may have been faster, and the spans may have new data by now.
    is_first = has_revision(LAST_LOSS, before.revision if before else 0)
    result = await StoredRecords(node).execute(Abandon((is_first,), spans))
    if isinstance(result, Done):
        fields = {"program": name, "reason": await loss_since(node, result.revision - 1)}
        node.log("calling", Notify("store.pages.lost", Severity.ERROR, fields))
    return True


async def loss_since(node: StoreAccess, revision: int) -> str:
    """Name the agents whose pages were given up after this revision; "" if there are none."""
    entry = await StoredRecords(node).read(LAST_LOSS)
    if entry is None or entry.revision <= revision or not (loss := LOSSES.decode(entry.value)):
        return ""
    return described(loss)
