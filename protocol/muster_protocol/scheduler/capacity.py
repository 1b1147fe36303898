"""How much memory programs need, and how much each host has for them.

Besides `gpus`, only memory decides whether a program fits a host. If it is scarce, the kernel ends
programs. If processor time is scarce, they are only slower.

**A program needs** the most that an instance of its present version has used in the last day.
Before it has run, its limit counts (`muster run --memory`). Without either, nobody knows its need,
and every host has capacity for it. Jobs come and go, so those that run take no capacity.

**A host has capacity** for what fits beside everything that the cluster does not run there. The
best value of the last six hours counts: a nightly backup of the host itself must raise no alert.

Both values are kept for up to twice as long. So a peak that comes each night is never forgotten.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Container, Hashable, Mapping
from typing import Any, Final

import msgspec

from muster_protocol.programs.agent_names import SHARDS
from muster_protocol.programs.records import Allocation, Program, StoredRecord
from muster_protocol.scheduler.worker_sessions import ReportedWorker
from muster_protocol.types import NodeId, UInt

NEED_WINDOW_S: Final = 86_400.0
CAPACITY_WINDOW_S: Final = 21_600.0


class Shortage(msgspec.Struct, frozen=True, array_like=True):
    """The programs that would find no host with enough memory if one host died, the largest first.
    `needs_bytes`: of the largest. `nearest`: the host to which `missing_bytes` more would help."""

    programs: tuple[str, ...]
    needs_bytes: UInt
    nearest: NodeId
    missing_bytes: UInt
    needs_gpus: UInt = 0
    """If not 0, the programs lack GPUs instead of memory, and the first one needs so many."""


class Memory(msgspec.Struct, frozen=True):
    """`free`: the bytes that each node has for more instances. `needs`: those that an instance of
    each program needs. What is not known is missing."""

    free: Mapping[str, float] = {}
    needs: Mapping[str, int] = {}


class MemoryHistory:
    """The memory that workers have reported to one leader, in one term."""

    def __init__(self) -> None:
        self._used = _WindowedMax(NEED_WINDOW_S)
        """By a program's name and version."""
        self._capacity = _WindowedMax(CAPACITY_WINDOW_S)
        """By node: for all instances of the cluster together."""

    def read(
        self,
        workers: Mapping[str, ReportedWorker],
        allocations: Mapping[tuple[str, str], StoredRecord[Allocation]],
        *,
        classes: Container[str] = (),
        now: float,
    ) -> None:
        """Add what the workers report now. `classes`: the keyed ones. Their shards are in few
        processes, so each one needs an equal part of all that the class uses."""
        together: Counter[tuple[str, int]] = Counter()
        for worker in workers.values():
            total = worker.renew.facts.memory_bytes
            free = worker.renew.load.memory
            if total and free is not None:
                used = sum(state.memory_bytes or 0 for state in worker.states.values())
                self._capacity.add(worker.node, total * free + used, now)
        for (name, _), entry in allocations.items():
            holder = workers.get(entry.record.session)
            state = holder.states.get(entry.revision) if holder is not None else None
            if state is None or state.memory_bytes is None:
                continue
            if name in classes:
                together[name, entry.record.version] += state.memory_bytes
            else:
                self._used.add((name, entry.record.version), state.memory_bytes, now)
        for key, used in together.items():
            self._used.add(key, used / SHARDS, now)

    def now(
        self,
        programs: Mapping[str, StoredRecord[Program]],
        allocations: Mapping[tuple[str, str], StoredRecord[Allocation]],
    ) -> Memory:
        """The needs of these programs, and the capacity that the hosts have beside them."""
        used = self._used.all()
        needs = {}
        for name, stored in programs.items():
            limit = stored.record.task.memory_bytes_max / (SHARDS if stored.record.keyed else 1)
            needs[name] = int(used.get((name, stored.record.version), limit))
        free = self._capacity.all()
        for (name, _), entry in allocations.items():
            node = entry.record.node
            program = programs.get(name)
            if entry.record.session and node in free and program and not program.record.task.once:
                free[node] -= needs[name]
        return Memory(free, needs)


class _WindowedMax:
    """The highest value of each key in the last `span_s`, and up to twice as long."""

    def __init__(self, span_s: float) -> None:
        self._span_s = span_s
        self._began = -math.inf
        self._older: dict[Any, float] = {}
        self._newest: dict[Any, float] = {}

    def add(self, key: Hashable, value: float, now: float) -> None:
        if now - self._began >= self._span_s:
            self._began = now
            self._older = self._newest
            self._newest = {}
        self._newest[key] = max(value, self._newest.get(key, value))

    def all(self) -> dict[Any, float]:
        newest = self._newest.items()
        return self._older | {key: max(value, self._older.get(key, value)) for key, value in newest}
