"""How much memory programs need, and how much hosts have for them."""

from __future__ import annotations

from muster_protocol.programs.exchange import (
    HostFacts,
    HostLoad,
    InstanceState,
    Phase,
    WorkerRenewal,
)
from muster_protocol.programs.records import AgentCode, Allocation, Program, StoredRecord, Task
from muster_protocol.scheduler.capacity import Memory, MemoryHistory
from muster_protocol.scheduler.worker_sessions import ReportedWorker
from muster_protocol.types import NodeId

N1 = NodeId("1" * 32)
MIB = 2**20
HOUR_S = 3_600.0
PROGRAMS = {"web": Program(task=Task(memory_bytes_max=900 * MIB), version=1)}
JOB = {"backup": Program(task=Task(once=True), cron="0 3 * * *")}


class Host:
    """A host with 1,000 MiB, on which web runs."""

    def __init__(self) -> None:
        self.history = MemoryHistory()
        self.programs = PROGRAMS
        self.names = ["web"]

    def uses(self, *copies: int, others: int, now: float) -> None:
        """MiB of each instance, and of all that the cluster does not run."""
        states = [
            InstanceState(name, "0", epoch, Phase.RUNNING, 1.0, memory_bytes=used * MIB)
            for epoch, (name, used) in enumerate(zip(self.names, copies, strict=True), 1)
        ]
        facts = HostFacts("b", memory_bytes=1_000 * MIB)
        load = HostLoad(memory=1 - (sum(copies) + others) / 1_000)
        worker = ReportedWorker(N1, WorkerRenewal(1, N1, False, facts, load))
        worker.update(WorkerRenewal(2, N1, False, facts, load, tuple(states)))
        self.history.read({"5": worker}, self._allocations(), now=now)

    def _allocations(self) -> dict[tuple[str, str], StoredRecord[Allocation]]:
        return {
            (name, "0"): StoredRecord(
                epoch, Allocation(session="5", node=N1, version=self.programs[name].version)
            )
            for epoch, name in enumerate(self.names, 1)
        }

    def mib(self) -> tuple[int, int]:
        """The need of web, and the host's capacity for more instances."""
        programs = {name: StoredRecord(1, program) for name, program in self.programs.items()}
        memory = self.history.now(programs, self._allocations())
        return memory.needs["web"] // MIB, round(memory.free[N1] / MIB)


def test_a_program_needs_the_most_that_it_has_used_in_a_day() -> None:
    host = Host()
    host.uses(100, others=300, now=0.0)
    assert host.mib() == (100, 600)
    host.uses(250, others=300, now=10.0)
    host.uses(100, others=300, now=20.0)
    assert host.mib() == (250, 450)
    for hour in range(1, 48):
        is_peak = hour == 25  # as each night
        host.uses(250 if is_peak else 100, others=300, now=hour * HOUR_S)
        assert host.mib() == (250, 450)
    for hour in range(48, 97):
        host.uses(100, others=300, now=hour * HOUR_S)
    assert host.mib() == (100, 600)


def test_its_limit_counts_until_it_has_run() -> None:
    assert MemoryHistory().now({"web": StoredRecord(1, PROGRAMS["web"])}, {}) == Memory(
        {}, {"web": 900 * MIB}
    )


def test_a_new_version_is_measured_anew() -> None:
    """An administrator has found out why it needed so much."""
    host = Host()
    host.uses(800, others=100, now=0.0)
    host.programs = {"web": Program(task=Task(), version=2)}
    host.uses(100, others=100, now=60.0)
    assert host.mib() == (100, 800)


def test_a_backup_of_the_host_takes_no_capacity() -> None:
    host = Host()
    for hour in range(48):
        is_backup = hour % 24 in range(1, 6)
        host.uses(100, others=700 if is_backup else 200, now=hour * HOUR_S)
        assert host.mib() == (100, 700)
    for hour in range(48, 60):  # this is no backup any more
        host.uses(100, others=700, now=hour * HOUR_S)
    assert host.mib() == (100, 200)


def test_a_job_takes_no_capacity() -> None:
    host = Host()
    host.programs, host.names = PROGRAMS | JOB, ["web", "backup"]
    host.uses(100, 500, others=200, now=0.0)
    assert host.mib() == (100, 700)


def test_a_keyed_class_needs_as_much_as_its_processes() -> None:
    """One shard that has a process of its own must not make all others look as large."""
    cart = Program(task=Task(agent=AgentCode(module="cart", keyed=True), memory_bytes_max=640))
    programs, history = {"cart": StoredRecord(1, cart)}, MemoryHistory()
    assert history.now(programs, {}).needs == {"cart": 10}
    states, allocations = [], {}
    for slot, used in enumerate([64 * MIB, *[MIB] * 63]):
        states.append(InstanceState("cart", f"{slot}", slot, Phase.RUNNING, 1.0, memory_bytes=used))
        allocations["cart", f"{slot}"] = StoredRecord(
            slot, Allocation(session="5", node=N1, version=1)
        )
    worker = ReportedWorker(N1, WorkerRenewal(1, N1, False, HostFacts("b"), HostLoad()))
    worker.update(WorkerRenewal(2, N1, False, HostFacts("b"), HostLoad(), tuple(states)))
    history.read({"5": worker}, allocations, classes=["cart"], now=1.0)
    assert history.now(programs, allocations).needs == {"cart": 127 * MIB // 64}
