"""Simulated workers beside whole simulated nodes.

Each has the real `WorkerMachine`, which talks to the real components of its daemon. A worker is a
process of its own: it goes on when its daemon ends, and ends with its host. Its programs are
entries of a table (`machines.programs`, which also checks that no instance runs twice).
"""

from __future__ import annotations

import functools
import random
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol

import trio

from muster.base.net.frames import FrameStream, MessageOutbox
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import Effect
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.programs.exchange import (
    MESSAGES,
    AskToStop,
    Described,
    HealthChecked,
    Kill,
    Killed,
    Launch,
    ReplaceMembers,
    RunInstance,
    SendHeartbeat,
    WorkerRenewal,
)
from muster_protocol.programs.failover import DaemonNotice
from muster_protocol.types import Address, NodeId
from muster_protocol.worker.machine import WorkerMachine
from muster_protocol.worker.messages import HELLOS, LOGS_WANTED, FilesVerified, LogLine, LogLines
from muster_simulator.clock import WALL_START, SimClock
from muster_simulator.groups import SimGroup
from muster_simulator.links import Link
from muster_simulator.machines.volumes import VolumeHosts
from muster_simulator.machines.worker_hosts import HostProcess, WorkerHost
from muster_simulator.network import WORKER_PORT, SimNetwork

if TYPE_CHECKING:
    from muster_simulator.network import SimFabric
    from muster_simulator.streams import SimStream
    from muster_simulator.world import SimHost

LOCAL: Final = Link(delay_s=0.00005, jitter_s=0.00005)
"""A Unix socket, whatever happens to the network."""

GONE: Final = (trio.BrokenResourceError, trio.ClosedResourceError)


class WorkerNode(Protocol):
    """What a worker needs of the `SimNode` on its host."""

    number: int
    host: SimHost
    process: trio.Nursery | None

    @property
    def name(self) -> str: ...

    @property
    def me(self) -> NodeId: ...


