"""Hosts with short and extended leases: `ProgramCluster` with the daemons' part in them.

`Observer` is the real one. Packets are lost, late and repeated. Daemons crash or restart, and
workers hang, so that only the kernel's timer ends their programs. A unit outlives its worker for a
moment.

Two instances overlap only if a mistake meets a fast start elsewhere. So this also checks the steps
before that, from its own record of the packets:

- Once a session counts as over, nothing of it runs, and it sends no heartbeat.
- A worker keeps the promise of each heartbeat until one of its observers has received a newer one.
- An observer reports the newest heartbeat that it has received.
- A worker's timer outlasts the ordinary lease only while the session's record has an extension.
"""

from __future__ import annotations

import itertools
import math
from dataclasses import dataclass
from typing import Any, Final

from msgspec.structs import replace

from muster_protocol.base.wire.heartbeats import (
    Heartbeat,
    HeartbeatAck,
    HeartbeatMessage,
    HeartbeatQuery,
    HeartbeatReport,
    ObserverId,
)
from muster_protocol.effects import DeadlineReached, Effect
from muster_protocol.programs import exchange
from muster_protocol.programs.failover import DaemonNotice
from muster_protocol.programs.records import CLUSTER, SESSIONS
from muster_protocol.scheduler.observer import Observer
from muster_protocol.store.commands import Command, Delete, Put, StoreResult
from muster_protocol.worker.machine import WorkerMachine
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.programs import Leader, ProgramCluster
from muster_simulator.machines.worker_hosts import WorkerHost

UNIT_LINGERS_S: Final = 1.2
"""How long systemd needs to end the units of a dead worker."""

CLOCKS_APART: Final = 1.23

REPEATED: Final = 0.02
"""The fraction of packets that arrive once more, much later."""

STUCK: Final = 0.3
"""The fraction of late duplicates among the renewals that ask for an extension."""


@dataclass(eq=False)
class Daemon:
    """The simulated daemon of a host. `observer` is None while the daemon does not run."""

    observer: Observer | None
    is_voter: bool = True
    notice: DaemonNotice = DaemonNotice()  # noqa: RUF009 (it is frozen)
    wakes_at: float = math.inf
    hangs_until: float = 0.0
    """Until then, the host's worker takes no events."""


