"""The leader's order to replace some members of a running group (`programs.members`).

The order is stored before the worker gets it. So even if the host dies, the cluster knows that the
new version may have written to the volume. Writing the `Allocation` itself would change the epoch.
The order is therefore an `Update` beside it, which `StoredReader` applies to the allocation.
"""

from __future__ import annotations

import msgspec

from muster_protocol.programs.exchange import Phase
from muster_protocol.programs.host_ports import claimed_ports
from muster_protocol.programs.members import outdated_members
from muster_protocol.programs.overlap import overlaps
from muster_protocol.programs.records import Program, Update, record_bytes, update_key
from muster_protocol.programs.side_members import side_members
from muster_protocol.programs.slots import absent_members
from muster_protocol.scheduler.changes import PlannedChange
from muster_protocol.scheduler.decision import Decision
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms
from muster_protocol.store.commands import Delete, Put


class MemberUpdate(msgspec.Struct, frozen=True):
    """These members stop once `change` is committed. Until then, each decision proposes it. An
    overlapping release has none, because the old version serves until the switch."""

    members: tuple[str, ...]
    change: PlannedChange


def update_of(decision: Decision, instance: InstanceKey, program: Program) -> MemberUpdate | None:
    """How an outdated instance gets the new version in place; None if it has to restart."""
    stored = decision.stored
    state = decision.state(instance)
    if state is None or state.phase is Phase.STOPPING or instance in decision.previous_leaving:
        return None
    members = outdated_members(program, state)
    if members is None or stored.is_gated(instance):  # its data return to the snapshot
        return None
    entry = stored.allocations[instance]
    update = Update(epoch=entry.revision, version=program.version, ports=claimed_ports(program))
    earlier = stored.updates.get(instance)
    put = Put(update_key(*instance), record_bytes(update), earlier.revision if earlier else 0)
    signal = decision.signal("cluster.group.updated", instance, entry.record, members=list(members))
    change = PlannedChange(put, (signal,) if members else ())
    return MemberUpdate(interrupted(program, state.slot, members), change)


def interrupted(program: Program, slot: str, replaced: tuple[str, ...]) -> tuple[str, ...]:
    """Those of the replaced members whose clients have to wait, or to go elsewhere."""
    if not set(replaced).isdisjoint(absent_members(program, slot)):
        return replaced  # one was scaled down
    return () if overlaps(program.task, replaced, side_members(program)) else replaced


def stale_updates(stored: StoredPrograms) -> list[PlannedChange]:
    """The changes that delete the updates of instances that have ended."""
    return [
        PlannedChange(Delete(update_key(*instance), update.revision))
        for instance, update in stored.updates.items()
        if (entry := stored.allocations.get(instance)) is None
        or entry.revision != update.record.epoch
    ]
