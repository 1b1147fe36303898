"""The programs that should run on simulated hosts when nothing disturbs them any more."""

from __future__ import annotations

import collections
from typing import Final

from muster_protocol.programs.records import Allocation, Program
from muster_protocol.scheduler import instances
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms
from muster_protocol.types import NodeId
from muster_simulator.machines.programs import LONG_RUN_S, MINUTE_S
from muster_simulator.machines.worker_hosts import WorkerHost, WorkerHosts

START_S: Final = 15.0
"""How late a scheduled run may start."""

WALL_ERROR_S: Final = 2.0
"""How far the wall clock of a leader, which dates the runs, may be behind."""


def unexpected(workers: WorkerHosts, stored: StoredPrograms) -> list[str]:
    """The programs that should run and do not, or run and should not."""
    now = workers.heap.now
    nodes = {host.node: host for host in workers.hosts}
    have = collections.Counter(process.copy for _, process in workers.running())
    wanted: dict[InstanceKey, None] = {}
    faults = []
    for name, entry in stored.programs.items():
        for slot in instances.slots_of(entry.record, nodes):
            wanted[name, slot] = None
            allocation_entry = stored.allocations.get((name, slot))
            allocation = allocation_entry.record if allocation_entry is not None else Allocation()
            reason = _why_wrong(entry.record, allocation, (name, slot) in have, now)
            if entry.record.at_boot:
                reason = _why_not_since_boot(entry.record, allocation, nodes[NodeId(slot)])
            if reason:
                faults.append(f"{name}/{slot} {reason}")
    faults += [f"{instance} runs" for instance in have if instance not in wanted]
    return faults + [f"{instance} runs twice" for instance in wanted if have[instance] > 1]


def _why_wrong(program: Program, allocation: Allocation, is_running: bool, now: float) -> str:
    if program.cron:
        last = max(allocation.due_wall, program.declared_wall)
        if last > now + instances.CLOCK_SKEW_S:
            return "waits for a time that lies too far ahead"
        late_s = START_S + LONG_RUN_S if program.waits else START_S
        return "missed a run" if now - last > MINUTE_S + late_s else ""
    return "" if is_running or instances.is_over(program, allocation) else "does not run"


def _why_not_since_boot(program: Program, allocation: Allocation, host: WorkerHost) -> str:
    """A job at boot has run since the last boot, unless that was before its declaration."""
    if allocation.boot != str(host.boots):
        return f"has not followed boot {host.boots}"
    ran_at = max(allocation.due_wall, allocation.ended.wall if allocation.ended else 0.0)
    has_run = ran_at >= host.booted - WALL_ERROR_S
    is_older = host.booted <= program.declared_wall
    return "" if has_run or is_older else "has not run since its host has booted"
