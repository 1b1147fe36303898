"""One seeded run in which the disks of a majority are full, stalled or slow.

Other runs demand progress only after their faults have ended. This one demands it meanwhile:

* `disks-leader`: troubled disks alone do not change the leader, unless they are full. If the
  leader goes, full or slow disks elect another one.
* `disks-programs`: no instance stops, unless an election needs more time than a lease has.
* `disks-progress`: with full or slow disks, the instance of a killed worker starts again. With
  stalled ones, it does as soon as they work.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final, Literal

import msgspec
import trio

from muster.base.disk_space import LOW_BYTES
from muster.base.world import SeededEntropy
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.errors import OutcomeUnknown, Refused, first_of
from muster_protocol.programs.records import PROGRAMS, Program, Task, record_bytes
from muster_protocol.store.commands import Put
from muster_simulator.checkers.violated import Violated
from muster_simulator.cluster import SimCluster, SimNode
from muster_simulator.deterministic import run_seeded
from muster_simulator.watch import ClusterWatch

Trouble = Literal["full", "stalled", "slow"]
Election = Literal["none", "handover", "crash"]

TROUBLES: Final[tuple[Trouble, ...]] = ("full", "stalled", "slow")
ELECTIONS: Final[tuple[Election, ...]] = ("none", "handover", "crash")

HARMLESS_SYNC_S: Final = 0.8
"""Up to this duration of a sync, leases outlast an election and the new leader's first commits."""

OBSERVE_S: Final = 12.0
"""Longer than a lease."""

PROGRESS_TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.25


class DisksOptions(msgspec.Struct, frozen=True, kw_only=True):
    """`spared`: how many disks stay well. `sync_s`: of the slowest disk, if they are slow."""

    seed: int
    trouble: Trouble
    election: Election = "none"
    nodes: int = 3
    spared: int = 0
    spares_leader: bool = False
    sync_s: float = HARMLESS_SYNC_S


def generate_options(seed: int) -> DisksOptions:
    """The options of a seed. Stalled disks get no election, because they can store no vote."""
    rng = SeededEntropy(str(seed)).stream("options")
    trouble = rng.choice(TROUBLES)
    nodes = rng.choice((3, 3, 5))
    spared = rng.randint(0, nodes // 2)
    return DisksOptions(
        seed=seed,
        trouble=trouble,
        election="none" if trouble == "stalled" else rng.choice(ELECTIONS),
        nodes=nodes,
        spared=spared,
        spares_leader=spared > 0 and rng.random() < 0.5,
        sync_s=rng.choice((0.4, HARMLESS_SYNC_S, 2.0, 3.0)),
    )


class DisksRun:
    """Whole nodes with an instance on each, and a client that keeps writing."""

    def __init__(self, options: DisksOptions) -> None:
        self._options = options
        self._rng = SeededEntropy(str(options.seed)).stream("disks")

    def run(self) -> None:
        """Run to the end. Errors: Violated."""
        try:
            run_seeded(self._run, seed=str(self._options.seed))
        except ExceptionGroup as group:
            raise first_of(group) from None

    async def _run(self) -> None:
        async with trio.open_nursery() as nursery:
            self._cluster = SimCluster(
                nursery,
                self._options.nodes,
                seed=str(self._options.seed),
                log=lambda sim, _component, note: self._watch.note(sim, note),
            )
            self._watch: ClusterWatch = ClusterWatch(self._cluster)
            self._workers = self._cluster.add_workers(self._rng)
            self._workers.failing = 0.0
            try:
                await self._cluster.start()
                await self._scenario(await self._cluster.founded(), nursery)
            finally:
                self._cluster.unblock_all()
            nursery.cancel_scope.cancel()

    async def _scenario(self, leader: SimNode, nursery: trio.Nursery) -> None:
        options = self._options
        others = [sim for sim in self._cluster.nodes if sim is not leader]
        self._rng.shuffle(others)
        program = Program(task=Task(command=("web",)), replicas=options.nodes)
        await _put(leader, PROGRAMS + "web", record_bytes(program))
        await self._until(self._all_run, "disks-progress", "the program does not start")
        await trio.sleep(self._rng.uniform(2.0, 3.0))
        before = self._epochs(others)
        ordered = [leader, *others] if options.spares_leader else [*others, leader]
        for sim in ordered[options.spared :]:
            self._trouble(sim)
        nursery.start_soon(self._write_forever, others[0])
        term = leader.components.consistency.term
        await trio.sleep(OBSERVE_S)
        if options.trouble != "full" and leader.components.consistency.term != term:
            raise Violated("disks-leader", "the leader has left, though no majority is better off")
        if options.election != "none":
            await self._elect(leader)
        is_too_slow = options.trouble == "slow" and options.sync_s > HARMLESS_SYNC_S
        if not (is_too_slow and options.election != "none") and before - self._epochs(others):
            raise Violated("disks-programs", f"instances have stopped on {options.trouble} disks")
        for sim in self._cluster.nodes:
            sim.host.disk.unhang()
        self._workers.kill_worker(self._workers.host(others[0]))
        await self._until(self._all_run, "disks-progress", "an instance does not start again")

    def _trouble(self, sim: SimNode) -> None:
        disk = sim.host.disk
        if self._options.trouble == "full":
            disk.capacity_bytes = disk.used_bytes() + self._rng.choice((0, LOW_BYTES // 2))
        elif self._options.trouble == "stalled":
            disk.hang()
        else:
            sim.host.durations_s["fsync"] = self._options.sync_s * self._rng.uniform(0.8, 1.0)

    async def _elect(self, leader: SimNode) -> None:
        cluster = self._cluster
        if self._options.election == "crash":
            await cluster.crash(leader)
        else:
            leader.components.consistency.transfer_leadership()
        await trio.sleep(OBSERVE_S)
        await self._until(lambda: cluster.leader(*cluster.up), "disks-leader", "nobody is elected")
        if not leader.is_up:
            await cluster.start(leader)

    async def _write_forever(self, sim: SimNode) -> None:
        while True:
            with contextlib.suppress(Refused, OutcomeUnknown):  # these disks may take no write
                await _put(sim, "key", b"value")
            await trio.sleep(self._rng.uniform(0.1, 3.0))

    def _epochs(self, nodes: list[SimNode]) -> set[int]:
        return {epoch for sim in nodes for epoch in self._workers.host(sim).processes}

    def _all_run(self) -> bool:
        return len(self._epochs(self._cluster.nodes)) == self._options.nodes

    async def _until(self, condition: Callable[[], object], checker: str, what: str) -> None:
        deadline = trio.current_time() + PROGRESS_TIMEOUT_S
        while not condition():
            if trio.current_time() > deadline:
                raise Violated(checker, what)
            await trio.sleep(POLL_INTERVAL_S)
            self._watch.poll()


async def _put(sim: SimNode, key: str, value: bytes) -> None:
    await StoredRecords(sim.running.ports).execute(Put(key, value))
