"""The instances that workers hold, and those that they may keep or have to give up."""

from __future__ import annotations

import collections
import functools

from muster_protocol.programs.exchange import InstanceState, Phase
from muster_protocol.programs.records import Allocation, Program, StoredRecord
from muster_protocol.programs.rollouts import Rollout
from muster_protocol.scheduler.gpus import GpuUsage
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms


class HeldInstances:
    """The instances that workers hold, by session and by node. A reply to a renewal needs only
    `by_session`, so the rest is computed when a decision asks for it."""

    def __init__(self, stored: StoredPrograms) -> None:
        self.allocations = stored.allocations
        self.programs = stored.programs
        self.by_session: dict[str, list[tuple[InstanceKey, StoredRecord[Allocation]]]] = (
            collections.defaultdict(list)
        )
        for instance, entry in self.allocations.items():
            if entry.record.session:
                self.by_session[entry.record.session].append((instance, entry))

    @functools.cached_property
    def classes(self) -> dict[str, int]:
        """The versions of the keyed classes, by name."""
        programs = self.programs.items()
        return {name: each.record.version for name, each in programs if each.record.task.keyed}

    @functools.cached_property
    def by_node(self) -> collections.Counter[str]:
        """The number of instances. All shards of a class count as one."""
        counts: collections.Counter[str] = collections.Counter()
        for held in self.by_session.values():
            shards = [name for (name, _), _ in held if name in self.classes]
            counts[held[0][1].record.node] += len(held) - len(shards) + len(set(shards))
        return counts

    @functools.cached_property
    def turns(self) -> dict[str, int]:
        """The nodes in the order in which they got their newest instance: 1 waits longest."""
        newest = {
            held[0][1].record.node: max(entry.revision for _, entry in held)
            for held in self.by_session.values()
        }
        return {node: n for n, node in enumerate(sorted(newest, key=newest.__getitem__), 1)}

    @functools.cached_property
    def gpus(self) -> GpuUsage:
        entries = self.allocations.items()
        allocations = [(name, entry.record) for (name, _), entry in entries if entry.record.gpus]
        known = (name for name, _ in allocations if name in self.programs)
        return GpuUsage(allocations, {name: self.programs[name].record for name in known})


def may_stay(state: InstanceState, stored: StoredPrograms) -> bool:
    """Whether an instance may go on when its worker opens a new session. An instance that may
    overlap with another one does: the new session takes it over without a restart."""
    if state.phase is Phase.ENDED:
        return True  # there is nothing to stop
    program = stored.programs.get(state.name)
    allocation = stored.allocations.get((state.name, state.slot))
    if program is None or not (program.record.is_wanted and program.record.task.may_overlap):
        return False
    # If no open session has the instance, its host may get it back. Otherwise it runs on another
    # host.
    return allocation is None or allocation.record.session not in stored.sessions


def is_superseded(allocation: Allocation, program: Program, rollout: Rollout | None) -> bool:
    """Whether a service has got other code since this instance was assigned. If it has not started
    yet, it never does: it would run the new code under the rules for the old. Nor does a job that
    needs another number of GPUs by now."""
    if allocation.gpus != program.task.gpus:
        return True
    if program.task.once or allocation.version == program.version:
        return False
    is_current = rollout is not None and rollout.version == program.version
    if rollout is not None and is_current and allocation.version in rollout.continuing:
        return False
    return not 0 < program.alike_since <= allocation.version
