"""Random programs with GPUs, on the model of hosts and leaders, with faults."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from muster_protocol.programs.exchange import Launch
from muster_protocol.programs.records import (
    CLUSTER,
    DRAINS,
    MOVES,
    PROGRAMS,
    Drain,
    Program,
    Task,
    record_bytes,
)
from muster_protocol.store.commands import Command, Delete, Put, StoreResult
from muster_protocol.store.versions import NEWEST
from muster_protocol.worker.machine import WorkerMachine
from muster_simulator.machines.programs import ProgramCluster
from muster_simulator.machines.worker_hosts import WorkerHost

NAMES = "abcdef"


class GpuCluster(ProgramCluster):
    """Checks each commit and each start against the GPUs of the hosts."""

    def __init__(self, seed: int) -> None:
        super().__init__(random.Random(seed), hosts=3, drift=0.01, worst_delay_s=0.3)
        self.needs: dict[int, int] = {}
        self.registry.version = NEWEST
        self.rebalances = True
        for host, count in zip(self.hosts, (2, *self.rng.choices(range(4), k=2)), strict=True):
            self.install_gpus(host, count)
        self.change(Put(CLUSTER, self.id.encode()))
        self.elect()

    def commit(self, command: Command) -> StoreResult:
        result = super().commit(command)
        assert min(self.free().values()) >= 0
        return result

    def free(self) -> Counter[str]:
        free = Counter({host.node: len(host.gpus) for host in self.hosts})
        for entry in self.stored().allocations.values():
            if entry.record.session:
                free[entry.record.node] -= entry.record.gpus
        return free

    def _launch(self, host: WorkerHost, machine: WorkerMachine, effect: Launch) -> None:
        super()._launch(host, machine, effect)
        run = effect.run
        self.needs[run.epoch] = run.task.gpus
        assert sum(self.needs[epoch] for epoch in host.processes) <= len(host.gpus)
        if run.task.once:
            process = host.processes[run.epoch]
            self.heap.at(self.rng.uniform(0, 8), self._exit, host, machine, process, 0)

    def declare(self, name: str) -> None:
        rng = self.rng
        count = rng.choice((0, 1, 1, 1, 2))
        task = Task(command=(name,), once=name > "c", needs={"gpu": count} if count else {})
        program = Program(
            task=task,
            version=self.registry.revision + 1,
            replicas=rng.choice((1, 1, 2)),
            balance=not task.once,
            declared_wall=self.heap.now,
        )
        self.change(Put(PROGRAMS + name, record_bytes(program)))

    def disturb(self) -> None:
        host = self.rng.choice(self.hosts)
        name = self.rng.choice(NAMES)
        match self.rng.randrange(12):
            case 0:
                self.reboot(host, off_s=self.rng.choice((0, 15)))
            case 1:
                self.elect(host)
            case 2:
                self.change(Put(DRAINS + host.node, record_bytes(Drain())))
                self.heap.at(15, self.change, Delete(DRAINS + host.node))
            case 3:
                self.change(Put(f"{MOVES}{name}/0", record_bytes(self.names[host.node])))
            case 4:
                self.change(Delete(PROGRAMS + name))
            case _:
                self.declare(name)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(2, 14))]
)
def test_no_host_is_overbooked_and_no_instance_waits_beside_free_gpus(seed: int) -> None:
    cluster = GpuCluster(seed)
    for _ in range(40):
        cluster.disturb()
        cluster.heap.run_until(cluster.heap.now + cluster.rng.choice((0.05, 0.5, 5)))
    cluster.failing = 0.0
    cluster.heap.run_until(cluster.heap.now + 120)
    assert any(cluster.needs.values())
    stored = cluster.stored()
    for name, entry in stored.programs.items():
        program = entry.record
        allocations = [each.record for key, each in stored.allocations.items() if key[0] == name]
        nodes = [allocation.node for allocation in allocations if allocation.session]
        done = [
            each for each in allocations if program.task.once and each.version == program.version
        ]
        if len(done or nodes) < program.replicas:
            spare = [count for node, count in cluster.free().items() if node not in nodes]
            assert max(spare) < program.task.gpus, (name, cluster.leader.director.outcome.notes)
