"""Simulated copies of blobs. A copy has no bytes: it is either sound or silently damaged."""

from __future__ import annotations

import collections
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from muster_protocol.blobs.durable.records import BlobFile
from muster_protocol.errors import Refused
from muster_protocol.types import NodeId
from muster_simulator.cluster import SimNode


@dataclass
class Copy:
    """`verified`: the wall time at which it was last hashed."""

    verified: float
    is_sound: bool = True


class Disks:
    """The copies on all hosts. `before_removal` is called when a daemon deletes one."""

    def __init__(
        self,
        nodes: Sequence[SimNode],
        rng: random.Random,
        before_removal: Callable[[BlobFile], None],
    ) -> None:
        self.rng = rng
        self.before_removal = before_removal
        self.of = {sim: SimCopies(sim, self) for sim in nodes}
        self._losses = collections.Counter[BlobFile]()

    def sound(self, file: BlobFile) -> list[SimCopies]:
        """The disks with a readable copy, whether their host runs or not."""
        having = (disk for disk in self.of.values() if file in disk.files)
        return [disk for disk in having if disk.files[file].is_sound]

    def harm(self, file: BlobFile, *, tolerated: int) -> None:
        """Lose or damage one copy. The last one is spared once `tolerated` copies were harmed."""
        disks = self.sound(file)
        if not disks or (len(disks) == 1 and self._losses[file] >= tolerated):
            return
        self._losses[file] += 1
        files = self.rng.choice(disks).files
        if self.rng.random() < 0.5:
            del files[file]
        else:
            files[file].is_sound = False


class SimCopies:
    """One host's `muster.blobs.durable.ports.Copies`."""

    def __init__(self, sim: SimNode, disks: Disks) -> None:
        self._sim = sim
        self._disks = disks
        self.files: dict[BlobFile, Copy] = {}
        self.aside: dict[BlobFile, None] = {}
        self.is_full = False

    async def intact(self) -> Mapping[BlobFile, float]:
        found = {file: copy.verified for file, copy in self.files.items()}
        await self._work(0.01)
        return found

    async def damaged(self) -> Sequence[BlobFile]:
        return list(self.aside)

    async def free_bytes(self) -> int:
        return 0 if self.is_full else 2**40

    async def fetch(self, file: BlobFile, source: NodeId, progress: Callable[[int], None]) -> None:
        running = {s.me: disk for s, disk in self._disks.of.items() if s.is_up and s.has_started}
        if source not in running or file not in running[source].files:
            raise Refused("missing", "the source is down, or has no copy")
        running[source].read(file)
        progress(file.size)
        await self.write(file)

    async def verify(self, file: BlobFile) -> None:
        await self._work(0.1)
        if file in self.files:
            self.read(file)
            self.files[file].verified = self._sim.host.clock.wall()

    async def remove(self, file: BlobFile) -> None:
        await self._work(0.1)
        self._disks.before_removal(file)
        self.files.pop(file, None)
        self.aside.pop(file, None)

    async def write(self, file: BlobFile) -> None:
        """Store a copy, unless the process ends first. Errors: Refused."""
        if self.is_full:
            raise Refused("no-space", "the disk is full")
        await self._work(1.0)
        self.files.setdefault(file, Copy(self._sim.host.clock.wall()))
        self.aside.pop(file, None)

    def read(self, file: BlobFile) -> None:
        """Errors: Refused if the copy is damaged. It is then put aside."""
        if not self.files[file].is_sound:
            del self.files[file]
            self.aside[file] = None
            raise Refused("missing", "the copy is damaged")

    async def _work(self, mean_s: float) -> None:
        await self._sim.host.clock.sleep(self._disks.rng.expovariate(1 / mean_s))
