"""Carry out faults on a cluster, and end them.

Faults may overlap; `overlap` decides which one is in force. `heal_all` ends all faults that are
still active, and leaves every host intact and every node running. From then on the cluster must
recover.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Awaitable, Callable, Hashable
from typing import TYPE_CHECKING, Any, Final

import trio

from muster.store.disk.journal import is_segment, sequence_of
from muster.store.disk.segments import last_mark
from muster.store.disk.superblock import is_snapshot, read_superblock
from muster_protocol.base.wire.raft import SeatRequest
from muster_protocol.errors import OutcomeUnknown, Refused, UsageError
from muster_simulator import faults
from muster_simulator.checkers.violated import Violated
from muster_simulator.cluster import POLL_INTERVAL_S, ProcessGone, ProcessState, SimCluster, SimNode
from muster_simulator.machines.disk import CAPACITY_BYTES
from muster_simulator.network import Link
from muster_simulator.overlap import Overlapping

if TYPE_CHECKING:
    import random

Undo = Callable[[], Awaitable[None]]

SLOW_READ_S: Final = (0.5, 2.5)
"""The shortest and longest delay of a slow reader, as in the Lifeguard experiment of kinship,
another SWIM library."""

REQUEST_TIMEOUT_S: Final = 5.0
"""How long an operator waits for a reply."""

REFUSAL_TIMEOUT_S: Final = 10.0
"""How long the injector watches a node that starts with a damaged file. By then the node has read
its disk. If the disk hangs, reading takes longer, but the node serves nothing meanwhile."""


class Injector:
    """Carries out faults on one cluster."""

    def __init__(self, cluster: SimCluster, rng: random.Random, nursery: trio.Nursery) -> None:
        """`nursery` runs the tasks of faults that are active."""
        self._cluster = cluster
        self._nursery = nursery
        self._tasks: list[trio.CancelScope] = []
        self._overlapping = Overlapping()
        self._fabric = cluster.fabric
        self._rng = rng
        self._link = cluster.fabric.paths.link
        self._table: dict[type[faults.Fault], Callable[..., Awaitable[Undo]]] = {
            faults.Crash: self._crash,
            faults.PowerOff: self._power_off,
            faults.Stop: self._stop,
            faults.Pause: self._pause,
            faults.Isolate: self._isolate,
            faults.Cut: self._cut,
            faults.Partition: self._partition,
            faults.Flap: self._flap,
            faults.Lossy: self._lossy,
            faults.SlowDisk: self._slow_disk,
            faults.FullDisk: self._full_disk,
            faults.HungDisk: self._hung_disk,
            faults.SlowReader: self._slow_reader,
            faults.Clog: self._clog,
            faults.ResetStreams: self._reset_streams,
            faults.StepClock: self._step_clock,
            faults.DiskError: self._disk_error,
            faults.BitRot: self._bit_rot,
            faults.DriftClock: self._drift_clock,
            faults.Seats: self._seats,
            faults.OldStreams: self._old_streams,
            faults.BadLink: self._bad_link,
            faults.KillWorker: self._kill_worker,
            faults.Suspend: self._suspend,
            faults.PauseMachine: self._suspend,
        }

    async def begin(self, fault: faults.Fault) -> tuple[Undo, str]:
        """Begin a fault. Returns a function that ends it, and the names of the affected nodes.

        Errors: UsageError for a node that does not exist.
        """
        names = faults.named(fault)
        targets = [self._find(name) for name in names] if names != ("all",) else self._cluster.nodes
        hit = [sim for sim in targets if sim is not None]
        is_about_nobody = bool(names) and not hit
        lacks_pair = isinstance(fault, faults.PairFault) and (len(hit) < 2 or hit[0] is hit[1])
        if is_about_nobody or lacks_pair:
            return _missed, ""
        undo = await self._table[type(fault)](fault, *hit)
        if undo is _missed:
            return undo, ""
        return undo, " ".join(sim.name for sim in hit) or "the network"

    async def heal_all(self) -> None:
        """End all faults, so that all hosts are intact and all nodes run."""
        for scope in self._tasks:
            scope.cancel()
        self._overlapping.end_all()
        self._fabric.heal_all()
        self._fabric.paths.link = self._link
        self._fabric.paths.links.clear()
        for sim in self._cluster.nodes:
            if (workers := self._cluster.workers) is not None:
                workers.wake_up(workers.host(sim))
            self._cluster.resume(sim)
            sim.host.disk.capacity_bytes = CAPACITY_BYTES
            sim.host.durations_s.pop("fsync", None)
            sim.host.disk.unhang()
            sim.host.disk.stop_failing()
            sim.host.clock.drift_wall(0.0)
            self._fabric.reads_late(sim.host.ip, 0.0, 0.0)
            await self._restart(sim)

    # --- choosing nodes -------------------------------------------------------------------------

    def _find(self, name: str) -> SimNode | None:
        """The node with this name or role; None if no node has the role now. Errors: UsageError."""
        nodes = self._cluster.nodes
        if name == "any":
            return self._rng.choice(nodes)
        if name in ("leader", "follower"):
            voters = [sim for sim in nodes if _role(sim) is not None]
            wanted = [sim for sim in voters if (_role(sim) == "leader") == (name == "leader")]
            return self._rng.choice(wanted) if wanted else None
        node = next((sim for sim in nodes if sim.name == name), None)
        if node is None:
            raise UsageError(f"there is no node {name!r}: {nodes[0].name} to {nodes[-1].name}")
        return node

    # --- processes ------------------------------------------------------------------------------

    async def _crash(self, _fault: faults.Crash, sim: SimNode) -> Undo:
        await self._cluster.crash(sim)
        return self._held_down(sim)

    async def _power_off(self, fault: faults.PowerOff, *nodes: SimNode) -> Undo:
        await self._cluster.power_off(*nodes, tear=fault.tear)
        return self._held_down(*nodes)

    async def _stop(self, _fault: faults.Stop, sim: SimNode) -> Undo:
        undo = self._held_down(sim)
        await self._cluster.stop(sim)
        return undo

    def _held_down(self, *nodes: SimNode) -> Undo:
        """Keep these nodes down until this and all other faults that keep them down have ended."""
        ends = [self._overlapping.begin(("down", sim.name), True, _ignore) for sim in nodes]

        async def undo() -> None:
            for end in ends:
                end()
            for sim in nodes:
                await self._restart(sim)

        return undo

    async def _restart(self, sim: SimNode) -> None:
        if self._overlapping.holds(("down", sim.name)):
            return
        if sim.state is ProcessState.STOPPING:
            await sim.ended.wait()
        if sim.state in (ProcessState.DOWN, ProcessState.ENDED):
            await self._cluster.start(sim)

    async def _pause(self, _fault: faults.Fault, sim: SimNode) -> Undo:

        def put(is_paused: bool | None) -> None:
            if is_paused:
                self._cluster.pause(sim)
            else:
                self._cluster.resume(sim)

        return self._in_force(("pause", sim.name), True, put)

    async def _kill_worker(self, _fault: faults.KillWorker, sim: SimNode) -> Undo:
        workers = self._cluster.workers
        if workers is None or workers.host(sim).machine is None:
            return _missed
        workers.kill_worker(workers.host(sim))
        return _nothing

    async def _suspend(self, fault: faults.Suspend | faults.PauseMachine, sim: SimNode) -> Undo:
        workers = self._cluster.workers
        if workers is None or workers.host(sim).is_asleep:
            return _missed
        host = workers.host(sim)
        workers.fall_asleep(host, is_paused=isinstance(fault, faults.PauseMachine))
        resume = await self._pause(fault, sim)

        async def undo() -> None:
            workers.wake_up(host)
            await resume()

        return undo

    # --- the electorate -------------------------------------------------------------------------

    async def _seats(self, fault: faults.Seats, sim: SimNode) -> Undo:
        if fault.change != "size" and not sim.has_started:
            return _nothing  # the node's id is not known yet
        request = SeatRequest(fault.change, "" if fault.change == "size" else sim.me, fault.size)
        recipient = self._rng.choice(self._cluster.up or [sim])

        async def work() -> None:
            deadline = recipient.host.clock.now() + REQUEST_TIMEOUT_S
            if not recipient.has_started:
                raise Refused("down", "it is just starting")
            await recipient.components.consistency.change_seats(request, deadline=deadline)

        async def ask() -> None:
            with contextlib.suppress(ProcessGone, Refused, OutcomeUnknown):  # valid answers
                await self._cluster.call(recipient, work)

        self._start_task(ask)
        return _nothing

    # --- the network ----------------------------------------------------------------------------

    async def _isolate(self, fault: faults.Isolate, sim: SimNode) -> Undo:
        others = [other for other in self._cluster.nodes if other is not sim]
        return self._cut_pairs(
            [(sim, other) if fault.way == "out" else (other, sim) for other in others],
            one_way=fault.way != "both",
        )

    async def _cut(self, fault: faults.Cut, a: SimNode, b: SimNode) -> Undo:
        return self._cut_pairs([(a, b)], one_way=fault.one_way)

    async def _partition(self, _fault: faults.Partition, *inside: SimNode) -> Undo:
        outside = [sim for sim in self._cluster.nodes if sim not in inside]
        return self._cut_pairs([(a, b) for a in inside for b in outside], one_way=False)

    def _cut_pairs(self, pairs: list[tuple[SimNode, SimNode]], *, one_way: bool) -> Undo:
        def put(is_cut: bool | None) -> None:
            change = self._fabric.cut if is_cut else self._fabric.uncut
            for source, target in pairs:
                change(source.host.ip, target.host.ip, one_way=one_way)

        return self._in_force(object(), True, put)

    async def _flap(self, fault: faults.Flap, sim: SimNode) -> Undo:
        pairs = [(sim, other) for other in self._cluster.nodes if other is not sim]
        heals = [self._cut_pairs(pairs, one_way=False)]

        async def flap() -> None:
            while True:
                await trio.sleep(fault.period_s)
                await heals.pop()()
                await trio.sleep(fault.period_s)
                heals.append(self._cut_pairs(pairs, one_way=False))

        scope = self._start_task(flap)

        async def undo() -> None:
            scope.cancel()
            while heals:
                await heals.pop()()

        return undo

    async def _clog(self, fault: faults.Clog, a: SimNode, b: SimNode) -> Undo:
        self._fabric.clog(a.host.ip, b.host.ip, fault.for_s)
        return _nothing

    async def _reset_streams(self, _fault: faults.ResetStreams, a: SimNode, b: SimNode) -> Undo:
        self._fabric.reset_streams(a.host.ip, b.host.ip)
        return _nothing

    async def _old_streams(self, fault: faults.OldStreams, a: SimNode, b: SimNode) -> Undo:
        held = self._fabric.hold_streams(a.host.ip, b.host.ip, fault.for_s)

        async def break_off() -> None:
            await trio.sleep(min(fault.broken_after_s, fault.for_s / 2.0))
            for stream in held:
                stream.break_off()

        self._start_task(break_off)
        return _nothing

    def _start_task(self, work: Callable[[], Awaitable[None]]) -> trio.CancelScope:
        """Run `work` from now until the fault ends, at the latest when all faults end."""
        scope = trio.CancelScope()

        async def task() -> None:
            with scope:
                await work()

        self._tasks.append(scope)
        self._nursery.start_soon(task)
        return scope

    async def _bad_link(self, fault: faults.BadLink, a: SimNode, b: SimNode) -> Undo:
        link = Link(**{name: getattr(fault, name) for name in Link.__struct_fields__})
        paths = [(a.host.ip, b.host.ip)]
        if not fault.one_way:
            paths.append((b.host.ip, a.host.ip))
        undos = [
            self._in_force(("link", path), link, functools.partial(self._put_link, path))
            for path in paths
        ]

        async def undo() -> None:
            for each in undos:
                await each()

        return undo

    def _put_link(self, path: tuple[str, str], link: Link | None) -> None:
        if link is None:
            self._fabric.paths.links.pop(path, None)
        else:
            self._fabric.paths.links[path] = link

    async def _slow_reader(self, _fault: faults.SlowReader, sim: SimNode) -> Undo:

        def put(late_s: tuple[float, float] | None) -> None:
            self._fabric.reads_late(sim.host.ip, *(late_s or (0.0, 0.0)))

        return self._in_force(("reads", sim.name), SLOW_READ_S, put)

    async def _lossy(self, fault: faults.Lossy) -> Undo:
        link = Link(
            delay_s=fault.delay_s,
            jitter_s=fault.jitter_s,
            loss=fault.loss,
            duplicate=fault.duplicate,
        )

        def put(link: Link | None) -> None:
            self._fabric.paths.link = link or self._link

        return self._in_force("all links", link, put)

    def _in_force(self, what: Hashable, value: Any, put: Callable[[Any | None], None]) -> Undo:
        end = self._overlapping.begin(what, value, put)

        async def undo() -> None:
            end()

        return undo

    # --- disks and clocks -----------------------------------------------------------------------

    async def _slow_disk(self, fault: faults.SlowDisk, sim: SimNode) -> Undo:
        def put(fsync_s: float | None) -> None:
            if fsync_s is None:
                sim.host.durations_s.pop("fsync", None)
            else:
                sim.host.durations_s["fsync"] = fsync_s

        return self._in_force(("fsync", sim.name), fault.fsync_s, put)

    async def _hung_disk(self, _fault: faults.HungDisk, sim: SimNode) -> Undo:

        def put(is_hung: bool | None) -> None:
            if is_hung:
                sim.host.disk.hang()
            else:
                sim.host.disk.unhang()

        return self._in_force(("hung", sim.name), True, put)

    async def _full_disk(self, fault: faults.FullDisk, sim: SimNode) -> Undo:
        def put(capacity_bytes: int | None) -> None:
            sim.host.disk.capacity_bytes = capacity_bytes or CAPACITY_BYTES

        disk = sim.host.disk  # removing the node's reserve file must not free space
        capacity_bytes = disk.used_bytes() - disk.reserved_bytes + fault.room_bytes
        end = self._overlapping.begin(("full", sim.name), capacity_bytes, put)

        async def undo() -> None:
            end()
            await self._restart(sim)

        return undo

    async def _disk_error(self, fault: faults.DiskError, sim: SimNode) -> Undo:
        disk = sim.host.disk
        segments = [name for name in disk.files if is_segment(name)]
        if fault.action == "read":
            await self._cluster.crash(sim)
        disk.fail(fault.action, name=max(segments, default=None))
        if fault.action == "read":
            await self._restart(sim)

        async def undo() -> None:
            disk.stop_failing()
            await self._restart(sim)

        return undo

    async def _bit_rot(self, _fault: faults.BitRot, sim: SimNode) -> Undo:
        """Errors: Violated if the node starts with the damaged file."""
        if _role(sim) is None:  # damage to the torn files of a stopped node may have no effect
            return _missed
        await self._cluster.crash(sim)
        disk = sim.host.disk
        hit = disk.rot(self._rng, within=functools.partial(_evident_bytes, sim))
        if hit is None:
            return _missed
        name, bit = hit
        try:
            await self._start_damaged(sim, f"bit {bit} of {name}")
        finally:
            with trio.CancelScope(shield=True):
                await self._cluster.crash(sim)  # it may have read damaged data
            is_there = bit // 8 < disk.size_of(name)
            if is_there:
                disk.flip_bit(name, bit)
        if not is_there:
            raise Violated("bit rot", f"{sim.name} truncated acknowledged data of {name}")
        return lambda: self._restart(sim)

    async def _start_damaged(self, sim: SimNode, what: str) -> None:
        with trio.move_on_after(REFUSAL_TIMEOUT_S):
            await self._cluster.start(sim)
            while sim.is_up:
                if _role(sim) is not None:
                    raise Violated("bit rot", f"{sim.name} votes, and {what} is wrong")
                await trio.sleep(POLL_INTERVAL_S)

    async def _drift_clock(self, fault: faults.DriftClock, sim: SimNode) -> Undo:
        def put(by_ppm: float | None) -> None:
            sim.host.clock.drift_wall(by_ppm or 0.0)

        return self._in_force(("drift", sim.name), fault.by_ppm, put)

    async def _step_clock(self, fault: faults.StepClock, sim: SimNode) -> Undo:
        sim.host.clock.step_wall(fault.by_s)
        return _nothing


def _evident_bytes(sim: SimNode, name: str, data: bytes) -> int:
    """The length of the part of a file in which damage cannot be mistaken for a torn write. In the
    newest segment, this is the part before the last sync marker. For an older snapshot it is 0,
    because that is never read again."""
    files = sim.host.disk.files
    if is_snapshot(name):
        return len(data) if name == max(filter(is_snapshot, files)) else 0
    if not is_segment(name):
        return 0
    if name != max(filter(is_segment, files)):
        return len(data)
    block = read_superblock(sim.host.disk.mount())
    assert block is not None, "a voter has a superblock"
    return max(0, last_mark(data, key=block.mark_key, sequence=sequence_of(name)))


def _ignore(value: Any) -> None:
    """For faults that need no further change when they come into force."""


async def _missed() -> None:
    """The end of a fault that hit no node."""


async def _nothing() -> None:
    """The end of a fault that needs no repair."""


def _role(sim: SimNode) -> str | None:
    """The Raft role of a running voter, else None."""
    if sim.state is not ProcessState.RUNNING or sim.node is None or sim.node.parts is None:
        return None
    consistency = sim.node.parts.components.consistency
    return consistency.role if consistency is not None and consistency.voter is not None else None
