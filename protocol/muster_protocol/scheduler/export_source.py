"""Which hosts have data that an export of a volume may save.

A volume that a program writes is no snapshot, so the export of a running program comes from a
replica, which the caller has synced. Without one, the program's host takes a snapshot for the
export. A stopped program is exported from a host that has all that it ever wrote.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from muster_protocol.errors import Refused
from muster_protocol.programs.exchange import HostData
from muster_protocol.programs.records import LIVE, NO_MARK, Allocation, DataRules, VolumeVersion
from muster_protocol.scheduler.overview import DataView
from muster_protocol.types import NodeId
from muster_protocol.volumes.start_rules import is_lost


class Sources(msgspec.Struct, frozen=True):
    """The hosts that have the data with this mark, the best first."""

    nodes: tuple[NodeId, ...]
    mark: VolumeVersion = NO_MARK


def sources(
    name: str,
    rules: DataRules,
    allocation: Allocation,
    view: DataView,
    *,
    name_of: Callable[[NodeId], str],
    stale: bool,
    is_gated: bool = False,
) -> Sources:
    """`stale`: older data will do, if the newest are out of reach. `is_gated`: the last start was
    provisional, so only the snapshot from before it counts. Errors: Refused."""
    origin = allocation.origin
    last = NodeId(allocation.ended.node if allocation.ended else "")
    if not allocation.session and rules.use_wall > (origin.use_wall if origin else 0.0):
        chosen = tuple(node for node in view.hosts if name_of(node) == rules.use)
        if not chosen:
            raise Refused("conflict", f"{name} waits for its data on {rules.use}: muster ps {name}")
        return Sources(chosen)
    if origin is None:
        raise Refused("not-found", f"{name} has never run, so it has no data yet")
    marks = {node: data.mark for node, data in view.hosts.items()}
    if is_gated:
        # The trial's host may not have reported yet that the new version has started there.
        tried_on = allocation.node if allocation.session else last
        kept = [node for node, mark in marks.items() if mark == origin.base and node != tried_on]
        kept.sort(key=lambda node: view.hosts[node].is_original)  # a replica knows its time
        if not kept:
            raise Refused(
                "conflict", f"no host in reach has the snapshot of {name} from before its trial"
            )
        return Sources(tuple(kept), origin.base)
    if allocation.session:
        for replica in view.hosts.get(NodeId(allocation.node), HostData(name)).replicas:
            marks[replica.node] = max(replica.mark, marks.get(replica.node, NO_MARK))
        marks = {n: mark for n, mark in marks.items() if n != allocation.node and mark != NO_MARK}
    marks = {node: mark for node, mark in marks.items() if not is_lost(mark, origin.lost)}
    if not marks and allocation.session:
        return Sources((NodeId(allocation.node),))
    if not marks:
        raise Refused("conflict", f"no host in reach has a snapshot of {name}: muster data {name}")
    best = max(marks.values())
    nodes = [node for node, mark in marks.items() if mark == best]
    if allocation.session:
        return Sources(tuple(nodes), best)
    has_all = allocation.ended is not None and best == VolumeVersion(allocation.ended.epoch, LIVE)
    never_began = last in nodes and best == origin.base
    if not (has_all or never_began or stale):
        raise Refused("conflict", f"the newest data of {name} are on no host in reach")
    # Somebody may have edited the original, also since its host last reported.
    edits = {node: view.hosts[node].edits for node in nodes}
    nodes = [node for node in nodes if edits[node] == max(edits.values())]
    nodes.sort(
        key=lambda node: (not view.hosts[node].is_original, node != (allocation.node or last))
    )
    return Sources(tuple(nodes), best)