class RunTime:
    """A `Timeline` on the time of a trio run. Runs without trio use an `EventHeap`."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery

    @property
    def now(self) -> float:
        return trio.current_time()

    def at(self, delay_s: float, action: Callable[..., object], *args: Any) -> None:
        """Run this action after `delay_s`."""
        self._nursery.start_soon(self._later, delay_s, action, args)

    async def _later(
        self, delay_s: float, action: Callable[..., object], args: tuple[Any, ...]
    ) -> None:
        await trio.sleep(delay_s)
        action(*args)


class _Process:
    """A running worker, as the network sees it."""

    def __init__(self, network: SimNetwork, clock: SimClock) -> None:
        self.network = network
        self.clock = clock
        self.outbox: MessageOutbox | None = None
        """The messages for the daemon; None while no daemon is connected."""
        self.groups: dict[int, SimGroup] = {}
        """By epoch."""


class NodeWorkers(VolumeHosts):
    """The workers of a cluster. They start with their hosts."""

    wall_start = WALL_START

    def __init__(
        self,
        nodes: Sequence[WorkerNode],
        fabric: SimFabric,
        nursery: trio.Nursery,
        rng: random.Random,
    ) -> None:
        """`nursery` runs them, and gets `Violated` if an instance runs twice."""
        hosts = [WorkerHost(NodeId(sim.name), sim.host.clock.rate) for sim in nodes]
        super().__init__(rng, RunTime(nursery), hosts)
        self._nodes = nodes
        self._fabric = fabric
        self._nursery = nursery
        self._ips = {NodeId(sim.name): sim.host.ip for sim in nodes}
        self._processes: dict[NodeId, _Process] = {}
        self._without_power: dict[NodeId, None] = dict.fromkeys(self._ips)
        self.lines: dict[NodeId, list[tuple[str, LogLine]]] = {node: [] for node in self._ips}
        """The output of each host's programs, each line with the program's name."""

    def host(self, sim: WorkerNode) -> WorkerHost:
        """The host of this node, as its worker sees it."""
        return self.hosts[sim.number - 1]

    def _host_of(self, node: NodeId) -> WorkerHost | None:
        running = (sim for sim in self._nodes if sim.process is not None)
        return next((self.host(sim) for sim in running if sim.me == node), None)

    # --- the host -----------------------------------------------------------------------------

    def power_on(self, sim: WorkerNode) -> None:
        """The host starts, unless it runs already, and its worker with it."""
        host = self.host(sim)
        if host.node in self._without_power:
            del self._without_power[host.node]
            self.start_worker(host)

    def power_off(self, sim: WorkerNode) -> None:
        """The host loses its power."""
        host = self.host(sim)
        host.boots += 1
        host.is_asleep = False
        self._without_power[host.node] = None
        self.end_worker(host)

    def fall_asleep(self, host: WorkerHost, *, is_paused: bool) -> None:
        super().fall_asleep(host, is_paused=is_paused)
        if host.node in self._processes:
            self._processes[host.node].clock.pause()

    def wake_up(self, host: WorkerHost) -> None:
        if host.node in self._processes:
            self._processes[host.node].clock.resume()
        if host.is_asleep:  # a power failure may have ended the sleep
            super().wake_up(host)

    # --- the worker ---------------------------------------------------------------------------

    def start_worker(self, host: WorkerHost) -> None:
        if host.machine is not None or host.node in self._without_power:
            return
        ip = self._ips[host.node]
        clock = SimClock()
        if host.is_asleep:
            clock.pause()
        self._fabric.paths.links[ip, ip] = LOCAL
        process = _Process(self._fabric.worker(ip, clock), clock)
        self._processes[host.node] = process
        super().start_worker(host)
        self._nursery.start_soon(self._serve, host, process)

    def end_worker(self, host: WorkerHost) -> None:
        super().end_worker(host)
        process = self._processes.pop(host.node, None)
        if process is not None:
            for group in process.groups.values():
                group.scope.cancel()
            process.network.kill()
            process.clock.resume()

    def _launch(self, host: WorkerHost, machine: WorkerMachine, effect: Launch) -> None:
        super()._launch(host, machine, effect)
        run = effect.run
        line = LogLine(self.heap.now, run.slot, run.epoch, f"started with epoch {run.epoch}")
        self.lines[host.node].append((run.name, line))

    def _run_process(
        self, host: WorkerHost, machine: WorkerMachine, process: HostProcess, run: RunInstance
    ) -> None:
        if not run.task.members:
            super()._run_process(host, machine, process, run)
            return
        here = self._processes[host.node]
        report = functools.partial(self._on_group_report, host, machine)
        group = here.groups[run.epoch] = SimGroup(
            run, clock=here.clock, rng=self.rng, report=report
        )
        self._nursery.start_soon(group.run, functools.partial(self._exit, host, machine, process))

    def _on_group_report(
        self, host: WorkerHost, machine: WorkerMachine, message: HealthChecked | Killed | Described
    ) -> None:
        """Pass a group's report to its worker. The report waits while the host sleeps."""
        if host.is_asleep:
            self.heap.at(0.1, self._on_group_report, host, machine, message)
        else:
            self._deliver(host, machine, message)

    def _do(self, host: WorkerHost, machine: WorkerMachine, effect: Effect) -> None:
        groups = self._processes[host.node].groups
        if isinstance(effect, SendHeartbeat):
            if (outbox := self._processes[host.node].outbox) is not None:
                outbox.add(encode(effect.beat))
        elif isinstance(effect, AskToStop) and effect.epoch in groups:
            groups[effect.epoch].group.ask_to_stop()
        elif isinstance(effect, Kill) and effect.epoch in groups:
            groups[effect.epoch].group.kill()
        elif isinstance(effect, ReplaceMembers):
            groups[effect.epoch].group.update(effect.run)
        else:
            super()._do(host, machine, effect)

    def send(self, host: WorkerHost, _machine: WorkerMachine, renew: WorkerRenewal) -> None:
        if (outbox := self._processes[host.node].outbox) is not None:
            outbox.add(encode(renew))

    # --- its socket ---------------------------------------------------------------------------

    async def _serve(self, host: WorkerHost, process: _Process) -> None:
        """Serve the daemon, as long as this worker lives."""
        try:
            listener = await process.network.listen(Address(process.network.ip, WORKER_PORT))
            async with trio.open_nursery() as nursery:
                while True:
                    nursery.start_soon(
                        self._serve_connection, host, process, await listener.accept()
                    )
        except* GONE:
            pass  # the worker has ended

    async def _serve_connection(
        self, host: WorkerHost, process: _Process, stream: SimStream
    ) -> None:
        frames = FrameStream(stream, bytes_max=FRAME_BYTES_MAX)
        machine = host.machine
        try:
            data = await frames.receive()
            if not data or machine is None:
                return
            purpose = HELLOS.decode(data).purpose
            if purpose == "agents":
                await frames.receive()  # no agents run here, so there is nothing to send
            elif purpose == "files":
                await frames.receive()
                await frames.send(encode(FilesVerified(())))  # it unpacks nothing
            elif purpose == "logs":
                await self._show_lines(host, frames)
            else:
                await self._renew_by(
                    frames, process, functools.partial(self._deliver, host, machine)
                )
        except* GONE:
            pass  # the daemon has ended
        finally:
            await frames.aclose()

    async def _renew_by(
        self, frames: FrameStream, process: _Process, deliver: Callable[[Any], None]
    ) -> None:
        outbox = process.outbox = MessageOutbox(frames.send, messages_max=4)
        deliver(DaemonNotice())
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(outbox.run)
                while data := await frames.receive():
                    deliver(MESSAGES.decode(data))
                nursery.cancel_scope.cancel()
        finally:
            if process.outbox is outbox:
                process.outbox = None

    async def _show_lines(self, host: WorkerHost, frames: FrameStream) -> None:
        wanted = LOGS_WANTED.decode(await frames.receive())
        lines = [line for name, line in self.lines[host.node] if name == wanted.name]
        await frames.send(encode(LogLines(tuple(lines[-wanted.last :]))))
