"""One random run of a cluster with programs: faults, then healing, then everything must run.

In half of the runs, clients on the same hosts use the store.

The seed decides which faults occur and how often (`muster_simulator.swarm` explains why).
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from msgspec.structs import replace

from muster_protocol.programs import declare, records
from muster_protocol.programs.exchange import EXPIRY_TIMEOUT_S
from muster_protocol.programs.records import Drain, Health, Program, Task, record_bytes
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.store.commands import Delete, Put
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.expected_programs import unexpected
from muster_simulator.machines.programs import CLUSTER, ProgramCluster
from muster_simulator.machines.store_clients import StoreClients
from muster_simulator.machines.worker_hosts import RESTART_S, WorkerHost

FAULTS: Final = (
    "elect",
    "no-leader",
    "cut",
    "reboot",
    "kill-worker",
    "stop-worker",
    "cut-while-starting",
    "suspend",
    "pause",
    "restore",
)

HEAL_S: Final = 90.0
"""How long after the last fault all programs must run. This includes the end of old leases, the
leader's timeout, and the backoff after failures."""

FOCUSED: Final = 0.5
FOCUSES: Final = ("cut", "cut-while-starting", "suspend", "restore")
"""The fraction of runs with one of these faults alone, and with time between two of them. In the
other runs a new leader often hides what the last one did wrong, because it waits again."""

CLONED: Final = 0.3
"""The fraction of the runs without jobs and fences in which hosts are cloned."""

RESTLESS: Final = 0.1
"""The fraction of runs in which operators change something every second, and answers overtake each
other."""

COMMAND: Final = ("x",)
SCHEDULED: Final = Program(task=Task(command=COMMAND, once=True), cron="* * * * *", zone="UTC")

PROGRAMS: Final[Mapping[str, Program]] = {
    "service": Program(task=Task(command=COMMAND)),
    "slow": Program(task=Task(command=COMMAND, stop_within_s=30.0)),
    "pair": Program(task=Task(command=COMMAND), replicas=2),
    "kept": Program(task=Task(command=COMMAND, may_overlap=True)),
    "everywhere": Program(task=Task(command=COMMAND, may_overlap=True), everywhere=True),
    "job": Program(task=Task(command=COMMAND, once=True)),
    "repeated": Program(task=Task(command=COMMAND, once=True), retry=True),
    "scheduled": SCHEDULED,
    "waiting": replace(SCHEDULED, waits=True),
    "delayed": replace(SCHEDULED, delay_s=20.0),
    "limited": replace(SCHEDULED, task=Task(command=COMMAND, once=True, limit_s=20.0)),
    "boot": Program(
        task=Task(command=COMMAND, once=True, may_overlap=True), everywhere=True, at_boot=True
    ),
}
JOBS: Final = ("waiting", "delayed", "limited", "boot")
"""These are chosen separately, so that the other choices of a seed stay the same."""


@dataclass(frozen=True)
class ProgramsOptions:
    """The generated options. Times are in seconds."""

    seed: int
    hosts: int
    programs: tuple[str, ...]
    faults: tuple[str, ...]
    fault_gap_s: float
    change_gap_s: float
    drift: float
    worst_delay_s: float
    late: float
    wall_error_s: float
    for_s: float = 120.0
    lockers: int = 0
    """Clients that share a lock. With 0, no client uses the store."""
    clocks_jump: bool = False
    """Whether the wall clocks of all hosts are ahead for a time: by an hour, or by 400 days."""
    fences: bool = False
    """Whether unresponsive hosts are fenced before their programs start elsewhere."""


def generate_options(seed: int) -> ProgramsOptions:
    """The options of this seed."""
    options = _generate_programs(seed)
    rng = random.Random(f"{seed}/store")
    clocks_jump = random.Random(f"{seed}/clocks").random() < 0.3
    jobs = _generate_jobs(random.Random(f"{seed}/jobs"))
    programs = (*options.programs, *jobs)
    fences = random.Random(f"{seed}/fences").random() < 0.2
    options = dataclasses.replace(
        options, clocks_jump=clocks_jump, programs=programs, fences=fences
    )
    # A power switch would not reach a clone, which also runs the jobs at boot once more.
    if not (fences or jobs) and random.Random(f"{seed}/clones").random() < CLONED:
        options = dataclasses.replace(options, faults=(*options.faults, "clone"))
    if "restore" in options.faults or rng.random() < 0.5:
        return options  # no lockers: a restored backup would know only the old holders of locks
    return dataclasses.replace(options, lockers=rng.randint(2, 5))


