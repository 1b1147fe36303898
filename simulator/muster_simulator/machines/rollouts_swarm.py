"""One random run of rollouts with `on_failure = "rollback"`, under the faults of `volumes_swarm`.

An operator deploys versions that work, start slowly, crash, never get healthy, or that no host can
run. Each migrates the volume as soon as it starts.

**The checker** knows which code has made each write, and which instances clients could reach. Older
code never starts on a write of newer code. A rollback discards no write of an instance that clients
could reach. A version that works never fails by itself. In the end, each rollout has a verdict, and
a version that works runs.
"""

from __future__ import annotations

import dataclasses
import random
from collections.abc import Mapping
from typing import Any, Final

from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.effects import Effect
from muster_protocol.programs import declare, exchange, rollouts
from muster_protocol.programs.records import Health, Program
from muster_protocol.store.commands import Command, StoreResult
from muster_protocol.worker.machine import WorkerMachine
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines import programs_swarm, volumes_swarm
from muster_simulator.machines.expected_programs import unexpected
from muster_simulator.machines.programs_swarm import ProgramsOptions
from muster_simulator.machines.volumes import Sender, SimVolume
from muster_simulator.machines.volumes_swarm import VolumesCluster, VolumesRun
from muster_simulator.machines.worker_hosts import HostProcess, WorkerHost

FAULTS: Final = ("elect", "no-leader", "cut", "reboot", "kill-worker", "stop-worker", "suspend")
VOLUME_FAULTS: Final = ("dark", "full")

WORKING: Final = ("good", "slow")
BEHAVIOURS: Final = (*WORKING, "crashes", "hangs", "refused")
DEADLINE_S: Final = 15.0
SLOW_START_S: Final = 8.0


def with_code(program: Program, code: int, behaviour: str) -> Program:
    """`code`: higher for a later version."""
    task = replace(program.task, command=("x", str(code), behaviour), health=Health(target="h:1"))
    return replace(program, task=task, on_failure="rollback", healthy_within_s=DEADLINE_S)


_FIRST: Final = {
    "wiki": volumes_swarm.PROGRAMS["wiki"],
    "shop": volumes_swarm.PROGRAMS["shop"],
    "web": replace(programs_swarm.PROGRAMS["service"], replicas=2),
}
PROGRAMS: Final[Mapping[str, Program]] = {
    name: with_code(program, 0, "good") for name, program in _FIRST.items()
}


def generate_options(seed: int) -> ProgramsOptions:
    """The options of this seed."""
    rng = random.Random(f"{seed}/rollouts")
    kinds = [kind for kind in (*FAULTS, *VOLUME_FAULTS) if rng.random() < 0.3]
    return dataclasses.replace(
        volumes_swarm.generate_options(seed),
        programs=(rng.choice(tuple(PROGRAMS)),),
        faults=tuple(kinds) or ("reboot",),
        change_gap_s=rng.choice((4.0, 15.0, 40.0)),
        for_s=250.0,
        fences=False,
    )


