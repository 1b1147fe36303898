"""Simulated hosts that run programs: the real `WorkerMachine`, with processes in a table.

`WorkerHosts` carries out the effects of the machine, as the worker and the kernel do. It also
checks the result: two instances with the same name and slot must never run at the same time. This
check uses the table of processes, not the state of the machines. Subclasses bring the renewals to
a leader.

After the pause of a virtual machine, its instances may run beside new ones for a moment. Its
clocks stood still, so nothing on it can notice that its lease is over.
"""

from __future__ import annotations

import abc
import hashlib
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from muster.base.file_places import FilePlace
from muster_protocol.effects import DeadlineReached, Effect
from muster_protocol.programs import exchange
from muster_protocol.programs.images import HostImage, ImageLookup, is_unresolved
from muster_protocol.programs.reasons import Code, Reason
from muster_protocol.programs.wording import say
from muster_protocol.types import NodeId
from muster_protocol.worker.machine import WorkerMachine
from muster_simulator.checkers.violated import Violated

RESTART_S: Final = 1.0
"""How soon systemd starts a worker again."""


class Timeline(Protocol):
    """Virtual time, such as an `EventHeap`."""

    @property
    def now(self) -> float: ...

    def at(self, delay_s: float, action: Callable[..., object], *args: Any) -> None: ...


@dataclass(eq=False)
class HostProcess:
    """One instance that runs on a host."""

    copy: tuple[str, str]
    epoch: int
    may_overlap: bool
    ignores_term: bool


@dataclass(eq=False)
class WorkerHost:
    """A host with its worker."""

    node: NodeId
    rate: float
    machine: WorkerMachine | None = None
    boot_offset: float = 0.0
    """By how much its boot clock differs, besides the rate."""
    boots: int = 0
    booted: float = 0.0
    """When it has booted last."""
    processes: dict[int, HostProcess] = field(default_factory=dict)
    timer_at: float | None = None
    """When the kernel kills the worker, on the boot clock."""
    sessions: tuple[str, ...] = ()
    """The sessions in the worker's file, which outlives the worker."""
    sessions_place: FilePlace | None = None
    """Where that file was written."""
    is_clone: bool = False
    is_cut: bool = False
    is_asleep: bool = False
    """Suspended, or a virtual machine that is paused."""
    is_paused: bool = False
    asleep_since: float = 0.0
    forgiven_until: float = 0.0
    """Until then, its old instances may run beside new ones: it was paused, which no clock
    shows."""
    serial: int = 0
    gpus: tuple[exchange.Gpu, ...] = ()

    def boot(self, now: float) -> float:
        return now * self.rate + self.boot_offset

    @property
    def place(self) -> FilePlace:
        """The disk of a clone has the same device and inode numbers."""
        hardware = f"{self.node} {self.is_clone}"
        return FilePlace(f"{hardware} {self.boots}", 1, 1, hardware)


