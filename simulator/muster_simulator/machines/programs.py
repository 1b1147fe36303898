"""A cluster that runs programs, as a model on an event heap: many runs in little time.

`WorkerMachine` and `Director` are the real ones. Raft is modelled by what it guarantees: one log,
and a proof of leadership that only the newest leader gets.
Leaders that were deposed go on deciding and answering until they notice. Messages are late or
lost, clocks run at different rates, hosts lose power, are suspended or isolated, and virtual
machines are paused. The store may be replaced by a backup, as after a disaster.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from msgspec.structs import replace

from muster_protocol.effects import Effect
from muster_protocol.membership.member import MemberView
from muster_protocol.programs import exchange
from muster_protocol.programs.reasons import Plain
from muster_protocol.programs.records import FENCES, RESUME, SESSIONS, Fence, record_bytes
from muster_protocol.scheduler.changes import PlannedChange
from muster_protocol.scheduler.director import Director
from muster_protocol.scheduler.fencing import UnresponsiveHost, to_try
from muster_protocol.scheduler.images import Images
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms, StoredReader
from muster_protocol.scheduler.trials import Trials
from muster_protocol.store.commands import Command, Delete, Operation, Put, StoreResult
from muster_protocol.store.registry import Registry
from muster_protocol.store.revisions import REVISIONS_SKIPPED
from muster_protocol.types import NodeId
from muster_protocol.worker.machine import WorkerMachine
from muster_simulator.checkers.digests import EqualOrders
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.voter import EventHeap, NodePath
from muster_simulator.machines.worker_hosts import RESTART_S, HostProcess, WorkerHost, WorkerHosts

# --- programs -------------------------------------------------------------------------------------

MINUTE_S: Final = 60.0
"""How often a simulated program with a schedule runs."""

LONG_RUN_S: Final = 100.0
"""The longest run of a schedule whose next run waits for it."""

POLL_INTERVAL_S: Final = 0.25
AWAY_S: Final = 10.0
"""The longest time until a worker that was stopped gracefully starts again."""

DRIFTS: Final = (1, 1, -1)
"""The clocks of hosts are slow, and those of leaders are fast, so that a lease seems shorter to a
leader than to its host. Some err in the other direction."""

IGNORES_TERM_FRACTION: Final = 0.5
"""The fraction of programs that do not end before they are killed."""

BOOT_S: Final = 60.0
"""How long the volume of a program waits for its host after a power cut of all."""

CLUSTER: Final = "c" * 32
"""The id of the first cluster. A restored one gets another."""


@dataclass(eq=False)
class Leader:
    """A leader during one term. `stored`: the records that it has applied. `wall_offset_s`: how
    wrong its wall clock is. `host`: where it runs."""

    director: Director
    stored: StoredPrograms
    rate: float
    wall_offset_s: float
    host: WorkerHost
    ends_at: float = float("inf")
    """When it notices that it was deposed."""
    pending: list[PlannedChange] | None = None


class ProgramCluster(WorkerHosts):
    """The hosts, the leaders and the log of one run."""

    def __init__(
        self,
        rng: random.Random,
        *,
        hosts: int,
        drift: float,
        worst_delay_s: float,
        lost: float = 0.02,
        late: float = 0.05,
        wall_error_s: float = 0.0,
    ) -> None:
        """`drift`: the error of each clock's rate. `lost`: the fraction of messages. `late`: the
        fraction of messages, rounds and commits that take long. `wall_error_s`: the largest error
        of a leader's wall clock."""
        rates = [1 - drift * rng.choice(DRIFTS) for _ in range(hosts)]
        nodes = [WorkerHost(NodeId(f"{n:032x}"), rate) for n, rate in enumerate(rates)]
        self.heap: EventHeap = EventHeap()
        super().__init__(rng, self.heap, nodes)
        self.registry = Registry()
        self.log: list[Command] = []
        self.names = {host.node: f"h{n}" for n, host in enumerate(self.hosts)}
        self.leaders: list[Leader] = []
        self.commits = 0
        self.rebalances = False
        """The setting `cluster.auto_rebalance`."""
        self.clocks_ahead_s = 0.0
        """How far the wall clocks of all leaders are ahead."""
        self.clocks_jump = False
        """Whether they ever are."""
        self.quorate_since = 0.0
        """When the hosts last got a quorum."""
        self.poll_interval_s = POLL_INTERVAL_S
        """How often a leader decides without news."""
        self.cut: Mapping[NodePath, None] = {}
        """The paths between hosts on which messages are lost."""
        self.id = CLUSTER
        self._drift = drift
        self._worst_delay_s = worst_delay_s
        self._lost = lost
        self.late = late
        self._wall_error_s = wall_error_s
        self._reader = StoredReader()
        self._waiting: dict[WorkerHost, list[tuple[WorkerMachine, object]]] = {}
        """For each host, the events that have arrived since it was suspended or paused."""
        self._jobs: dict[tuple[str, str, int, int], None] = {}
        """The jobs that have started, each with its version and its cluster. Of those at boot, each
        with the boot."""
        self._missed_reported: dict[InstanceKey, float] = {}
        """The planned time of the run during or after which missed ones were reported."""
        self._switching: dict[NodeId, None] = {}
        """The hosts that a power switch is about to end."""
        self._equal_orders = EqualOrders()
        self._switch = random.Random(hosts)
        for host in self.hosts:
            self.start_worker(host)

    # --- the log ------------------------------------------------------------------------------

    @property
    def leader(self) -> Leader | None:
        """The newest leader, if it has not been deposed."""
        newest = self.leaders[-1] if self.leaders else None
        return newest if newest is not None and newest.ends_at == float("inf") else None

    def depose(self) -> None:
        """The leader loses its majority. Its proposals may have reached one all the same."""
        leader = self.leader
        if leader is None:
            return
        leader.ends_at = self.heap.now + self.rng.uniform(0.0, 3.0)
        if leader.pending is not None and self.rng.random() < 0.5:
            self._apply(step.operation for step in leader.pending)
        leader.pending = None

    def elect(self, host: WorkerHost | None = None) -> None:
        """Another leader, on this host or on the first one."""
        self.depose()
        rate = 1 + self._drift * self.rng.choice(DRIFTS)
        wall_offset_s = self.rng.uniform(-self._wall_error_s, self._wall_error_s)
        trials = Trials(
            lambda: self.registry.version,
            lambda name, code: self.registry.usage.has_saved(name, code),
        )
        images = Images(self.registry.read)
        director = Director(
            now=self.heap.now * rate,
            boot_s=BOOT_S,
            trials=trials,
            images=images,
            members=self.members,
        )
        leader = Leader(director, self.stored(), rate, wall_offset_s, host or self.hosts[0])
        self.leaders = [old for old in self.leaders if old.ends_at > self.heap.now] + [leader]
        self._poll(leader)

    def members(self) -> Iterable[MemberView]:
        """The leader's view of the gossip, which this model lacks."""
        return ()

    def change(self, operation: Operation) -> None:
        """Change the store, as an operator does."""
        self._apply([operation])
        if self.leader is not None:
            self.leader.stored = self.stored()

    def back_up(self) -> list[bytes]:
        """Return a backup of the whole store."""
        return list(self.registry.capture().slices())

    def restore(self, backup: list[bytes]) -> None:
        """Stop all daemons, and begin another cluster with this backup. It has no leader yet."""
        for leader in self.leaders:
            leader.ends_at = self.heap.now
        self.registry = Registry.restore(backup)
        self.registry.skip_revisions(REVISIONS_SKIPPED)
        self.id = f"{self.rng.getrandbits(128):032x}"
        self._reader = StoredReader()

    def resume(self) -> None:
        """An operator lets the programs run in this cluster."""
        self.change(Put(RESUME, self.id.encode()))

    def _apply(self, operations: Iterable[Operation]) -> None:
        for operation in operations:
            self.commits += 1
            self.commit(Command(f"{self.commits:032x}", 1, 2**60, 0.0, operation))

    def commit(self, command: Command) -> StoreResult:
        """Append a command to the log, and apply it."""
        self.log.append(command)
        return self.registry.apply(command)

    def stored(self) -> StoredPrograms:
        """The records about programs."""
        return self._reader.read(self.registry.read, self.id)

    def _poll(self, leader: Leader) -> None:
        """Decide now, and again and again while this leader believes that it leads."""
        if self.heap.now < leader.ends_at:
            self._decide(leader)
            self.heap.at(self.poll_interval_s, self._poll, leader)

    def _decide(self, leader: Leader) -> None:
        if leader.pending is None:
            now = self.heap.now * leader.rate
            wall = self.heap.now + leader.wall_offset_s + self.clocks_ahead_s
            steps = leader.director.decide(
                leader.stored, self.names, now=now, wall=wall, quorate_since=self.quorate_since
            )
            if self.rebalances:
                steps += leader.director.rebalance(leader.stored, self.names, now=now)
            if steps:
                leader.pending = steps
                self.heap.at(self.commit_s(), self._commit, leader, steps)
            else:
                for silent in to_try(leader.director.outcome.to_fence, leader.stored.fences, wall):
                    if silent.node not in self._switching:
                        self._switching[silent.node] = None
                        self.heap.at(self._switch.uniform(0.5, 5.0), self._fence, leader, silent)
            for session in leader.director.news(leader.stored):
                self._poke(leader, session)

    def _fence(self, leader: Leader, silent: UnresponsiveHost) -> None:
        """A power switch fences an unresponsive host, unless it fails."""
        del self._switching[silent.node]
        reason = "no answer" if self._switch.random() < 0.2 else ""
        if not reason:
            (host,) = (each for each in self.hosts if each.node == silent.node)
            host.is_asleep = False
            self.reboot(host)
        if leader is self.leader:
            fence = Fence(
                session=silent.session, wall=self.heap.now + self.clocks_ahead_s, why=reason
            )
            self.change(Put(FENCES + silent.node, record_bytes(fence)))

    def commit_s(self) -> float:
        """How long the next commit takes."""
        return self.rng.uniform(0.002, 4.0 if self.rng.random() < self.late else 0.05)

    def _commit(self, leader: Leader, steps: list[PlannedChange]) -> None:
        if leader is not self.leader or leader.pending is not steps:
            return
        before = self.stored()
        self._apply(step.operation for step in steps)
        leader.pending = None
        leader.stored = self.stored()
        self._check_runs(before, leader.stored, steps)
        nodes = [entry.record.node for entry in leader.stored.sessions.values()]
        if len(set(nodes)) < len(nodes):
            raise Violated("clones", f"a node has two leases at {self.heap.now:.2f}")
        self._decide(leader)

    def _check_runs(
        self, before: StoredPrograms, after: StoredPrograms, steps: Iterable[PlannedChange]
    ) -> None:
        """Each run of a schedule that was due has started, or was reported as missed."""
        for signal in (signal for step in steps for signal in step.signals):
            if signal.type == "cluster.agent.missed":
                instance = str(signal.data["name"]), str(signal.data["slot"])
                self._missed_reported[instance] = _due(before, instance)
        for instance, entry in after.allocations.items():
            program = after.programs.get(instance[0])
            allocation = entry.record
            if program is None or before.allocations.get(instance) is entry or self.clocks_jump:
                continue
            has_started = bool(allocation.session)
            last = _due(before, instance)
            declared = program.record.declared_wall
            missed = allocation.due_wall - max(last, declared)
            if has_started:
                missed -= MINUTE_S
            if not program.record.cron or allocation.due_wall <= last:
                continue
            if program.record.waits:
                if not (has_started or allocation.due_wall % MINUTE_S):
                    raise Violated("schedules", f"{instance[0]} left out a run that should wait")
            elif missed >= MINUTE_S and self._missed_reported.get(instance) != last:
                raise Violated("schedules", f"nobody heard of the missed runs of {instance[0]}")

    # --- messages -----------------------------------------------------------------------------

    def reaches(self, one: WorkerHost, other: WorkerHost) -> bool:
        """Whether messages from one host to another one may arrive."""
        return (one.node, other.node) not in self.cut

    def later(self, host: WorkerHost, action: Callable[..., object], *args: Any) -> None:
        """Deliver a message between this host and a leader, unless it gets lost. `action` receives
        it."""
        if not host.is_cut and self.rng.random() >= self._lost:
            is_late = self.rng.random() < self.late
            delay_s = self.rng.uniform(0.0, self._worst_delay_s if is_late else 0.02)
            self.heap.at(delay_s, action, *args)

    def send(self, host: WorkerHost, machine: WorkerMachine, renew: exchange.WorkerRenewal) -> None:
        for leader in self.leaders:
            if self.reaches(host, leader.host):
                self.later(host, self._renewal, leader, host, machine, renew)

    def _poke(self, leader: Leader, session: str) -> None:
        for host in self.hosts:
            is_there = host.machine is not None and host.machine.session == session
            if is_there and self.reaches(leader.host, host):
                self.later(host, self._deliver, host, host.machine, exchange.Poke())

    def _renewal(
        self,
        leader: Leader,
        host: WorkerHost,
        machine: WorkerMachine,
        renew: exchange.WorkerRenewal,
    ) -> None:
        """A renewal arrives at a leader, which asks its followers whether it still leads."""
        if self.heap.now >= leader.ends_at:
            return
        sessions = leader.director.worker_sessions
        worker = sessions.workers.get(renew.session)
        is_news = worker is None or self._is_news(worker.renew, renew)
        if not sessions.receive(host.node, renew, self.heap.now * leader.rate):
            return
        if is_news:
            self._decide(leader)
        self.confirm(leader, self._answer, leader, host, machine, renew)

    def _is_news(self, _before: exchange.WorkerRenewal, _renew: exchange.WorkerRenewal) -> bool:
        """Whether the leader decides at once after this renewal."""
        return True

    def confirm(self, leader: Leader, action: Callable[..., object], *args: Any) -> None:
        """A majority confirms the leader, unless there is a newer one. Then do `action`."""
        round_s = self.rng.uniform(0.001, 3.0 if self.rng.random() < self.late else 0.02)
        echo_s = self.rng.uniform(0.0, round_s)
        self.heap.at(echo_s, self._echo, leader, round_s - echo_s, action, args)

    def _echo(
        self, leader: Leader, rest_s: float, action: Callable[..., object], args: tuple[Any, ...]
    ) -> None:
        if leader is self.leader:
            self.heap.at(rest_s, action, *args)

    def _answer(
        self,
        leader: Leader,
        host: WorkerHost,
        machine: WorkerMachine,
        renew: exchange.WorkerRenewal,
    ) -> None:
        if self.heap.now >= leader.ends_at:
            return
        reply = self._reply(leader, renew)
        if reply is not None and self.reaches(leader.host, host):
            self.later(host, self._deliver, host, machine, reply)

    def _reply(self, leader: Leader, renew: exchange.WorkerRenewal) -> exchange.RenewalReply | None:
        now = self.heap.now * leader.rate
        reply = leader.director.answer(renew, leader.stored, now=now)
        if reply is not None and not reply.is_closed:
            self._check_open(leader, renew.session)
            worker = leader.director.worker_sessions.workers[renew.session]
            full = leader.director.answer(replace(renew, orders_digest=b""), leader.stored, now=now)
            assert full is not None
            self._equal_orders.check(full, worker.states)
            version = self.registry.version
            reply = worker.sent_orders.shortened(reply, renew, cluster_version=version)
        return reply

    def _check_open(self, leader: Leader, session: str) -> None:
        """A leader must not prolong a session that it closes. The worker's own rules hide this
        mistake nearly always, so the checker of the processes would not find it."""
        if any(is_close(step, session) for step in leader.pending or ()):
            raise Violated("closing", f"{session[:8]} is prolonged while its leader closes it")

    # --- hosts --------------------------------------------------------------------------------

    def measure(self, host: WorkerHost, load: exchange.HostLoad) -> None:
        """A worker measures the load of its host."""
        if host.machine is not None:
            self._deliver(host, host.machine, exchange.Measured(load))

    def stop_worker(self, host: WorkerHost) -> None:
        """End a worker gracefully, as before a reboot. It starts again later."""
        if host.machine is not None:
            self._deliver(host, host.machine, exchange.StopRequested())

    def _deliver(self, host: WorkerHost, machine: WorkerMachine, event: Any) -> None:
        """Events that arrived while a host slept come before its timers, as in a real driver."""
        events = self._waiting.setdefault(host, [])
        events.append((machine, event))
        while events and not host.is_asleep:
            super()._deliver(host, *events.pop(0))

    def _do(self, host: WorkerHost, machine: WorkerMachine, effect: Effect) -> None:
        super()._do(host, machine, effect)
        if isinstance(effect, exchange.Finished):
            self.end_worker(host)
            self.heap.at(self.rng.uniform(RESTART_S, AWAY_S), self.start_worker, host)

    def _launch(self, host: WorkerHost, machine: WorkerMachine, effect: exchange.Launch) -> None:
        super()._launch(host, machine, effect)
        run = effect.run
        rng = self.rng
        process = host.processes[run.epoch]
        process.ignores_term = rng.random() < IGNORES_TERM_FRACTION
        self._check_fenced(host, process)
        if run.task.once:
            self._check_job(host, run)
            if not run.task.limit_s:  # else it hangs, and only its limit ends it
                entry = self.stored().programs.get(run.name)
                longest_s = LONG_RUN_S if entry is not None and entry.record.waits else 10.0
                self.heap.at(rng.uniform(0.1, longest_s), self._exit, host, machine, process, 0)
        elif rng.random() < self.failing:
            hangs = exchange.HealthChecked(run.epoch, Plain("no answer"))
            self.heap.at(rng.expovariate(0.1), self._deliver, host, machine, hangs)

    def _check_fenced(self, host: WorkerHost, process: HostProcess) -> None:
        """A program with `fence` starts only if no other host has it, not even one that sleeps. A
        restored store may not know that one."""
        entry = self.stored().programs.get(process.copy[0])
        if entry is None or not entry.record.fence:
            return
        for other in self.hosts:
            for epoch, each in other.processes.items():
                is_known = epoch // REVISIONS_SKIPPED == process.epoch // REVISIONS_SKIPPED
                if other is not host and each.copy == process.copy and is_known:
                    raise Violated("fence", f"{each.copy} starts while {other.node[-1]} has it")

    def _check_job(self, host: WorkerHost, run: exchange.RunInstance) -> None:
        """A job starts once, or once after each boot, unless it has other times or may be repeated.
        A restored store may not know that it has run."""
        entry = self.stored().programs.get(run.name)
        if entry is None or entry.record.cron or entry.record.retry:
            return
        turn = host.boots if entry.record.at_boot else run.version
        job = run.name, run.slot, turn, run.epoch // REVISIONS_SKIPPED
        if job in self._jobs:
            raise Violated("jobs", f"{run.name}/{run.slot} started twice")
        self._jobs[job] = None


def _due(stored: StoredPrograms, instance: InstanceKey) -> float:
    """The planned time of the newest run of an instance."""
    entry = stored.allocations.get(instance)
    return entry.record.due_wall if entry is not None else 0.0


def is_close(step: PlannedChange, session: str) -> bool:
    """Whether this step closes the session."""
    operation = step.operation
    return isinstance(operation, Delete) and operation.key == SESSIONS + session
