"""One seeded run: deployments and backups under faults, then perhaps a disaster, then calm.

* `blob-readable`: each committed reference has a record and a sound copy, at all times.
* `blob-pinned`: so has each reference of a backup, while its pin lasts.
* `blob-kept`: no host deletes a copy of a committed reference, even if others remain.
* `blob-settled`: in the end, each reference has all its copies, and nothing else is left.
"""

from __future__ import annotations

import functools
import random
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from muster.base.world import SeededEntropy
from muster.blobs.durable.host import POLL_INTERVAL_S
from muster.blobs.durable.upkeep import start_durable_blobs
from muster.store.disaster_recovery import restore
from muster.store.disk.backups import Backup, BackupFileHeader
from muster.store.disk.state_replacement import rejoin
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.blobs.durable.records import ALL_OWNERS, BLOB_RECORDS, BLOBS, BlobFile
from muster_protocol.control.durable import OwnerParams
from muster_protocol.errors import first_of
from muster_protocol.programs.records import CLUSTER, DECODERS, PROGRAMS, RESUME
from muster_protocol.store.leases import LEASES
from muster_protocol.store.listing import items
from muster_protocol.store.registry import Registry
from muster_simulator.blobs.clients import Clients, handlers_of, pinned
from muster_simulator.blobs.disks import Disks
from muster_simulator.checkers.violated import Violated
from muster_simulator.cluster import SimCluster, SimNode
from muster_simulator.deterministic import run_seeded
from muster_simulator.program_operator import ME

FAULTS_S: Final = 120.0
SETTLE_TIMEOUT_S: Final = 300.0
SWEPT_S: Final = POLL_INTERVAL_S + 10.0
"""Each host sweeps within this time."""

SHAPES: Final = ((3, 3, False), (3, 3, False), (4, 3, False), (5, 5, False), (3, 2, True))
"""Hosts, voters with data, and whether there is a witness."""