class FailoverCluster(ProgramCluster):
    """The hosts, daemons and leaders of one run."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self.daemons: dict[WorkerHost, Daemon] = {}
        self.packet_loss = 0.0
        self.packet_delay_s = 0.01
        """The longest time that a packet takes."""
        self.proofs = 0
        self._tokens = itertools.count(1)
        self._over: dict[str, None] = {}
        """The sessions whose end an observer has proved."""
        self._sessions: dict[int, tuple[str, str]] = {}
        """The cluster and the session of each epoch that has started."""
        self._units: dict[int, float] = {}
        """For each epoch with a unit, until when it lives on without its worker."""
        self._received: dict[tuple[str, ObserverId], int] = {}
        """The newest heartbeat of each session that each observer has got."""
        self._promises: dict[str, list[tuple[Heartbeat, float]]] = {}
        """By session: the heartbeats that could still prove its end, and when they were sent."""
        super().__init__(*args, **options)

    # --- daemons ------------------------------------------------------------------------------

    def daemon(self, host: WorkerHost) -> Daemon:
        if host not in self.daemons:
            self.daemons[host] = Daemon(Observer(host.node, next(self._tokens)))
        return self.daemons[host]

    def end_daemon(self, host: WorkerHost) -> None:
        """The daemon ends, and forgets all heartbeats."""
        self.daemon(host).observer = None
        if self.leader is not None and self.leader.host is host:
            self.depose()

    def start_daemon(self, host: WorkerHost) -> None:
        daemon = self.daemon(host)
        if daemon.observer is None:
            daemon.observer = Observer(host.node, next(self._tokens))
            self.notify(host, is_restarting=False)

    def notify(self, host: WorkerHost, **changes: bool) -> None:
        """Change the daemon's notice, which its worker gets if both run."""
        daemon = self.daemon(host)
        daemon.notice = replace(daemon.notice, **changes)
        if host.machine is not None and daemon.observer is not None:
            self._deliver(host, host.machine, daemon.notice)

    def reaches(self, one: WorkerHost, other: WorkerHost) -> bool:
        both_run = all(self.daemon(each).observer is not None for each in (one, other))
        return both_run and super().reaches(one, other)

    def send(self, host: WorkerHost, machine: WorkerMachine, renew: exchange.WorkerRenewal) -> None:
        if renew.notice != self.daemon(host).notice:
            self.heap.at(0.001, self.notify, host)
        super().send(host, machine, renew)
        if renew.extension.number and self.reaches(host, host) and self.rng.random() < STUCK:
            self.heap.at(self.rng.uniform(0.0, 8.0), self.stuck_renewal, host, machine, renew)

    def stuck_renewal(
        self, host: WorkerHost, machine: WorkerMachine, renew: exchange.WorkerRenewal
    ) -> None:
        """A renewal has waited in the stream to a voter, which may lead by now."""
        if self.leader is not None:
            self._renewal(self.leader, host, machine, renew)

    def _decide(self, leader: Leader) -> None:
        if (observer := self.daemon(leader.host).observer) is not None:
            sessions = leader.stored.sessions
            now = leader.host.boot(self.heap.now)
            leader.director.worker_sessions.observe(observer, sessions, now)
        super()._decide(leader)

    # --- packets ------------------------------------------------------------------------------

    def _send_packet(self, one: WorkerHost, other: WorkerHost, message: HeartbeatMessage) -> None:
        if one is other:
            self.heap.at(0.0, self._packet, one, other, message)
        elif self.reaches(one, other) and not (one.is_cut or other.is_cut):
            if self.rng.random() >= self.packet_loss:
                delay_s = self.rng.uniform(0.0, self.packet_delay_s)
                self.heap.at(delay_s, self._packet, one, other, message)
            if self.rng.random() < REPEATED:
                self.heap.at(self.rng.uniform(0.0, 4.0), self._packet, one, other, message)

    def _packet(self, sender: WorkerHost, host: WorkerHost, message: HeartbeatMessage) -> None:
        daemon = self.daemon(host)
        observer = daemon.observer
        if observer is None or host.is_asleep:
            return
        now = host.boot(self.heap.now)
        if isinstance(message, HeartbeatAck):
            if host.machine is not None:
                self._deliver(host, host.machine, message)
        elif isinstance(message, Heartbeat):
            ack = replace(observer.heard(message, now=now), is_stopping=daemon.notice.is_restarting)
            key = message.session, observer.id
            self._received[key] = max(self._received.get(key, 0), message.number)
            if sender is not host:
                self._send_packet(host, sender, ack)
        elif isinstance(message, HeartbeatQuery):
            if (report := observer.report(message, now=now)) is not None:
                self._check_report(report)
                self._send_packet(host, sender, report)
        elif observer.reported(message, now=now):
            self._proved(host, message.newest.session)
        self._follow_deadline(host, observer)

    def _follow_deadline(self, host: WorkerHost, observer: Observer) -> None:
        daemon = self.daemon(host)
        now = self.heap.now
        at = now + max(0.001, (observer.deadline - host.boot(now)) / host.rate)
        if at < daemon.wakes_at:
            daemon.wakes_at = at
            self.heap.at(at - now, self._query, host, at)

    def _query(self, host: WorkerHost, at: float) -> None:
        daemon = self.daemon(host)
        if daemon.wakes_at != at:
            return
        daemon.wakes_at = math.inf
        if daemon.observer is not None and not host.is_asleep:
            for node, query in daemon.observer.queries(now=host.boot(self.heap.now)):
                self._send_packet(host, self.hosts[int(node, 16)], query)
            self._follow_deadline(host, daemon.observer)

    # --- workers ------------------------------------------------------------------------------

    def hang_worker(self, host: WorkerHost, for_s: float) -> None:
        """The worker takes no events for a time. Its programs and the kernel's timer go on."""
        self.daemon(host).hangs_until = self.heap.now + for_s
        if host.machine is not None:
            self._deliver(host, host.machine, DeadlineReached())

    def _deliver(self, host: WorkerHost, machine: WorkerMachine, event: Any) -> None:
        hangs_s = self.daemon(host).hangs_until - self.heap.now
        if hangs_s <= 0:
            lease = machine.lease.earlier.short
            ended_at = lease.ends_at if host.boot(self.heap.now) >= lease.ends_at else None
            super()._deliver(host, machine, event)
            if ended_at not in (None, lease.ends_at):
                raise Violated("revived", f"a short lease goes on at {self.heap.now:.2f}")
            self._check_timer(host)
        else:  # input comes before a deadline, as in a real driver
            later_s = 2e-6 if isinstance(event, DeadlineReached) else 1e-6
            self.heap.at(hangs_s + later_s, self._deliver, host, machine, event)

    def _do(self, host: WorkerHost, machine: WorkerMachine, effect: Effect) -> None:
        if not isinstance(effect, exchange.SendHeartbeat):
            super()._do(host, machine, effect)
            return
        if effect.beat.session in self._over:
            raise Violated("revived", f"{effect.beat.session[:8]} goes on after its end")
        if effect.beat.binding is not None:
            promise = effect.beat, host.boot(self.heap.now)
            self._promises.setdefault(effect.beat.session, []).append(promise)
        for other in self.hosts:
            if other is host or self.daemon(other).is_voter:
                self._send_packet(host, other, effect.beat)

    def _launch(self, host: WorkerHost, machine: WorkerMachine, effect: exchange.Launch) -> None:
        super()._launch(host, machine, effect)
        self._sessions[effect.run.epoch] = self.id, machine.session
        if effect.run.task.units:
            self._units[effect.run.epoch] = 0.0

    def _timer(self, host: WorkerHost, machine: WorkerMachine, at: float) -> None:
        units = [epoch for epoch in host.processes if epoch in self._units]
        super()._timer(host, machine, at)
        if host.machine is None:
            self._units |= dict.fromkeys(units, self.heap.now + UNIT_LINGERS_S)

    # --- the checker --------------------------------------------------------------------------

    def _proved(self, host: WorkerHost, session: str) -> None:
        self.proofs += 1
        self._over[session] = None
        lingering = [epoch for epoch, until in self._units.items() if self.heap.now < until]
        self._check_ended(session, lingering)
        if self.leader is not None and self.leader.host is host:
            self._decide(self.leader)

    def commit(self, command: Command) -> StoreResult:
        result = super().commit(command)
        operation = command.operation
        if isinstance(operation, Delete) and operation.key.startswith(SESSIONS):
            session = operation.key.removeprefix(SESSIONS)
            if session not in self.stored().sessions and not self.stored().is_held:
                self._check_ended(session, [])
        elif isinstance(operation, Put) and operation.key.startswith(SESSIONS):
            for host in self.hosts:
                self._check_timer(host)
        elif isinstance(operation, Put) and operation.key == CLUSTER:
            for cluster, session in dict.fromkeys(self._sessions.values()):
                if cluster != self.id:
                    self._check_ended(session, [])
        return result

    def _check_report(self, report: HeartbeatReport) -> None:
        if report.newest.number < self._received.get((report.newest.session, report.observer), 0):
            raise Violated("reports", f"{report.observer} has forgotten a heartbeat")

    def _check_timer(self, host: WorkerHost) -> None:
        if host.machine is None or host.timer_at is None:
            return
        session = host.machine.session
        entry = self.stored().sessions.get(session)
        length_s = entry.record.terms.length_s if entry else exchange.LEASE_S
        is_long = host.timer_at > host.boot(self.heap.now) + length_s + 1e-6
        if is_long and entry and not (entry.record.extension.is_wanted or self.stored().is_held):
            raise Violated("extension", f"{session[:8]} has none in the store")
        promises = self._promises[session] = [
            each for each in self._promises.get(session, ()) if not self._is_refuted(each[0])
        ]
        has_unit = any(epoch in self._units for epoch in host.processes)
        ends_at = host.timer_at + has_unit * UNIT_LINGERS_S
        for beat, sent_at in promises:
            assert beat.binding is not None
            if ends_at > sent_at + beat.binding.timeout_s / CLOCKS_APART:
                raise Violated("promise", f"{session[:8]} outlasts its heartbeat {beat.number}")

    def _is_refuted(self, beat: Heartbeat) -> bool:
        assert beat.binding is not None
        received = (self._received.get((beat.session, each), 0) for each in beat.binding.observers)
        return max(received) > beat.number

    def _check_ended(self, session: str, lingering: list[int]) -> None:
        running = [process.epoch for _, process in self.running() if not process.may_overlap]
        for epoch in (*running, *lingering):
            if self._sessions[epoch][1] == session:
                what = f"{session[:8]} counts as over at {self.heap.now:.2f}, and runs {epoch}"
                raise Violated("ended", what)
