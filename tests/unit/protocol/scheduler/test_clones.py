"""A second worker with the id of a node: it gets no lease, and ends none without proof."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster_protocol.programs.exchange import (
    HostFacts,
    HostLoad,
    InstanceState,
    Phase,
    WorkerRenewal,
)
from muster_protocol.programs.records import (
    ALLOCATIONS,
    CLUSTER,
    PROGRAMS,
    RESUME,
    SESSIONS,
    Allocation,
    Program,
    Task,
    WorkerSession,
    record_bytes,
)
from muster_protocol.programs.terms import Terms
from muster_protocol.scheduler.director import Director
from muster_protocol.scheduler.lease_status import lease_problems
from muster_protocol.scheduler.overview import OverviewRequest, unfenced
from muster_protocol.scheduler.stored import StoredPrograms, StoredReader
from muster_protocol.scheduler.trials import Trials
from muster_protocol.store.commands import Command, Operation, Put
from muster_protocol.store.registry import Registry
from muster_protocol.types import NodeId

NODE = NodeId("a" * 32)
NAMES = {NODE: "n1"}
OLD, NEW, THIRD = (digit * 32 for digit in "123")
BUSY = WorkerRenewal(
    0, OLD, False, HostFacts("b"), HostLoad(), (InstanceState("web", "0", 1, Phase.RUNNING, 0.0),)
)
IDLE = replace(BUSY, states=())
STRANGER = replace(IDLE, session=NEW, is_new=True)
SUCCESSOR = replace(STRANGER, replaces=(OLD,))


class Leader:
    """A leader that has the session `OLD` in its store."""

    def __init__(self, timeout_s: float = 90.0) -> None:
        self.now = 0.0
        self._registry = Registry()
        self._director = Director(now=0.0, trials=Trials(lambda: 8))
        terms = Terms(1, (), timeout_s / 1.25, timeout_s)
        self.apply(Put(SESSIONS + OLD, record_bytes(WorkerSession(node=NODE, terms=terms))))

    def apply(self, operation: Operation) -> None:
        session = f"{self._registry.revision + int(self.now) * 1000:032x}"
        self._registry.apply(Command(session, 1, 2**60, 0.0, operation))

    @property
    def stored(self) -> StoredPrograms:
        return StoredReader().read(self._registry.read, "c")

    def run(self, seconds: int, *renewals: WorkerRenewal) -> list[str]:
        """These renewals come once a second. Returns the sessions that are open in the end."""
        for _ in range(seconds):
            self.now += 1.0
            for each in renewals:
                renew = replace(each, number=int(self.now))
                self._director.worker_sessions.receive(NODE, renew, self.now)
                self._director.answer(renew, self.stored, now=self.now)
            for change in self._director.decide(self.stored, NAMES, now=self.now, wall=self.now):
                self.apply(change.operation)
        return list(self.stored.sessions)

    def problems(self) -> list[str]:
        found = lease_problems(self.overview(), NAMES, [NODE], wall=self.now)
        return [f"{each.text}; {each.next}" for each in found]

    def overview(self):
        return self._director.overview(OverviewRequest(), self.stored, NAMES, now=self.now)


@pytest.mark.parametrize("clone", [STRANGER, SUCCESSOR], ids=["disk", "memory or old worker"])
def test_a_clone_gets_no_lease_while_the_original_renews(clone: WorkerRenewal) -> None:
    leader = Leader()
    assert leader.run(200, BUSY, clone) == [OLD]
    (problem,) = leader.problems()
    assert "two workers have the id of n1" in problem
    assert leader.run(60, clone) == [OLD], "the original's daemon restarts"
    leader.run(4, BUSY)
    assert leader.problems() == []


def test_a_clone_waits_for_the_whole_timeout_of_a_silent_original() -> None:
    leader = Leader()
    leader.run(1, BUSY)
    assert leader.run(89, STRANGER) == [OLD]
    (problem,) = leader.problems()
    assert "n1 gets no lease" in problem
    assert "muster fence --confirmed n1" in problem
    assert leader.run(1, STRANGER) == [NEW]
    assert leader.run(9) == [NEW], "its own timeout has run while it waited"


@pytest.mark.parametrize(("last", "after_s"), [(BUSY, 2), (IDLE, 6)])
def test_a_worker_with_proof_gets_its_lease_after_one_missed_renewal(
    last: WorkerRenewal, after_s: int
) -> None:
    leader = Leader()
    leader.run(1, last)
    clone = replace(STRANGER, session=THIRD)
    assert leader.run(after_s - 1, clone, SUCCESSOR) == [OLD]
    assert leader.problems() == []
    assert leader.run(1, clone, SUCCESSOR) == [NEW]


def test_a_clone_that_is_switched_off_does_not_get_the_next_lease() -> None:
    leader = Leader(timeout_s=10.0)
    leader.run(5, BUSY, STRANGER)
    assert leader.run(10) == []


@pytest.mark.parametrize(("worker", "is_awaited"), [(STRANGER, True), (SUCCESSOR, False)])
def test_a_clone_does_not_spare_its_original_the_fencing(
    worker: WorkerRenewal, is_awaited: bool
) -> None:
    leader = _with_fenced_program()
    assert leader.run(15, worker) == [NEW]
    assert (NODE in unfenced(leader.overview())) is is_awaited


def test_a_stopped_program_does_not_get_a_host_fenced_that_has_come_back() -> None:
    leader = _with_fenced_program(is_wanted=False)
    leader.run(15, SUCCESSOR)
    assert leader.run(15, replace(STRANGER, session=THIRD, replaces=(NEW,))) == [THIRD]
    assert not leader.stored.sessions[THIRD].record.may_be_clone


def test_an_old_backup_gets_no_host_fenced_that_has_waited_for_the_resume() -> None:
    leader = _with_fenced_program()
    leader.apply(Put(CLUSTER, b"former"))
    leader.apply(Put(RESUME, b"c"))
    assert leader.run(35, STRANGER) == [NEW]
    assert not unfenced(leader.overview())


def _with_fenced_program(*, is_wanted: bool = True) -> Leader:
    leader = Leader(timeout_s=10.0)
    program = Program(task=Task(command=("x",)), fence=True, is_wanted=is_wanted)
    leader.apply(Put(PROGRAMS + "web", record_bytes(program)))
    allocation = Allocation(session=OLD, node=NODE, unfenced=OLD)
    leader.apply(Put(f"{ALLOCATIONS}web/0", record_bytes(allocation)))
    return leader