def _generate_jobs(rng: random.Random) -> tuple[str, ...]:
    has_some = rng.random() < 0.4
    return tuple(name for name in JOBS if has_some and rng.random() < 0.6)


def _generate_programs(seed: int) -> ProgramsOptions:
    rng = random.Random(f"{seed}/programs")
    options = _generate(rng, seed)
    focus = rng.random()
    if focus < RESTLESS:
        return dataclasses.replace(
            options,
            programs=tuple(name for name in PROGRAMS if name not in JOBS),
            faults=(rng.choice(("elect", "stop-worker")),),
            fault_gap_s=10.0,
            change_gap_s=1.0,
            worst_delay_s=3.0,
            late=0.6,
        )
    if focus >= RESTLESS + FOCUSED:
        return options
    # A lease that is counted wrongly shows only if clocks, delays and late answers add up.
    drift, worst_delay_s, late = rng.choice(((0.0, 0.1, 0.0), (0.1, 9.0, 0.3)))
    return dataclasses.replace(
        options,
        faults=(rng.choice(FOCUSES),),
        fault_gap_s=rng.choice((3.0, 10.0)),
        change_gap_s=1e9,
        drift=drift,
        worst_delay_s=worst_delay_s,
        late=late,
        for_s=240.0,
    )


def _generate(rng: random.Random, seed: int) -> ProgramsOptions:
    return ProgramsOptions(
        seed=seed,
        hosts=rng.choice((2, 3, 3, 3, 5)),
        programs=tuple(name for name in PROGRAMS if name not in JOBS and rng.random() < 0.4)
        or ("service",),
        faults=tuple(kind for kind in FAULTS if rng.random() < 0.4) or ("elect",),
        fault_gap_s=rng.choice((1.0, 3.0, 10.0)),
        change_gap_s=rng.choice((5.0, 20.0, 1e9)),
        drift=rng.choice((0.0, 0.05, 0.1)),
        worst_delay_s=rng.choice((0.1, 3.0, 9.0)),
        late=rng.choice((0.05, 0.05, 0.3)),
        wall_error_s=rng.choice((0.0, 2.0)),
    )


