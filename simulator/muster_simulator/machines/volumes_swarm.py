"""One random run of a program that takes its volume along.

Besides the faults of `programs_swarm`, all hosts lose their power and boot in any order, disks are
full, broken or replaced, and operators choose the replica of one host.

**The checker** knows every write of the program, and where it is. It reads from the log with which
data each instance should start, and which loss is reported.
"""

from __future__ import annotations

import dataclasses
import functools
import operator
import random
from collections.abc import Mapping
from typing import Any, Final

from msgspec.structs import replace

from muster_protocol.programs.exchange import Launch
from muster_protocol.programs.records import DataRules, Origin, Program, Task
from muster_protocol.store.commands import Command, StoreResult
from muster_protocol.worker.machine import WorkerMachine
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines import programs_swarm
from muster_simulator.machines.programs import BOOT_S, ProgramCluster
from muster_simulator.machines.programs_swarm import ProgramsOptions, ProgramsRun
from muster_simulator.machines.volumes import SimVolume, VolumeHosts
from muster_simulator.machines.worker_hosts import RESTART_S, WorkerHost

FAULTS: Final = (*programs_swarm.FAULTS, "dark", "dark", "full", "new-disk", "choose")
LATER_FAULTS: Final = ("failed-disk",)
"""These are chosen last, so that a seed keeps its other options."""
TASK: Final = Task(command=programs_swarm.COMMAND, data="/srv")
PROGRAMS: Final[Mapping[str, Program]] = {
    name: Program(task=TASK, data=DataRules(every_s=5.0, copies=replicas, max_loss_s=max_loss_s))
    for name, replicas, max_loss_s in (("wiki", 1, 1e6), ("shop", 2, 20.0), ("bank", 1, 0.0))
}


def generate_options(seed: int) -> ProgramsOptions:
    """The options of this seed."""
    rng = random.Random(f"{seed}/data")
    kinds = [kind for kind in FAULTS if rng.random() < 0.3 and kind != "pause"]
    options = dataclasses.replace(
        programs_swarm.generate_options(seed),
        programs=(rng.choice(tuple(PROGRAMS)),),
        faults=tuple(kinds) or ("reboot",),
        fault_gap_s=rng.choice((5.0, 15.0, 40.0)),
        change_gap_s=rng.choice((10.0, 40.0, 1e9)),
        wall_error_s=0.0,
        for_s=400.0,
        lockers=0,
        clocks_jump=False,
    )
    later = [kind for kind in LATER_FAULTS if rng.random() < 0.2]
    return dataclasses.replace(options, faults=(*options.faults, *later))


