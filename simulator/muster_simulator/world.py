"""The `World` of a simulated node, with controls for the simulator.

    run:   one `SimFabric`, one seed
    host:  one `SimHost`: clock, disk, seeded entropy; outlives its processes
    boot:  one `World`, made by `SimHost.start` for each process; `crash` or `power_off` ends it

A host's seed combines the run's seed, its address and the number of the process. So no node's
random numbers depend on another's.

**Threads.** Simulate work outside the event loop, as an event with a duration.

The work itself runs inline, at the end of its simulated time. So an fsync that a power failure
interrupts has no effect. With a real thread, virtual time would run ahead.

All work that a node takes off its event loop uses the disk, so all of it waits while the disk
hangs.

**Vital signs.** Simulated vital signs: fixed values, or a function of time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec
import trio

from muster.base.host_load import Traffic, VitalsReading
from muster.base.world import SeededEntropy, World
from muster_protocol.health.signs import sign_of
from muster_simulator.clock import SimClock
from muster_simulator.machines.disk import SimDisk
from muster_simulator.network import SimFabric, SimNetwork

if TYPE_CHECKING:
    from muster.base.world import Clock

T = TypeVar("T")

DURATION_S: Final = 0.001
"""The duration of each kind of work that `durations_s` does not list: about an fsync on a good
SSD."""


class SimOffload:
    """An `Offload` with a duration for each kind of work, which may change during a run."""

    def __init__(
        self,
        clock: Clock,
        *,
        durations_s: dict[str, float] | None = None,
        disk: SimDisk | None = None,
    ) -> None:
        """`durations_s` is not copied, so a host's disk stays slow when a new process starts.
        Kinds: "fsync", "read", "snapshot", "transfer", "recorder", "events", "page-loads",
        "page-scans", "page-writes"."""
        self.durations_s = {} if durations_s is None else durations_s
        self._clock = clock
        self._disk = disk
        self._is_off = False
        self._stuck: list[trio.Event] = []

    async def run(self, work: Callable[[], T], *, kind: str) -> T:
        await trio.lowlevel.checkpoint_if_cancelled()
        with trio.CancelScope(shield=True):  # as with a thread, the call cannot be abandoned
            await self._clock.sleep(self.durations_s.get(kind, DURATION_S))
            if self._disk is not None and self._disk.is_hung:
                await self._released(self._disk)
        if self._is_off:
            await trio.Event().wait()  # the process is dead, and this task is being cancelled
        return work()

    def power_off(self) -> None:
        """The process has ended: work that has begun never finishes."""
        self._is_off = True
        for released in list(self._stuck):
            released.set()

    async def _released(self, disk: SimDisk) -> None:
        """Wait until the disk no longer hangs or the process has ended."""
        while disk.is_hung and not self._is_off:
            released = trio.Event()
            self._stuck.append(released)
            disk.when_released(released.set)
            await released.wait()
            self._stuck.remove(released)


class SimSyncer:
    """A `Syncer` whose work takes its time in an `Offload`, and has its effect at the end."""

    method = "simulated"

    def __init__(self, offload: SimOffload) -> None:
        self._offload = offload
        self._begun: tuple[Callable[[], Any], str] | None = None
        self._waiting = trio.lowlevel.ParkingLot()

    def begin(self, work: Callable[[], Any], *, kind: str) -> None:
        assert self._begun is None, f"{kind}: other work is in flight"
        self._begun = work, kind
        self._waiting.unpark_all()

    async def wait(self) -> Any:
        while self._begun is None:
            await self._waiting.park()
        work, kind = self._begun
        try:
            return await self._offload.run(work, kind=kind)
        finally:
            self._begun = None

    async def finish(self) -> None:
        """Work that nobody has waited for never happens, as if the process had ended before."""
        self._begun = None


IDLE: Final = VitalsReading(
    cpu_fraction=0.02,
    memory_fraction=0.25,
    load_1m=0.1,
    process_memory_bytes=60 * 1024 * 1024,
    process_cpu_s=1.0,
    open_files=32,
)
"""A host with nothing to do."""


class SimVitals:
    """`Vitals` that return the result of `script` for the present time."""

    def __init__(
        self, clock: Clock, script: Callable[[float], VitalsReading] = lambda _now: IDLE
    ) -> None:
        self.script = script
        self._clock = clock

    def read(self) -> VitalsReading:
        return self.script(self._clock.now())

    def traffic(self, host: str) -> Traffic | None:  # noqa: ARG002 (the interface)
        """A simulated host is on a network of its own, which counts packets."""
        return None


HEALTHY: Final[Mapping[str, float]] = {
    "cpu": 0.02,
    "steal": 0.0,
    "load": 0.05,
    "memory": 0.25,
    "swap": 0.0,
    "killed": 0.0,
    "pressure.cpu": 0.01,
    "pressure.memory": 0.0,
    "pressure.io": 0.0,
    "disk:/": 0.4,
    "inodes:/": 0.1,
    "network.errors:eth0": 0.0,
    "clock.unsynced": 0.0,
    "units.failed": 0.0,
    "daemon.memory": 60.0 * 1024 * 1024,
    "daemon.files": 0.001,
}
"""The vital signs of a host with nothing to do."""


class SimSigns:
    """The `Signs` of one simulated host, which a test changes while it runs."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._trends = {name: (0.0, value, 0.0) for name, value in HEALTHY.items()}
        """For each vital sign, a time, its value then, and its growth for each second."""

    def set(self, name: str, value: float, *, per_s: float = 0.0) -> None:
        """Give a vital sign this value from now on. With `per_s`, it grows: a leak, a disk that
        fills."""
        self._trends[name] = (self._clock.now(), value, per_s)

    async def read(self) -> dict[str, float]:
        now = self._clock.now()
        signs = {}
        for name, (at, value, per_s) in self._trends.items():
            grown = value + per_s * (now - at)
            signs[name] = min(1.0, grown) if sign_of(name).unit == "share" else grown
        return signs


