"""Which hosts have data that an export of a volume may save.

A volume that a program writes is no snapshot, so the export of a running program comes from a
replica, which the caller has synced. Without one, the program's host takes a snapshot for the
export. A stopped program is exported from a host that has all that it ever wrote.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec

from muster_protocol.errors import Refused
from muster_protocol.programs.exchange import HostData
from muster_protocol.programs.records import (
    LIVE,
    NO_MARK,
    Allocation,
    DataRules,
    Origin,
    VolumeVersion,
)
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
    if not allocation.session and rules.use_wall > (origin.use_wall if origin else 0.0):
        # An operator has chosen a host with `muster data use`, and no start has followed yet.
        chosen = tuple(node for node in view.hosts if name_of(node) == rules.use)
        if not chosen:
            raise Refused("conflict", f"{name} waits for its data on {rules.use}: muster ps {name}")
        return Sources(chosen)
    if origin is None:
        raise Refused("not-found", f"{name} has never run, so it has no data yet")
    if is_gated:
        return _from_before_trial(name, allocation, origin, view)
    if allocation.session:
        return _of_running(name, NodeId(allocation.node), origin, view)
    return _of_stopped(name, allocation, origin, view, stale=stale)


def _from_before_trial(
    name: str, allocation: Allocation, origin: Origin, view: DataView
) -> Sources:
    """The trial's own host is left out. It may still report the old snapshot, although the new
    version has written there since."""
    tried_on = allocation.node if allocation.session else _last_host(allocation)
    kept = [n for n, data in view.hosts.items() if data.mark == origin.base and n != tried_on]
    if not kept:
        reason = f"no host in reach has the snapshot of {name} from before its trial"
        raise Refused("conflict", reason)
    kept.sort(key=lambda node: view.hosts[node].is_original)  # only a replica knows its time
    return Sources(tuple(kept), origin.base)


def _of_running(name: str, home: NodeId, origin: Origin, view: DataView) -> Sources:
    """The newest replicas, or else the program's host. That host learns of a complete replica
    before the replica's own host has reported it."""
    marks = {node: data.mark for node, data in view.hosts.items()}
    for replica in view.hosts.get(home, HostData(name)).replicas:
        marks[replica.node] = max(replica.mark, marks.get(replica.node, NO_MARK))
    replicas = {node: mark for node, mark in marks.items() if node != home and mark != NO_MARK}
    return _newest(replicas, origin) or Sources((home,))


def _of_stopped(
    name: str, allocation: Allocation, origin: Origin, view: DataView, *, stale: bool
) -> Sources:
    """The hosts with all that the program wrote. Without `stale`, an older snapshot is refused,
    because it would look like a complete export."""
    newest = _newest({node: data.mark for node, data in view.hosts.items()}, origin)
    if newest is None:
        raise Refused("conflict", f"no host in reach has a snapshot of {name}: muster data {name}")
    ended, last = allocation.ended, _last_host(allocation)
    has_all = ended is not None and newest.mark == VolumeVersion(ended.epoch, LIVE)
    never_began = last in newest.nodes and newest.mark == origin.base
    if not (has_all or never_began or stale):
        raise Refused("conflict", f"the newest data of {name} are on no host in reach")
    # Somebody may have edited the original, also since its host last reported.
    most_edits = max(view.hosts[node].edits for node in newest.nodes)
    nodes = [node for node in newest.nodes if view.hosts[node].edits == most_edits]
    home = allocation.node or last
    nodes.sort(key=lambda node: (not view.hosts[node].is_original, node != home))
    return Sources(tuple(nodes), newest.mark)


def _newest(marks: Mapping[NodeId, VolumeVersion], origin: Origin) -> Sources | None:
    """Data that a failover has given up do not count, however high their mark is."""
    valid = {node: mark for node, mark in marks.items() if not is_lost(mark, origin.lost)}
    if not valid:
        return None
    best = max(valid.values())
    return Sources(tuple(node for node, mark in valid.items() if mark == best), best)


def _last_host(allocation: Allocation) -> NodeId:
    return NodeId(allocation.ended.node if allocation.ended else "")