class BlobsRun:
    def __init__(self, seed: int) -> None:
        self._seed = str(seed)
        self._rng = random.Random(f"blobs {seed}")
        self._size, self._voters, self._has_witness = self._rng.choice(SHAPES)
        self._wanted = self._voters // 2 + 1
        self._tolerated = 0 if self._has_witness else self._wanted - 1
        self._state = Registry()
        """The newest committed state."""
        self._is_restoring = False

    def run(self) -> int:
        """Returns the number of committed references. Errors: Violated."""
        try:
            run_seeded(self._run, seed=self._seed)
        except ExceptionGroup as group:
            raise first_of(group) from None
        return self._clients.commits

    async def _run(self) -> None:
        async with trio.open_nursery() as nursery:
            self._cluster = SimCluster(
                nursery,
                self._size,
                founders=self._voters,
                has_witness=self._has_witness,
                seed=self._seed,
                settings={"health.enabled": False},
            )
            self._disks = Disks(self._cluster.nodes, self._rng, self._check_removal)
            self._clients = Clients(self._cluster, self._disks, self._rng, self._tolerated)
            nursery.start_soon(self._check_forever)
            try:
                await self._scenario()
            finally:
                self._cluster.unblock_all()
            nursery.cancel_scope.cancel()

    async def _scenario(self) -> None:
        await self._start()
        await self._write_cluster_id(CLUSTER)
        async with trio.open_nursery() as work:
            for owner in "aabcd":
                work.start_soon(self._clients.deploy_forever, owner)
            work.start_soon(self._back_up_forever)
            await trio.sleep(15.0)
            older = Registry.of(self._state.capture())
            while trio.current_time() < FAULTS_S:
                await self._fault(self._rng.choice(self._cluster.nodes))
                await trio.sleep(self._rng.uniform(0.0, 20.0))
            work.cancel_scope.cancel()
        if not self._has_witness and self._rng.random() < 0.5:
            await self._disaster(older)
        await self._settle()

    async def _start(self) -> None:
        for sim in self._cluster.nodes:
            if not sim.is_up:
                await self._cluster.start(sim)
                assert sim.process is not None, sim.ended_why
                ports = sim.running.ports
                ports.blob_surveys = start_durable_blobs(ports, self._disks.of[sim], sim.process)

    # --- faults -------------------------------------------------------------------------------

    async def _fault(self, sim: SimNode) -> None:
        cluster = self._cluster
        disk = self._disks.of[sim]
        lasts_s = self._rng.uniform(1.0, 30.0)
        match self._rng.choice(("crash", "power", "pause", "isolate", "full", "rot")):
            case "crash":
                await cluster.crash(sim)
            case "power":
                await cluster.power_off()
            case "pause":
                cluster.pause(sim)
            case "isolate":
                for other in cluster.nodes:
                    if other is not sim:
                        cluster.fabric.cut(sim.host.ip, other.host.ip)
                if self._rng.random() < 0.5:  # it then has a stale replica during a sweep
                    await cluster.power_off(sim)
                    await self._start()
                    lasts_s = SWEPT_S
            case "full":
                disk.is_full = True
            case "rot":
                for file in list(disk.files):
                    self._disks.harm(file, tolerated=self._tolerated)
        await trio.sleep(lasts_s)
        disk.is_full = False
        cluster.resume(sim)
        cluster.fabric.heal_all()
        await self._start()

    async def _disaster(self, older: Registry) -> None:
        """Restore an older backup: either by mistake, or with its blobs onto empty disks."""
        await self._restore(older)
        if self._rng.random() < 0.5:
            await trio.sleep(SWEPT_S)
            await self._restore(self._state)
        else:
            for disk in self._disks.of.values():
                disk.files.clear()
            for owner, digest in _references(older):
                await self._insist(functools.partial(self._upload, owner, digest))
        self._state = Registry()
        self._is_restoring = False
        await self._write_cluster_id(RESUME)

    async def _restore(self, state: Registry) -> None:
        self._check()
        self._is_restoring = True
        await self._cluster.power_off()
        first, *others = self._cluster.nodes
        old = first.running.cluster_identity.cluster
        counters = state.revision, state.version, self._voters
        header = BackupFileHeader(1, old, "muster", first.name, "1", 0.0, *counters)
        backup = Backup(header, tuple(state.capture().slices()), "", 0)
        files = first.host.disk.mount()
        new, _ = restore(files, first.me, backup, SeededEntropy(old), wall=0.0)
        for sim in others:
            rejoin(sim.host.disk.mount(), new.cluster_id, token=old[:16], old=old)
        for sim in self._cluster.nodes:
            sim.host.disk.unmount()
        await self._start()

    async def _upload(self, owner: str, digest: str, sim: SimNode) -> None:
        async with pinned(sim, owner) as lease:
            await self._clients.upload(sim, owner, digest, lease)

    async def _write_cluster_id(self, key: str) -> None:
        async def write(sim: SimNode) -> None:
            records = StoredRecords(sim.running.ports)
            await records.revision_of_quorum()
            await records.write(key, sim.running.cluster_identity.cluster.encode())

        await self._insist(write)

    async def _insist(self, work: Callable[[SimNode], Awaitable[object]]) -> None:
        deadline = trio.current_time() + SETTLE_TIMEOUT_S
        while not await self._clients.attempt(work):
            if trio.current_time() > deadline:
                raise Violated("blob-settled", "a request keeps failing without any fault")
            await trio.sleep(1.0)

    # --- checks -------------------------------------------------------------------------------

    async def _check_forever(self) -> None:
        while True:
            await trio.sleep(0.25)
            self._check()

    def _check(self) -> None:
        if self._is_restoring:
            return
        for sim in self._cluster.nodes:
            store = sim.components.consistency if sim.has_started else None
            applied = store.applied if store is not None else None
            if applied is not None and applied.revision >= self._state.revision:
                self._state = applied
        self._check_readable("blob-readable", _references(self._state))

    def _check_removal(self, file: BlobFile) -> None:
        self._check()
        key = file.owner, file.sha256
        is_used = key in _references(self._state) and _files(self._state).get(key) == file
        if is_used and not self._is_restoring:
            raise Violated("blob-kept", f"a host has deleted its copy of {file}")

    def _check_readable(self, checker: str, references: list[tuple[str, str]]) -> None:
        files = _files(self._state)
        for owner, digest in references:
            file = files.get((owner, digest))
            if file is None or not self._disks.sound(file):
                missing = "record" if file is None else "sound copy"
                raise Violated(checker, f"blob {digest[:12]} of {owner} has no {missing}")

    async def _back_up_forever(self) -> None:
        async def back_up(sim: SimNode) -> None:
            async with pinned(sim, ALL_OWNERS) as lease:
                self._check()
                references = _references(self._state)
                await trio.sleep(self._rng.uniform(1.0, 25.0))
                if any(items(self._state.read, LEASES + lease)):
                    self._check_readable("blob-pinned", references)

        while True:
            await trio.sleep(self._rng.uniform(10.0, 120.0))
            await self._clients.attempt(back_up)

    async def _settle(self) -> None:
        deadline = trio.current_time() + SETTLE_TIMEOUT_S
        while True:
            await self._insist(lambda sim: handlers_of(sim).blobs_verify(OwnerParams(), ME))
            await trio.sleep(10.0)
            if not (reason := self._why_unsettled()):
                return
            if trio.current_time() > deadline:
                raise Violated("blob-settled", reason)

    def _why_unsettled(self) -> str:
        files = _files(self._state)
        if sorted(files) != _references(self._state):
            return "an unused record is left"
        for sim, disk in self._disks.of.items():
            if any(file not in files.values() for file in (*disk.files, *disk.aside)):
                return f"{sim.name} keeps a file without a record"
        short = (file for file in files.values() if len(self._disks.sound(file)) < self._wanted)
        return next((f"{file} has too few copies" for file in short), "")


def _references(state: Registry) -> list[tuple[str, str]]:
    return [
        (entry.key.removeprefix(PROGRAMS), DECODERS[PROGRAMS].decode(entry.value).task.command[0])
        for entry in items(state.read, PROGRAMS)
    ]


def _files(state: Registry) -> dict[tuple[str, str], BlobFile]:
    files = (BLOB_RECORDS.decode(entry.value).file for entry in items(state.read, BLOBS))
    return {(file.owner, file.sha256): file for file in files}