class SimWorld(World, msgspec.Struct, frozen=True):
    """A `World` of simulated parts, so that a scenario can reach their controls."""

    clock: SimClock
    network: SimNetwork
    offload: SimOffload
    vitals: SimVitals
    signs: SimSigns


class SimHost:
    """One simulated machine."""

    def __init__(
        self,
        fabric: SimFabric,
        ip: str,
        *,
        seed: str,
        wall_offset_s: float = 0.0,
        drift_ppm: float = 0.0,
        rate_ppm: float = 0.0,
    ) -> None:
        self.ip = ip
        self.clock = SimClock(wall_offset_s=wall_offset_s, drift_ppm=drift_ppm, rate_ppm=rate_ppm)
        self.world: SimWorld | None = None
        self.durations_s: dict[str, float] = {}
        """The durations of work outside the event loop, for all processes: see `SimOffload`."""
        self.signs = SimSigns(self.clock)
        """The host's vital signs, which outlive a process, too."""
        self.configure_keeper: Callable[[bytes], None] | None = None
        """None on a host without a keeper."""
        self._fabric = fabric
        self._seed = f"{seed}/{ip}"
        self._boots = 0
        disk_rng = SeededEntropy(self._seed).stream("disk")
        self.disk = SimDisk(disk_rng, path=f"/sim/{ip}")

    def start(self) -> SimWorld:
        """The world for a new process. This kills a process that still runs."""
        self.crash()
        self._boots += 1
        offload = SimOffload(self.clock, durations_s=self.durations_s, disk=self.disk)
        self.world = SimWorld(
            clock=self.clock,
            entropy=SeededEntropy(f"{self._seed}/life {self._boots}"),
            network=self._fabric.host(self.ip, self.clock),
            files=self.disk.mount(),
            offload=offload,
            syncer=SimSyncer(offload),
            vitals=SimVitals(self.clock),
            signs=self.signs,
            configure_keeper=self.configure_keeper,
        )
        return self.world

    def crash(self) -> None:
        """SIGKILL: streams are reset, but the page cache survives. The caller cancels the node's
        tasks."""
        if self.world is None:
            return
        self.world.network.kill()
        self.world.offload.power_off()
        self.disk.unmount()
        self.world = None
        self.clock.resume()

    def power_off(self, *, tear: bool = False) -> None:
        """Cut the power. Other hosts get no message. Unsynced data is lost; with `tear`, parts of
        it survive."""
        self._fabric.power_off(self.ip)
        self.crash()
        self.disk.unhang()
        self.disk.power_off(tear=tear)

    def pause(self) -> None:
        """SIGSTOP: the process handles nothing, while time passes and buffers fill."""
        self.clock.pause()

    def resume(self) -> None:
        """SIGCONT: everything that fell due meanwhile is due at once."""
        self.clock.resume()


def power_off(hosts: Iterable[SimHost], *, tear: bool = False) -> None:
    """Cut the power of all these hosts at one instant."""
    for host in hosts:
        host.power_off(tear=tear)