class WorkerHosts(abc.ABC):
    """The hosts of one run."""

    def __init__(self, rng: random.Random, heap: Timeline, hosts: Sequence[WorkerHost]) -> None:
        self.rng = rng
        self.heap = heap
        self.hosts = hosts
        self.failing = 0.1
        """The fraction of instances that fail by themselves after some seconds."""
        self.epochs: dict[int, WorkerHost] = {}
        """Every epoch that was ever started, with its host."""

    @abc.abstractmethod
    def send(self, host: WorkerHost, machine: WorkerMachine, renew: exchange.WorkerRenewal) -> None:
        """Bring a renewal to all nodes that may lead."""

    # --- hosts --------------------------------------------------------------------------------

    def start_worker(self, host: WorkerHost) -> None:
        """Start a worker on a host without one. Nothing of the last one is left."""
        if host.machine is not None or (host.is_clone and host not in self.hosts):
            return
        assert not host.processes
        now = host.boot(self.heap.now)
        is_proven = host.sessions_place is not None and host.place.is_same_as(host.sessions_place)
        host.machine = WorkerMachine(
            facts=exchange.HostFacts(boot=str(host.boots), booted=host.booted, gpus=host.gpus),
            fresh_id=lambda: f"{self.rng.getrandbits(128):032x}",
            replaces=host.sessions if is_proven else (),
            now=now,
        )
        self._deliver(host, host.machine, DeadlineReached())

    def install_gpus(self, host: WorkerHost, count: int) -> None:
        """Give a host so many GPUs, and reload its worker."""
        host.gpus = tuple(exchange.Gpu(f"GPU-{n}", "simulated", 2**34) for n in range(count))
        if host.machine is not None:
            self._deliver(host, host.machine, exchange.WorkerReloaded({}, host.gpus))

    def kill_worker(self, host: WorkerHost, off_s: float = 0.0) -> None:
        """SIGKILL. systemd ends all processes with it, and starts it again. `off_s`: how long the
        host is off before that."""
        self.end_worker(host)
        self.heap.at(off_s + RESTART_S, self.start_worker, host)

    def reboot(self, host: WorkerHost, off_s: float = 0.0) -> None:
        """Cut the power, and switch it on again."""
        host.boots += 1
        host.booted = self.heap.now + off_s
        self.kill_worker(host, off_s)

    def clone(self, host: WorkerHost, for_s: float) -> None:
        """Boot a copy of this host's disk on another machine, and switch that off after a time."""
        clone = WorkerHost(host.node, host.rate, booted=self.heap.now, is_clone=True)
        clone.sessions, clone.sessions_place = host.sessions, host.sessions_place
        self.hosts = [*self.hosts, clone]
        self.start_worker(clone)
        self.heap.at(for_s, self._remove_clone, clone)

    def _remove_clone(self, clone: WorkerHost) -> None:
        self.end_worker(clone)
        self.hosts = [host for host in self.hosts if host is not clone]

    def end_worker(self, host: WorkerHost) -> None:
        """The worker ends with all its processes."""
        host.machine = None
        host.timer_at = None
        host.processes.clear()

    def fall_asleep(self, host: WorkerHost, *, is_paused: bool) -> None:
        """Suspend this host, or pause its virtual machine, whose clocks then stand still."""
        host.is_asleep = True
        host.is_paused = is_paused
        host.asleep_since = self.heap.now

    def wake_up(self, host: WorkerHost) -> None:
        """The host goes on, unless it has lost its power meanwhile."""
        if not host.is_asleep:
            return
        host.is_asleep = False
        if host.is_paused:
            host.boot_offset -= (self.heap.now - host.asleep_since) * host.rate
            left_s = (host.timer_at or 0.0) - host.boot(self.heap.now)  # it may be extended
            host.forgiven_until = self.heap.now + max(exchange.LEASE_S, left_s) * 1.3
        now = host.boot(self.heap.now)
        if host.timer_at is not None and now >= host.timer_at:
            self.kill_worker(host)
            return
        for process in host.processes.values():
            self._check_exclusive(host, process)
        if host.machine is not None:
            self._deliver(host, host.machine, DeadlineReached())

    def _deliver(self, host: WorkerHost, machine: WorkerMachine, event: Any) -> None:
        """Give an event to a worker's machine, and carry out the effects."""
        if host.machine is not machine or host.is_asleep:
            return
        now = host.boot(self.heap.now)
        for effect in self._handle(host, machine, event):
            self._do(host, machine, effect)
        host.serial += 1
        if machine.deadline is not None:
            wait_s = max(0.001, (machine.deadline - now) / host.rate)
            self.heap.at(wait_s, self._deadline, host, machine, host.serial)

    def _handle(self, host: WorkerHost, machine: WorkerMachine, event: Any) -> tuple[Effect, ...]:
        return machine.handle(event, now=host.boot(self.heap.now))

    def _deadline(self, host: WorkerHost, machine: WorkerMachine, serial: int) -> None:
        if host.serial == serial:
            self._deliver(host, machine, DeadlineReached())

    def _do(self, host: WorkerHost, machine: WorkerMachine, effect: Effect) -> None:
        if isinstance(effect, exchange.SendRenewal):
            host.sessions = (*effect.renew.replaces, effect.renew.session)
            host.sessions_place = host.place
            self.send(host, machine, effect.renew)
        elif isinstance(effect, exchange.Launch):
            self._launch(host, machine, effect)
        elif isinstance(effect, exchange.AskToStop):
            process = host.processes.get(effect.epoch)
            if process is not None and not process.ignores_term:
                self.heap.at(self.rng.uniform(0.0, 0.5), self._exit, host, machine, process, -15)
        elif isinstance(effect, exchange.Kill):
            process = host.processes.get(effect.epoch)
            if process is not None:
                self.heap.at(0.005, self._exit, host, machine, process, -9)
        elif isinstance(effect, exchange.LeaseUntil):
            self._set_timer(host, machine, effect.at)
        elif isinstance(effect, exchange.TryFit):
            fit = effect.check.reply(self._why_not(host, effect.check))
            self.heap.at(0.01, self._deliver, host, machine, fit)
        elif isinstance(effect, exchange.LookUpImages):
            replies = ((lookup, self.look_up(host, lookup)) for lookup in effect.lookups)
            known = tuple((lookup, image) for lookup, image in replies if image is not None)
            self.heap.at(0.01, self._deliver, host, machine, exchange.ImagesKnown(known))

    def _why_not(self, _host: WorkerHost, check: exchange.CheckProgram) -> Reason:
        """Why a host cannot run a program; "" if it can."""
        return say(Code.PULLING) if is_unresolved(check.task) else ""

    def look_up(self, _host: WorkerHost, lookup: ImageLookup) -> HostImage | None:
        """A host's reply about an image. The simulated registry never moves a tag."""
        digest = hashlib.sha256(lookup.image.encode()).hexdigest()
        return HostImage(digest, f"sha256:{digest}") if lookup.source != "digest" else None

    def _set_timer(self, host: WorkerHost, machine: WorkerMachine, at: float | None) -> None:
        host.timer_at = at
        if at is not None:
            wait_s = max(0.0, (at - host.boot(self.heap.now)) / host.rate)
            self.heap.at(wait_s, self._timer, host, machine, at)

    def _timer(self, host: WorkerHost, machine: WorkerMachine, at: float) -> None:
        if host.machine is machine and host.timer_at == at and not host.is_asleep:
            self.kill_worker(host)

    def _launch(self, host: WorkerHost, machine: WorkerMachine, effect: exchange.Launch) -> None:
        run = effect.run
        process = HostProcess(
            (run.name, run.slot), run.epoch, run.task.may_overlap, self.rng.random() < 0.2
        )
        if run.epoch in self.epochs and not process.may_overlap:
            raise Violated("epochs", f"epoch {run.epoch} of {process.copy} started twice")
        host.processes[run.epoch] = process
        self.epochs[run.epoch] = host
        self._check_exclusive(host, process)
        self._run_process(host, machine, process, run)

    def _run_process(
        self,
        host: WorkerHost,
        machine: WorkerMachine,
        process: HostProcess,
        run: exchange.RunInstance,
    ) -> None:
        """Let a process run, and perhaps fail."""
        self.heap.at(0.02, self._deliver, host, machine, exchange.HealthChecked(run.epoch, ""))
        if self.rng.random() < self.failing:
            self.heap.at(self.rng.expovariate(0.1), self._exit, host, machine, process, 1)

    def _exit(
        self, host: WorkerHost, machine: WorkerMachine, process: HostProcess, code: int
    ) -> None:
        if host.machine is not machine or host.processes.get(process.epoch) is not process:
            return
        if host.is_asleep:
            self.heap.at(0.1, self._exit, host, machine, process, code)
            return
        del host.processes[process.epoch]
        self._ended(host, machine, process, code)

    def _ended(
        self, host: WorkerHost, machine: WorkerMachine, process: HostProcess, code: int
    ) -> None:
        self._deliver(host, machine, exchange.Exited(process.epoch, code))

    # --- the checker --------------------------------------------------------------------------

    def running(self) -> list[tuple[WorkerHost, HostProcess]]:
        """All processes that run now."""
        awake = (host for host in self.hosts if not host.is_asleep)
        return [(host, process) for host in awake for process in host.processes.values()]

    def _check_exclusive(self, host: WorkerHost, process: HostProcess) -> None:
        for other, running in self.running():
            if running is process or running.copy != process.copy or process.may_overlap:
                continue
            if self.heap.now >= max(host.forgiven_until, other.forgiven_until):
                where = (
                    f"epoch {process.epoch} on {host.node[-1]}, {running.epoch} on {other.node[-1]}"
                )
                raise Violated(
                    "one holder", f"{process.copy} runs twice at {self.heap.now}: {where}"
                )
