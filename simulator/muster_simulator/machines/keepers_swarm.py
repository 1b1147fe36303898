"""One random run of hosts whose leases keepers grant.

It adds to the faults of `failover_swarm`. Hosts have different failover times, some workers are
old, and the cluster may reach the version of keepers only during the run. Some runs end with a
disaster: a long time without daemons and then a power cut, or `muster raft recover` from an
outdated replica while the other hosts' keepers and workers go on.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Callable, Mapping
from typing import Any, Final

from muster_protocol.programs.exchange import EXPIRY_TIMEOUT_S
from muster_protocol.programs.failover import FAST_TIMEOUT_S
from muster_protocol.programs.records import (
    FENCES,
    PAUSE,
    Fence,
    Pause,
    Program,
    Task,
    record_bytes,
)
from muster_protocol.store.commands import Delete, Put, Raise
from muster_protocol.store.versions import NEWEST
from muster_simulator.machines import failover_swarm, volumes_swarm
from muster_simulator.machines.failover_swarm import FailoverRun
from muster_simulator.machines.keepers import KeepersCluster
from muster_simulator.machines.programs import BOOT_S
from muster_simulator.machines.programs_swarm import PROGRAMS, ProgramsOptions
from muster_simulator.machines.worker_hosts import WorkerHost

EVICTING: Final = ("dead-daemon", "hanging-disk", "unkillable")
FAULTS: Final = (
    *(kind for kind in failover_swarm.FAULTS if not kind.startswith("restart-")),
    "keeper-restart",
    "dead-keepers",
    "blocked-keepers",
    "stalled-commits",
    "stale-leader",
    "pause",
    "confirmed-off",
)

PLOTS: Final = {"": 0.64, "eviction": 0.15, "upgrade": 0.08, "recovery": 0.08, "long-outage": 0.05}
"""What happens once in a run, and in which fraction of them. Most of these make it longer."""

SETTINGS_S: Final = (FAST_TIMEOUT_S, EXPIRY_TIMEOUT_S, EXPIRY_TIMEOUT_S, 15.0)

QUICK: Final = Task(command=("x",), stop_within_s=2.0)
SERVICES: Final[Mapping[str, Program]] = {
    "pair": Program(task=QUICK, replicas=2),
    "everywhere": Program(task=QUICK, everywhere=True),
    "kept": PROGRAMS["kept"],
    "unit": failover_swarm.SERVICES["unit"],
}


def generate_options(seed: int) -> ProgramsOptions:
    """The options of this seed."""
    rng = random.Random(f"{seed}/keepers")
    (plot,) = rng.choices(tuple(PLOTS), tuple(PLOTS.values()))
    others = [name for name in SERVICES if name != "pair" and rng.random() < 0.2]
    has_volume = plot == "long-outage" or rng.random() < (0.6 if plot else 0.2)
    volume = [rng.choice(("wiki", "shop"))] if has_volume else []
    options = ProgramsOptions(
        seed=seed,
        hosts=rng.choice((2, 3, 3, 3, 3, 3, 4, 5)),
        programs=("pair", *others, *volume),
        faults=tuple(rng.sample(FAULTS, rng.choice((1, 3, 3, 8)))),
        fault_gap_s=rng.choice((2.0, 5.0)),
        change_gap_s=rng.choice((10.0, 1e9)),
        drift=rng.choice((0.0, 0.1, 0.1)),
        worst_delay_s=rng.choice((0.1, 3.0, 9.0)),
        late=rng.choice((0.0, 0.05, 0.3)),
        wall_error_s=0.0,
        for_s=30.0,
        fences=rng.random() < 0.2,
    )
    if plot == "eviction":
        faults = rng.choice(EVICTING), *options.faults[:2]
        return dataclasses.replace(options, faults=faults, fault_gap_s=25.0, for_s=75.0)
    return dataclasses.replace(options, faults=(*options.faults, plot)) if plot else options


class KeepersRun(FailoverRun):
    """One run. `run` raises Violated for a violated invariant."""

    cluster: KeepersCluster
    programs: Mapping[str, Program] = {**SERVICES, **volumes_swarm.PROGRAMS}

    def __init__(self, options: ProgramsOptions) -> None:
        repeated = tuple(kind for kind in options.faults if kind not in PLOTS)
        super().__init__(dataclasses.replace(options, faults=repeated))
        self._has_long_outage = "long-outage" in options.faults
        cluster = self.cluster
        rng = self._rng
        cluster.snapshots_need_daemons = rng.random() < 0.5
        for host in cluster.hosts:
            cluster.states[host].is_old = rng.random() < 0.08
            cluster.set_failover(host, rng.choice(SETTINGS_S))
            cluster.start_keeper(host)
        upgrade = Raise(NEWEST)
        self._heap.at(
            rng.uniform(10.0, 25.0) * ("upgrade" in options.faults), cluster.change, upgrade
        )
        self._backup: list[bytes] = []
        if "recovery" in options.faults:
            self._heap.at(rng.uniform(0.0, options.for_s), self._keep_backup)
        if options.faults[0] in EVICTING:
            self._heap.at(8.0, self._break_a_holder, self._host_faults.pop(0))
        self._heap.at(1.0, self._keep_electing)

    def _make_cluster(self, **options: Any) -> KeepersCluster:
        return KeepersCluster(self._rng, **options)

    def _fault_table(self) -> Mapping[str, Callable[[WorkerHost], None]]:
        rng = self._rng
        return {
            **super()._fault_table(),
            "setting": self._change_failover,
            "hang": lambda host: rng.choice((self._hang, self._hang_past_the_end))(host),
            "keeper-restart": lambda host: self._end_keepers([host], 0.05),
            "dead-keepers": lambda _: self._end_keepers(self._some_hosts(), self._for_s()),
            "blocked-keepers": lambda _: self._set(self._some_hosts(), "is_blocked", self._for_s()),
            "stalled-commits": lambda _: self._stall_commits(),
            "stale-leader": lambda _: self._elect_unnoticed(),
            "pause": lambda _: self._pause(),
            "confirmed-off": self._confirm_off,
            "dead-daemon": lambda host: self._end_daemon(host, rng.uniform(32.0, 60.0)),
            "hanging-disk": lambda host: self._set([host], "is_disk_hanging", rng.uniform(32, 60)),
            "unkillable": self._evict_in_vain,
        }

    # --- faults -------------------------------------------------------------------------------

    def _for_s(self) -> float:
        """Often about as long as a lease."""
        return self._rng.choice((1.0, 2.2, 9.0, 15.0)) * self._rng.uniform(0.6, 1.4)

    def _some_hosts(self) -> list[WorkerHost]:
        return self._rng.sample(self.cluster.hosts, self._rng.randint(1, len(self.cluster.hosts)))

    def _keep_electing(self) -> None:
        if self.cluster.leader is None:
            self._elect()
        self._heap.at(1.5, self._keep_electing)

    def _set(self, hosts: list[WorkerHost], flag: str, for_s: float) -> None:
        for host in hosts:
            setattr(self.cluster.states[host], flag, True)
            self._later(for_s, setattr, self.cluster.states[host], flag, False)

    def _end_keepers(self, hosts: list[WorkerHost], for_s: float) -> None:
        for host in hosts:
            self.cluster.states[host].keeper = None
            self._later(for_s, self.cluster.start_keeper, host)

    def _change_failover(self, host: WorkerHost) -> None:
        """A renewal with the earlier terms may be the first that the next leader gets."""
        renewal = self.cluster.states[host].renewal
        self.cluster.set_failover(host, self._rng.choice(SETTINGS_S))
        if renewal and host.machine and self._rng.random() < 0.5:
            self._later(2.0, self._elect)
            self._later(2.0, self.cluster.stuck_renewal, host, host.machine, renewal)

    def _hang_past_the_end(self, host: WorkerHost) -> None:
        """A worker without programs has no timer, and reads its acknowledgements just too late."""
        idle = next((each for each in self.cluster.hosts if not each.processes), host)
        self.cluster.states[idle].hangs_after_beat = True

    def _stall_commits(self) -> None:
        self.cluster.commits_resume_at = self._heap.now + self._for_s()

    def _elect_unnoticed(self) -> None:
        """The deposed leader goes on asking the keepers of outdated terms."""
        leader = self.cluster.leader
        self._elect()
        if leader is not None and leader is not self.cluster.leader:
            leader.ends_at += self._for_s()

    def _pause(self) -> None:
        for_s = self._rng.uniform(3.0, 70.0)
        pause = Pause(until=self._heap.now + for_s, duration_s=for_s)
        self.cluster.change(Put(PAUSE, record_bytes(pause)))
        if self._rng.random() < 0.5:
            self._later(self._for_s(), self.cluster.change, Delete(PAUSE))

    def _confirm_off(self, host: WorkerHost) -> None:
        """The operator's word may be stored when the host runs programs again."""
        if host.machine is not None:
            fence = Fence(session=host.machine.session, wall=self._heap.now)
            self._power_cut(host)
            put = Put(FENCES + host.node, record_bytes(fence))
            self._later(self._for_s(), self.cluster.change, put)

    def _break_a_holder(self, fault: Callable[[WorkerHost], None]) -> None:
        sessions = self.cluster.stored().sessions.values()
        kept = [each.record.node for each in sessions if each.record.terms.keepers]
        if holders := [host for host, _ in self.cluster.running() if host.node in kept]:
            fault(self._rng.choice(holders))
        else:
            self._later(2.0, self._break_a_holder, fault)

    def _evict_in_vain(self, host: WorkerHost) -> None:
        self._end_daemon(host, self._options.for_s)
        self._set([host], "is_unkillable", self._options.for_s)

    # --- the end ------------------------------------------------------------------------------

    def _heal(self) -> None:
        cluster = self.cluster
        self._is_over = True
        cluster.cut = {}
        for host, state in cluster.states.items():
            host.is_cut = state.is_blocked = state.is_disk_hanging = state.is_unkillable = False
            state.hangs_after_beat = False
            cluster.daemon(host).is_voter = True
        if self._backup:
            self._recover()
        elif self._has_long_outage:
            self._long_outage()
        cluster.change(Delete(PAUSE))
        cluster.late = min(cluster.late, 0.05)
        for state in cluster.states.values():
            state.cluster = cluster.id
        super()._heal()

    def _wait(self, for_s: float) -> None:
        self._heap.run_until(self._heap.now + for_s)

    def _long_outage(self) -> None:
        """A program writes without any daemon. Then its host loses power, or all hosts do."""
        cluster = self.cluster
        cluster.is_blackout = True
        for host in cluster.hosts:
            cluster.end_daemon(host)
            cluster.start_keeper(host)
        self._wait(100.0)
        writers = [host for host, each in cluster.running() if each.copy[0] in cluster.written]
        for host in self._rng.choice((writers, cluster.hosts)):
            cluster.reboot(host, 60.0 if host in writers else 5.0)
        self._wait(self._rng.uniform(5.0, 30.0))
        cluster.is_blackout = False

    def _keep_backup(self) -> None:
        self._backup = self.cluster.back_up()

    def _recover(self) -> None:
        """The operator resumes at once, and switches off only the hosts that cannot be heard. The
        others join later, or lose their power."""
        cluster = self.cluster
        survivors = self._some_hosts()[: self._rng.choice((1, 1, 2))]
        cluster.restore(self._backup)
        cluster.change(Raise(NEWEST))
        for host in cluster.hosts:
            cluster.end_daemon(host)
        for host in survivors:
            cluster.wake_up(host)
            cluster.states[host].cluster = cluster.id
            cluster.start_daemon(host)
        known = [each.revision for each in cluster.stored().allocations.values()]
        cluster.resume()
        self._wait(25.0)
        others = [host for host in cluster.hosts if host not in survivors]
        for host in others:
            if not any(each.node in cluster.states[host].beats_to for each in survivors):
                cluster.reboot(host)
        self._wait(self._rng.uniform(5.0, 20.0))
        # Nobody can announce the loss of a run that the store lacks, so its host has to return.
        runs = [each.mark.term for disk in cluster.disks.values() for each in disk.values()]
        may_stay_away = not runs or max(runs) in known
        if self._rng.random() < 0.5 and may_stay_away:
            for host in others:
                cluster.reboot(host)
            self._wait(BOOT_S / 2)
        elif self._rng.random() < 0.5:  # the survivors lose the network, and hear nobody
            paths = [(one.node, other.node) for one in survivors for other in others]
            cluster.cut = dict.fromkeys([*paths, *(path[::-1] for path in paths)])
            self._wait(15.0)
            if self._rng.random() < 0.5:
                self._elect()
                self._wait(40.0 if may_stay_away else 0.0)
            cluster.cut = {}