class RolloutsCluster(VolumesCluster):
    """A cluster whose programs behave as their commands say."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self.behaviours: dict[int, str] = {}
        """By the number of the declaration."""
        self.codes: dict[int, int] = {}
        """By epoch."""
        self._authors: list[int] = []
        """The code that has made each write."""
        self._provisional: dict[int, int] = {}
        """The writes of each epoch that no client could reach."""
        self._hand_overs: dict[WorkerMachine, tuple[exchange.CheckProgram, ...]] = {}
        super().__init__(*args, **options)
        self.registry.version = features.ROLLOUTS.cluster_version
        self.failing = 0.0

    # --- the programs -------------------------------------------------------------------------

    def _do(self, host: WorkerHost, machine: WorkerMachine, effect: Effect) -> None:
        if isinstance(effect, exchange.TryFit) and effect.check.task.command[2] == "refused":
            check = effect.check
            fit = check.reply("no such image")
            self._report(host)
            self.heap.at(0.01, self._deliver, host, machine, fit)
            return
        if (
            isinstance(effect, exchange.InstanceVolume)
            and effect.order
            and not effect.order.is_trial
        ):
            self._forgotten &= ~self._provisional.pop(effect.epoch, 0)
        if isinstance(effect, exchange.SendVolumes):
            self._hand_overs[machine] = effect.checks
            for check in effect.checks:
                self.heap.at(self.rng.expovariate(0.5), self._hand_over, host, machine, check)
        super()._do(host, machine, effect)

    def _run_process(
        self,
        host: WorkerHost,
        machine: WorkerMachine,
        process: HostProcess,
        run: exchange.RunInstance,
    ) -> None:
        behaviour = run.task.command[2]
        if behaviour in WORKING:
            after_s = self.rng.uniform(0.0, SLOW_START_S) if behaviour == "slow" else 0.02
            self.heap.at(
                after_s, self._deliver, host, machine, exchange.HealthChecked(run.epoch, "")
            )
        elif behaviour != "hangs":
            self.heap.at(self.rng.uniform(0.0, 5.0), self._exit, host, machine, process, 1)

    def _hand_over(
        self, host: WorkerHost, machine: WorkerMachine, check: exchange.CheckProgram
    ) -> None:
        """Send the volume of a program that does not run, until it has arrived."""
        order = check.send
        if order is None or host.machine is not machine or check not in self._hand_overs[machine]:
            return
        self.heap.at(2.0, self._hand_over, host, machine, check)
        volume = self.disks[host.node].get(check.name, SimVolume())
        target = self._host_of(order.to[0])
        if volume.mark != order.base or host.is_asleep or host.is_cut or target is None:
            return
        if all(each.host is not target for each in self._senders.values()):
            sender = Sender(host, machine, check.name, order.base.term, order)
            self._take(sender, target.node, volume)

    # --- the checker --------------------------------------------------------------------------

    def _launch(self, host: WorkerHost, machine: WorkerMachine, effect: exchange.Launch) -> None:
        run = effect.run
        code = int(run.task.command[1])
        self.codes[run.epoch] = code
        if run.data is None:
            super(VolumesCluster, self)._launch(host, machine, effect)  # it has no volume to check
            return
        writes = self.disks[host.node].get(run.name, SimVolume()).writes
        newest = max((by for n, by in enumerate(self._authors) if writes >> n & 1), default=0)
        if newest > code:
            what = f"code {code} starts on data of code {newest} at {self.heap.now:.1f}"
            raise Violated("migration", what)
        if run.data.is_trial:
            self._provisional[run.epoch] = 0
        super()._launch(host, machine, effect)

    def _write(self, sender: Sender) -> None:
        super()._write(sender)
        if len(self._authors) == len(self.written[sender.name]):
            return
        write = 1 << len(self._authors)
        self._authors.append(self.codes[sender.epoch])
        if sender.epoch in self._provisional:
            self._provisional[sender.epoch] |= write
            self._forgotten |= write

    def restore(self, backup: list[bytes]) -> None:
        super().restore(backup)
        for writes in self._provisional.values():
            self._forgotten |= writes

    def commit(self, command: Command) -> StoreResult:
        result = super().commit(command)
        for entry in self.stored().rollouts.values():
            failure = entry.record.failure
            has_run = failure is not None and failure.epoch
            if failure and has_run and self.behaviours.get(failure.number, "good") in WORKING:
                raise Violated("verdict", f"a version that works has failed: {failure}")
        return result


class RolloutsRun(VolumesRun):
    """One run. `run` raises Violated for a violated invariant."""

    programs = PROGRAMS
    changes = ("toggle", "version", "move", "drain", "undrain", "undrain")
    cluster: RolloutsCluster

    def _make_cluster(self, **options: Any) -> RolloutsCluster:
        return RolloutsCluster(self._rng, **options)

    def _change(self) -> None:
        """Once there is a good version, most changes are deployments."""
        stored = self.cluster.stored()
        (name,) = self._options.programs
        program = stored.programs[name].record
        rollout = stored.rollout(name)
        if self._is_over or rollout is None or not rollout.verdicts:
            self._next_change()
        elif self._rng.random() < 0.3:
            super()._change()
        else:
            self._deploy(name, program, rollout)
            self._next_change()

    def _deploy(self, name: str, program: Program, rollout: rollouts.Rollout) -> None:
        """A new version. While one is gated, the operator may also return to the good one."""
        behaviours = self.cluster.behaviours
        number = max(behaviours, default=1) + 1
        behaviour = self._rng.choice(BEHAVIOURS)
        wanted = replace(with_code(program, number, behaviour), number=number)
        if (
            rollout.good is not None
            and self.cluster.stored().is_gated((name, "0"))
            and self._rng.random() < 0.3
        ):
            wanted = rollout.good
        else:
            behaviours[number] = behaviour
        wanted = replace(wanted, is_wanted=True)
        self._put(
            name, declare.changed(program, wanted, has_new_files=False, restart=False, wall=0.0)
        )

    def _change_checks(self, rng: random.Random) -> None:
        """All new versions have new code."""

    def _wrong(self) -> list[str]:
        stored = self.cluster.stored()
        wrong = unexpected(self.cluster, stored)
        for name, entry in stored.programs.items():
            rollout = stored.rollout(name)
            if not entry.record.is_wanted:
                continue
            if rollout is None or (rollout.version, rollout.state) != (
                entry.record.version,
                "healthy",
            ):
                wrong.append(f"{name} is not healthy: {rollout}")
            wrong += [
                f"{name} runs {run.task.command}"
                for host in self.cluster.hosts
                if host.machine is not None
                for run in (
                    each.run for each in host.machine.instances.values() if not each.has_ended
                )
                if run.task != entry.record.task or (run.data is not None and run.data.is_trial)
            ]
        return wrong