class ProgramsRun:
    """One run. `run` raises Violated for a violated invariant."""

    programs: Mapping[str, Program] = PROGRAMS
    changes: tuple[str, ...] = ("toggle", "version", "remove", "move", "drain", "undrain")
    calm_s: float = HEAL_S
    """How long the run goes on after the last fault, even if nothing is wrong."""

    def __init__(self, options: ProgramsOptions) -> None:
        self._options = options
        self._rng = random.Random(options.seed)
        self.cluster = self._make_cluster(
            hosts=options.hosts,
            drift=options.drift,
            worst_delay_s=options.worst_delay_s,
            late=options.late,
            wall_error_s=options.wall_error_s,
        )
        self._heap = self.cluster.heap
        self.clients: StoreClients | None = None
        if options.lockers:
            rng = random.Random(f"{options.seed}/store")
            self.clients = StoreClients(self.cluster, rng, lockers=options.lockers)
        self._is_over = False
        self._faults: Mapping[str, Callable[[], None]] = {
            "elect": self.cluster.elect,
            "no-leader": self._no_leader,
            "cut": lambda: self._cut(self._host(), self._rng.uniform(0.5, 25.0)),
            "reboot": lambda: self.cluster.reboot(self._host()),
            "kill-worker": lambda: self.cluster.kill_worker(self._host()),
            "stop-worker": lambda: self.cluster.stop_worker(self._host()),
            "cut-while-starting": self._cut_while_starting,
            "suspend": lambda: self._sleep(is_paused=False),
            "pause": lambda: self._sleep(is_paused=True),
            "restore": self._back_up,
            "clone": self._clone,
        }

    def _make_cluster(self, **options: Any) -> ProgramCluster:
        return ProgramCluster(self._rng, **options)

    def run(self) -> None:
        """Errors: Violated."""
        self.cluster.change(Put(records.CLUSTER, CLUSTER.encode()))
        self.cluster.elect()
        if self._options.fences:
            self.programs = {name: _fenced(each) for name, each in self.programs.items()}
        for name in self._options.programs:
            self._put(name, self.programs[name])
        self._next_fault()
        self._next_change()
        self._next_hold(random.Random(f"{self._options.seed}/hold"))
        self.cluster.clocks_jump = self._options.clocks_jump
        if self._options.clocks_jump:
            self._set_clocks(random.Random(f"{self._options.seed}/clocks"))
        self._heap.run_until(self._options.for_s)
        self._heal()
        self._heap.run_until(self._heap.now + self.calm_s)
        self._heap.run_until(self._heap.now + HEAL_S, lambda: not self._wrong())
        if wrong := self._wrong():
            notes = self.cluster.leader.director.outcome.notes if self.cluster.leader else {}
            raise Violated("progress", f"{wrong[0]}; {dict(notes)}")
        if self.clients is not None:
            self.clients.check()

    def _wrong(self) -> list[str]:
        stored = self.cluster.stored()
        return unexpected(self.cluster, stored) + outdated(self.cluster, stored)

    def _heal(self) -> None:
        """End all faults. An operator sets right what operators have done."""
        self._is_over = True
        self.cluster.clocks_ahead_s = 0.0
        for host in self.cluster.hosts:
            host.is_cut = False
            self.cluster.change(Delete(records.DRAINS + host.node))
        self._hold(is_held=False)
        self.cluster.elect()
        self.cluster.resume()
        if self.clients is not None:
            self.clients.heal()

    # --- faults -------------------------------------------------------------------------------

    def _next_fault(self) -> None:
        if not self._is_over:
            self._heap.at(self._rng.expovariate(1 / self._options.fault_gap_s), self._fault)

    def _fault(self) -> None:
        if not self._is_over:
            self._faults[self._rng.choice(self._options.faults)]()
            self._next_fault()

    def _set_clocks(self, rng: random.Random) -> None:
        if not self._is_over:
            self.cluster.clocks_ahead_s = rng.choice((0.0, 3_600.0, 400 * 86_400.0))
            self._heap.at(rng.uniform(1.0, 40.0), self._set_clocks, rng)

    def _host(self) -> WorkerHost:
        return self._rng.choice(self.cluster.hosts)

    def _no_leader(self) -> None:
        self.cluster.depose()
        self._heap.at(self._rng.uniform(0.2, 15.0), self._elect_again)

    def _elect_again(self) -> None:
        if self.cluster.leader is None:
            self.cluster.elect()

    def _cut(self, host: WorkerHost, for_s: float) -> None:
        host.is_cut = True
        self._heap.at(for_s, self._connect, host)

    def _connect(self, host: WorkerHost) -> None:
        host.is_cut = False

    def _clone(self) -> None:
        """A clone boots, often while its original is cut off for less than a lease."""
        if any(host.is_clone for host in self.cluster.hosts):
            return
        host = self._host()
        self.cluster.clone(host, self._rng.uniform(5.0, 25.0))
        if self._rng.random() < 0.5:
            self._cut(host, self._rng.uniform(2.0, 12.0))

    def _cut_while_starting(self) -> None:
        """Isolate a host whose new session has just asked to be opened. It may get instances and
        never hear of it, until the leader is about to give up."""
        host = self._host()
        self.cluster.kill_worker(host)
        self._heap.at(
            RESTART_S + self._rng.uniform(0.0, 0.5), self._cut, host, self._session_timeout_s()
        )

    def _session_timeout_s(self) -> float:
        return EXPIRY_TIMEOUT_S * self._rng.uniform(0.9, 1.3)

    def _sleep(self, *, is_paused: bool) -> None:
        host = self._host()
        for_s = self._rng.uniform(0.5, 25.0)
        if not host.is_asleep:
            self.cluster.fall_asleep(host, is_paused=is_paused)
            self._heap.at(for_s, self.cluster.wake_up, host)

    def _back_up(self) -> None:
        """Make a backup, and begin another cluster with it later."""
        cluster = self.cluster.id
        backup = self.cluster.back_up()
        self._heap.at(self._rng.uniform(0.0, 30.0), self._restore, cluster, backup)

    def _restore(self, cluster: str, backup: list[bytes]) -> None:
        """Two restores from one cluster would use the same epochs: see decision 20."""
        if not self._is_over and cluster == self.cluster.id:
            self.cluster.restore(backup)
            self._heap.at(self._rng.uniform(0.5, 10.0), self._elect_again)
            self._heap.at(self._rng.uniform(0.0, 30.0), self.cluster.resume)

    # --- operators ----------------------------------------------------------------------------

    def _next_change(self) -> None:
        if not self._is_over:
            self._heap.at(self._rng.expovariate(1 / self._options.change_gap_s), self._change)

    def _change(self) -> None:
        """Stop or start a program, change it, remove it for a time, move an instance, drain a
        host."""
        if self._is_over:
            return
        programs = self.cluster.stored().programs
        name = self._rng.choice(self._options.programs)
        host = self._host()
        what = self._rng.choice(self.changes)
        if what == "drain":
            self.cluster.change(Put(records.DRAINS + host.node, record_bytes(Drain())))
        elif what == "undrain":
            self.cluster.change(Delete(records.DRAINS + host.node))
        elif name not in programs:
            self._put(
                name, replace(self.programs[name], version=self.cluster.registry.revision + 1)
            )
        elif what == "remove":
            self.cluster.change(Delete(records.PROGRAMS + name))
        elif what == "move":
            target = record_bytes(self.cluster.names[host.node])
            self.cluster.change(Put(f"{records.MOVES}{name}/0", target))
        else:
            self._put(name, changed(programs[name].record, what))
        self._next_change()

    def _next_hold(self, rng: random.Random) -> None:
        """Hold all schedules of `JOBS` for some minutes, or let them go on."""
        if not self._is_over and self._options.change_gap_s < HEAL_S:
            self._hold(is_held=rng.random() < 0.4)
            self._change_checks(rng)
            self._heap.at(rng.uniform(10.0, 100.0), self._next_hold, rng)

    def _hold(self, *, is_held: bool) -> None:
        for name, entry in self.cluster.stored().programs.items():
            if name in JOBS and entry.record.is_paused is not is_held:
                self._put(name, replace(entry.record, is_paused=is_held))

    def _change_checks(self, rng: random.Random) -> None:
        """Give some services another health check, for which they need no restart."""
        for name, entry in self.cluster.stored().programs.items():
            before = entry.record
            task = entry.record.task
            if before.is_wanted and not (task.once or task.agent) and rng.random() < 0.6:
                health = Health(target=f"127.0.0.1:{1 + before.version % 65_535}")
                after = replace(before, task=replace(task, health=health))
                after = declare.changed(before, after, has_new_files=False, restart=False, wall=0.0)
                self._put(name, after)

    def _put(self, name: str, program: Program) -> None:
        wall = self._heap.now + self.cluster.clocks_ahead_s
        program = replace(program, declared_wall=wall)
        self.cluster.change(Put(records.PROGRAMS + name, record_bytes(program)))


def outdated(cluster: ProgramCluster, stored: StoredPrograms) -> list[str]:
    """The services that do not run the newest version of their program."""
    runs = [
        instance.run
        for host in cluster.hosts
        if host.machine is not None
        for instance in host.machine.instances.values()
        if not (instance.has_ended or instance.run.task.once)
    ]
    return [
        f"{run.name}/{run.slot} runs version {run.version}, not {entry.record.version}"
        for run in runs
        if (entry := stored.programs.get(run.name)) and run.version != entry.record.version
    ]


def _fenced(program: Program) -> Program:
    return replace(program, fence=not (program.everywhere or program.task.may_overlap))


def changed(program: Program, what: str) -> Program:
    """A program that an operator has stopped, started or changed."""
    if what == "toggle" and program.is_wanted:
        return replace(program, is_wanted=False)
    return replace(program, is_wanted=True, version=program.version + 1, alike_since=0)
