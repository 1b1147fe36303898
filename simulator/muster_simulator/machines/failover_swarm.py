"""One random run of hosts with fast failover and planned restarts of their daemons.

The faults last about as long as a short lease, and often come in pairs, because one rule hides the
loss of another. Clocks differ by up to a factor of 1.22.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import Any, Final

from muster_protocol.programs.failover import STEADY_S
from muster_protocol.programs.records import Program, Task
from muster_simulator.machines.failover import FailoverCluster
from muster_simulator.machines.programs_swarm import PROGRAMS, ProgramsOptions, ProgramsRun
from muster_simulator.machines.worker_hosts import WorkerHost

FAULTS: Final = (
    "elect",
    "isolate",
    "one-way",
    "deaf",
    "power-cut",
    "hang",
    "suspend",
    "crash",
    "isolate-and-crash",
    "restart",
    "restart-twice",
    "restart-and-restore",
    "voters",
    "setting",
    "slow-packets",
    "unit",
)

FOCUSED: Final = 0.3
FOCUSES: Final = ("hang", "isolate-and-crash", "restart-twice", "unit")
"""The fraction of runs with one of these faults alone. Each aims at a rare race."""

TOGETHER: Final = 0.6
"""The probability that another fault follows within a short lease, mostly on the same host."""

SERVICES: Final[Mapping[str, Program]] = {
    **{name: PROGRAMS[name] for name in ("service", "slow", "pair", "kept")},
    "unit": Program(task=Task(unit="x.service")),
}


def generate_options(seed: int) -> ProgramsOptions:
    """The options of this seed."""
    rng = random.Random(f"{seed}/failover")
    faults = tuple(kind for kind in FAULTS if rng.random() < 0.35)
    if not faults or rng.random() < FOCUSED:
        faults = (rng.choice(FOCUSES),)
    return ProgramsOptions(
        seed=seed,
        hosts=rng.choice((3, 3, 4, 5)),
        programs=("pair", *(name for name in SERVICES if name != "pair" and rng.random() < 0.4)),
        faults=faults,
        fault_gap_s=rng.choice((5.0, 15.0)),
        change_gap_s=rng.choice((5.0, 1e9)),
        drift=rng.choice((0.0, 0.1, 0.1)),
        worst_delay_s=rng.choice((0.1, 3.0, 9.0)),
        late=rng.choice((0.0, 0.05, 0.3)),
        wall_error_s=0.0,
        for_s=60.0,
    )


class FailoverRun(ProgramsRun):
    """One run. `run` raises Violated for a violated invariant."""

    cluster: FailoverCluster
    programs = SERVICES
    calm_s = 0.0

    def __init__(self, options: ProgramsOptions) -> None:
        super().__init__(options)
        cluster = self.cluster
        for host in cluster.hosts:  # each is the observer of others, so both errors are as likely
            host.rate = 1 + options.drift * self._rng.choice((-1, 1))
        self._victim = self._host()
        faults = self._fault_table()
        self._host_faults = [faults[kind] for kind in options.faults]
        self._units = 0
        cluster.failing = 0.0
        cluster.poll_interval_s = 1.0  # each renewal and each proof brings a decision, too
        cluster.packet_loss = self._rng.choice((0.0, 0.0, 0.05))
        for host in cluster.hosts:
            cluster.notify(host, is_fast=self._rng.random() < 0.9)

    def _make_cluster(self, **options: Any) -> FailoverCluster:
        return FailoverCluster(self._rng, **options)

    def _fault_table(self) -> Mapping[str, Callable[[WorkerHost], None]]:
        return {
            "elect": lambda _: self._elect(),
            "isolate": lambda host: self._cut(host, self._for_s()),
            "one-way": lambda host: self._cut_paths([(host, self._host())]),
            "deaf": lambda host: self._cut_paths([(each, host) for each in self.cluster.hosts]),
            "power-cut": self._power_cut,
            "hang": self._hang,
            "suspend": lambda _: self._sleep(is_paused=False),
            "crash": lambda host: self._end_daemon(host, self._rng.uniform(0.05, 3.0)),
            "isolate-and-crash": self._isolate_and_crash,
            "restart": lambda host: self._restart(host, self._rng.uniform(0.5, 40.0)),
            "restart-twice": self._restart_twice,
            "restart-and-restore": self._restart_and_restore,
            "voters": self._change_seat,
            "setting": self._change_setting,
            "slow-packets": lambda _: self._slow_packets(),
            "unit": self._start_unit,
        }

    def _heal(self) -> None:
        self.cluster.cut = {}
        for host in self.cluster.hosts:
            self.cluster.start_daemon(host)
            self.cluster.notify(host, is_restarting=False)
        super()._heal()

    # --- faults -------------------------------------------------------------------------------

    def _next_fault(self) -> None:
        if self._is_over:
            return
        is_first = self._heap.now == 0.0
        if not is_first and self._rng.random() < TOGETHER:
            self._victim = self._victim if self._rng.random() < 0.6 else self._host()
            gap_s = self._rng.expovariate(1.5)
        else:
            self._victim = self._host()
            gap_s = is_first * STEADY_S + self._options.fault_gap_s * self._rng.uniform(0.5, 1.5)
        self._heap.at(gap_s, self._fault)

    def _fault(self) -> None:
        if not self._is_over:
            self._rng.choice(self._host_faults)(self._victim)
            self._next_fault()

    def _for_s(self) -> float:
        return self._rng.uniform(0.3, self._rng.choice((3.0, 3.0, 15.0)))

    def _later(self, delay_s: float, fault: Callable[..., object], *args: Any) -> None:
        """The next step of a fault, unless all faults have ended by then."""
        self._heap.at(delay_s, lambda: self._is_over or fault(*args))

    def _elect(self) -> None:
        daemons = self.cluster.daemons
        able = [host for host in daemons if daemons[host].observer and daemons[host].is_voter]
        if able:
            self.cluster.elect(self._rng.choice(able))

    def _elect_again(self) -> None:
        if self.cluster.leader is None:
            self._elect()
        if self.cluster.leader is None:
            self._later(1.0, self._elect_again)

    def _cut_paths(self, paths: list[tuple[WorkerHost, WorkerHost]]) -> None:
        cut = dict.fromkeys((one.node, other.node) for one, other in paths if one is not other)
        self.cluster.cut = {**self.cluster.cut, **cut}
        self._later(self._for_s(), self._mend_paths, cut)

    def _mend_paths(self, cut: Mapping[Any, None]) -> None:
        self.cluster.cut = {path: None for path in self.cluster.cut if path not in cut}

    def _slow_packets(self) -> None:
        self.cluster.packet_delay_s = self._rng.uniform(0.1, 1.2)
        self._heap.at(self._for_s(), setattr, self.cluster, "packet_delay_s", 0.01)

    def _hang(self, host: WorkerHost) -> None:
        """Acknowledgements are on their way when the worker stops to take them."""
        self.cluster.packet_delay_s = 0.25
        self._heap.at(0.5, setattr, self.cluster, "packet_delay_s", 0.01)
        self._later(0.5, self.cluster.hang_worker, host, self._for_s())

    def _isolate_and_crash(self, host: WorkerHost) -> None:
        """An observer restarts, and may then get a late heartbeat of the silent host."""
        self._cut(host, self._rng.uniform(2.0, 5.0))
        self._later(0.1, self._end_daemon, self._host(), 0.05)

    def _power_cut(self, host: WorkerHost) -> None:
        off_s = self._for_s()
        self.cluster.reboot(host, off_s)
        self._end_daemon(host, off_s)

    def _end_daemon(self, host: WorkerHost, for_s: float) -> None:
        self.cluster.end_daemon(host)
        self._later(for_s, self.cluster.start_daemon, host)
        self._later(self._rng.uniform(0.1, 1.5), self._elect_again)

    def _restart(self, host: WorkerHost, for_s: float) -> None:
        """The daemon may end before its worker has the extension."""
        self.cluster.notify(host, is_restarting=True)
        self._later(self._rng.choice((0.01, 0.5, 2.0)), self._end_daemon, host, for_s)

    def _restart_twice(self, host: WorkerHost) -> None:
        """The withdrawal of the first extension may still be on its way during the second one."""
        self._restart(host, 0.5)
        self._later(0.5, self._restart_at_withdrawal, host, self._heap.now + 10.0)

    def _restart_at_withdrawal(self, host: WorkerHost, until: float) -> None:
        if host.machine is not None and not host.machine.lease.earlier.extension.is_wanted:
            self._restart(host, 40.0)
            self._later(self._rng.uniform(0.5, 4.0), self._elect)
        elif self._heap.now < until:
            self._later(0.01, self._restart_at_withdrawal, host, until)

    def _restart_and_restore(self, host: WorkerHost) -> None:
        """The backup lacks the extension."""
        if not self.cluster.stored().is_held:
            backup = self.cluster.back_up()
            self._restart(host, 40.0)
            self._later(3.0, self._restore_now, self.cluster.id, backup)

    def _restore_now(self, cluster: str, backup: list[bytes]) -> None:
        if cluster == self.cluster.id:
            self.cluster.restore(backup)
            self.cluster.resume()
            self._later(0.5, self._elect_again)

    def _change_seat(self, host: WorkerHost) -> None:
        daemon = self.cluster.daemon(host)
        daemon.is_voter = not daemon.is_voter
        if not daemon.is_voter:
            self._later(self._for_s(), setattr, daemon, "is_voter", True)

    def _change_setting(self, host: WorkerHost) -> None:
        self.cluster.notify(host, is_fast=False)
        self._later(self._rng.uniform(0.1, 2.0), lambda: self.cluster.notify(host, is_fast=True))

    def _start_unit(self, host: WorkerHost) -> None:
        """A unit starts on a host that may have none so far, whose worker then hangs."""
        self._units += 1
        unit = Program(task=Task(unit="y.service"), prefer=(self.cluster.names[host.node],))
        self._put(f"unit{self._units}", unit)
        self._later(self._rng.uniform(0.05, 0.6), self.cluster.hang_worker, host, 5.0)