class VolumesCluster(VolumeHosts, ProgramCluster):
    """A cluster with a checker of the data."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self.is_blackout = False
        """Whether too few hosts have power for a leader."""
        self.has_had_failed_disk = False
        self.once_unreadable: set[str] = set()
        """The hosts whose disks could not be read at some time."""
        self.gone = 0
        """The writes that were only on disks that were replaced."""
        self._forgotten = 0
        """Those of them of which a restored store may not know, either."""
        self._origins: dict[int, Origin] = {}
        """The data with which each epoch should start."""
        self._began: tuple[int, int] | None = None
        """The writes with which the program last began, and the number of all writes then. None if
        the store knows nothing of it."""
        super().__init__(*args, **options)

    def elect(self, host: WorkerHost | None = None) -> None:
        if not self.is_blackout:
            super().elect(host)

    def power_on(self) -> None:
        """Enough hosts have power again."""
        if self.is_blackout:
            self.is_blackout = False
            self.quorate_since = self.heap.now
            self.elect()

    def restore(self, backup: list[bytes]) -> None:
        super().restore(backup)
        self.quorate_since = self.heap.now
        self._forgotten = self.gone

    def replace_disk(self, host: WorkerHost) -> None:
        """A host gets a new disk, unless the store does not know yet what is on the old one."""
        known = max((each.record.term for each in self.stored().data.values()), default=0)
        if all(each.mark.term <= known for each in self.disks[host.node].values()):
            before = self._stored()
            self.disks[host.node].clear()
            self.aside[host.node] = 0
            self.gone |= before & ~self._stored()
            self.reboot(host)

    # --- the checker --------------------------------------------------------------------------

    def commit(self, command: Command) -> StoreResult:
        result = super().commit(command)
        allocations = self.stored().allocations.values()
        self._origins |= {each.revision: each.record.origin or Origin() for each in allocations}
        # A removed program may leave an allocation without an origin, until its unresponsive host
        # is fenced.
        self._began = self._began if any(each.record.origin for each in allocations) else None
        return result

    def _launch(self, host: WorkerHost, machine: WorkerMachine, effect: Launch) -> None:
        if effect.run.task.data:
            self._check_start(host, effect)
        super()._launch(host, machine, effect)

    def _check_start(self, host: WorkerHost, effect: Launch) -> None:
        name = effect.run.name
        origin = self._origins[effect.run.epoch]
        volume = self.disks[host.node].get(name, SimVolume())
        times = self.written[name]
        if self._began is not None and not origin.is_told:
            began, count = self._began
            written_since = (1 << len(times)) - (1 << count)
            missing = (began | written_since) & ~(volume.writes | self._forgotten)
            if reason := self._why_wrong(name, origin, volume, missing):
                raise Violated("data", f"{name} {reason} at {self.heap.now:.1f}: {origin}")
        self._began = volume.writes, len(times)
        if (self._stored() | self.gone) + 1 != 1 << len(times):
            raise Violated("data", f"a write of {name} is on no disk at {self.heap.now:.1f}")

    def _why_wrong(self, name: str, origin: Origin, volume: SimVolume, missing: int) -> str:
        """`volume`: the volume with which the program starts. `missing`: the writes that it
        lacks."""
        times = self.written[name]
        newest = self.stored().data.get(name)
        rules = PROGRAMS[name].data
        lost = [at for n, at in enumerate(times) if missing >> n & 1]
        replica = newest.record if newest is not None else None
        if replica and volume.mark < replica.mark and set(replica.nodes) - self.once_unreadable:
            return "starts without its newest replica"
        if not lost:
            return ""
        if origin.base == origin.before or not origin.wall <= lost[0] <= lost[-1] <= origin.until:
            return "loses more than it says"
        if rules is not None and lost[-1] - volume.wall > rules.max_loss_s:
            return "loses more than allowed"
        after_blackout = (
            times[-1] < self.quorate_since and self.heap.now < self.quorate_since + BOOT_S
        )
        is_hasty = after_blackout and missing & ~self.gone and not self.has_had_failed_disk
        return "does not wait for its newest data" if is_hasty else ""

    def _stored(self) -> int:
        """The writes that are on some disk."""
        stored = [each.writes for disk in self.disks.values() for each in disk.values()]
        return functools.reduce(operator.or_, [*stored, *self.aside.values()], 0)


class VolumesRun(ProgramsRun):
    """One run. `run` raises Violated for a violated invariant."""

    programs = PROGRAMS
    changes: tuple[str, ...] = (
        "toggle",
        "version",
        "remove",
        "move",
        "move",
        "move",
        "drain",
        "undrain",
    )
    cluster: VolumesCluster

    def __init__(self, options: ProgramsOptions) -> None:
        super().__init__(options)
        self._faults = {
            **self._faults,
            "dark": self._cut_power,
            "full": self._fill,
            "failed-disk": self._break_disk,
            "new-disk": lambda: self.cluster.replace_disk(self._host()),
            "choose": self._choose,
        }

    def _make_cluster(self, **options: Any) -> VolumesCluster:
        return VolumesCluster(self._rng, **options)

    def _cut_power(self) -> None:
        """All hosts lose their power, and boot in any order."""
        self.cluster.depose()
        self.cluster.is_blackout = True
        off_s = [self._rng.uniform(0.0, 1.5 * BOOT_S) for _ in self.cluster.hosts]
        for host, each_s in zip(self.cluster.hosts, off_s, strict=True):
            self.cluster.reboot(host, each_s)
        self._heap.at(sorted(off_s)[len(off_s) // 2] + RESTART_S, self.cluster.power_on)

    def _fill(self) -> None:
        self.cluster.full_until[self._host().node] = self._heap.now + self._rng.uniform(1.0, 60.0)

    def _break_disk(self) -> None:
        """A disk takes no writes until somebody repairs it."""
        cluster = self.cluster
        node = self._host().node
        cluster.failed_disks[node] = self._rng.random() < 0.5
        cluster.has_had_failed_disk = True
        if not cluster.failed_disks[node]:
            cluster.once_unreadable.add(node)
        self._heap.at(self._rng.uniform(5.0, 60.0), cluster.failed_disks.pop, node, None)

    def _choose(self) -> None:
        """An operator chooses the replica of one host."""
        for name, entry in self.cluster.stored().programs.items():
            use = self.cluster.names[self._host().node]
            rules = replace(entry.record.data or DataRules(), use=use, use_wall=self._heap.now)
            self._put(name, replace(entry.record, data=rules, version=entry.record.version + 1))

    def _heal(self) -> None:
        self.cluster.power_on()
        self.cluster.failed_disks.clear()
        super()._heal()
        self._heap.at(self.calm_s, self._choose_what_is_left)

    def _choose_what_is_left(self) -> None:
        """If its newest data were on a disk that was replaced, a program waits for an operator."""
        if "new-disk" in self._options.faults and self._wrong():
            self._choose()
