"""A recovered cluster, and a worker of the former one that it has heard."""

from __future__ import annotations

import itertools
from collections.abc import Collection

import pytest

from muster_protocol.base.wire.keepers import CensusQuery, CensusReport
from muster_protocol.programs.exchange import HostFacts, HostLoad, WorkerRenewal
from muster_protocol.programs.records import (
    CLUSTER,
    FENCES,
    RESUME,
    SESSIONS,
    Fence,
    WorkerSession,
    record_bytes,
)
from muster_protocol.programs.terms import KeeperAddress, Terms
from muster_protocol.scheduler.director import Director
from muster_protocol.scheduler.lease_status import lease_problems
from muster_protocol.scheduler.overview import OverviewRequest
from muster_protocol.scheduler.stored import StoredPrograms, StoredReader
from muster_protocol.scheduler.trials import Trials
from muster_protocol.store.commands import Command, Operation, Put
from muster_protocol.store.registry import Registry
from muster_protocol.types import Address, NodeId

N1, N2, N3, REBORN = (NodeId(digit * 32) for digit in "1234")
ALL = (N1, N2, N3)
NAMES = {N1: "n1", N2: "n2"}
OLD_SESSION = "5" * 32


class Recovered:
    """The leader on n1, after `muster resume`. The former cluster had a session on n2."""

    def __init__(self, version: int = 8, timeout_s: float = 10.0) -> None:
        self.now = 0.0
        self._version = version
        self._registry = Registry()
        self._ids = itertools.count(1)
        keepers = tuple(KeeperAddress(node, Address(f"10.0.0.{node[0]}", 7416)) for node in ALL)
        session = WorkerSession(node=N2, terms=Terms(1, keepers, timeout_s / 1.25, timeout_s))
        self.apply(Put(SESSIONS + OLD_SESSION, record_bytes(session)))
        self.apply(Put(CLUSTER, b"old"))
        self.apply(Put(RESUME, b"new"))
        self.elect()

    def elect(self) -> None:
        self.director = Director(now=self.now, trials=Trials(lambda: self._version))

    def apply(self, operation: Operation) -> None:
        self._registry.apply(Command(f"{next(self._ids):032x}", 1, 2**60, 0.0, operation))

    @property
    def stored(self) -> StoredPrograms:
        return StoredReader().read(self._registry.read, "new")

    def run(
        self, seconds: int, replying: Collection[NodeId], hearing: tuple[NodeId, ...] = ()
    ) -> bool:
        """These keepers reply, and hear these hosts. Returns whether the hold goes on."""
        queries = self.director.keeper_queries
        for _ in range(seconds):
            self.now += 1.0
            for change in self.director.decide(self.stored, NAMES, now=self.now, wall=self.now):
                self.apply(change.operation)
            due = queries.due(self.stored, N1, [N1], self._ids.__next__, now=self.now)
            for keeper, query in due:
                if isinstance(query, CensusQuery) and keeper.node in replying:
                    report = CensusReport(N1, query.round, keeper.node, hearing)
                    queries.reported(report, now=self.now)
        return self.stored.is_held

    def confirm(self) -> None:
        self.apply(Put(FENCES + N2, record_bytes(Fence(session="new", wall=self.now))))

    def problems(self) -> list[str]:
        overview = self.director.overview(OverviewRequest(), self.stored, NAMES, now=self.now)
        return [each.text for each in lease_problems(overview, NAMES, [N1], wall=self.now)]


@pytest.mark.parametrize("version", [7, 8])
def test_a_leader_that_is_cut_off_forgets_no_worker(version: int) -> None:
    cluster = Recovered(version)
    assert cluster.run(40, ALL, hearing=(N2,))
    assert cluster.run(300, [N1])


def test_the_next_leader_remembers_it() -> None:
    cluster = Recovered()
    cluster.run(3, ALL, hearing=(N2,))
    cluster.elect()
    assert cluster.run(300, [N1])
    assert not cluster.run(15, ALL)


def test_a_majority_of_its_keepers_has_to_miss_it_for_its_whole_timeout() -> None:
    cluster = Recovered(timeout_s=90.0)
    cluster.run(3, ALL, hearing=(N2,))
    assert cluster.run(80, ALL)
    assert cluster.run(10, [N1])
    assert cluster.run(90, [N1, N3]), "it may have been heard in the gap"
    assert not cluster.run(3, [N1, N3])
    cluster.run(2, [])
    assert (cluster.stored.former_sessions, cluster.stored.former_hosts) == ({}, {})


@pytest.mark.parametrize(("node", "replaces"), [(N2, ()), (REBORN, (OLD_SESSION,))])
def test_a_worker_that_rejoins_has_ended_its_session(
    node: NodeId, replaces: tuple[str, ...]
) -> None:
    cluster = Recovered()
    cluster.run(40, ALL, hearing=(N2,))
    renew = WorkerRenewal(1, "6" * 32, True, HostFacts("b"), HostLoad(), replaces=replaces)
    cluster.director.worker_sessions.receive(node, renew, cluster.now)
    assert not cluster.run(5, [N1])


def test_a_confirmation_counts_only_until_the_worker_is_heard_again() -> None:
    cluster = Recovered()
    cluster.confirm()
    assert cluster.run(3, ALL, hearing=(N2,))
    assert cluster.run(60, [N1])
    cluster.confirm()
    assert not cluster.run(1, [N1])


def test_a_worker_that_is_found_after_the_hold_is_a_problem_until_it_has_ended() -> None:
    cluster = Recovered()
    assert not cluster.run(60, [N1]), "the operator's word covers a host that nobody has reached"
    assert cluster.problems() == []
    cluster.elect()
    cluster.run(10, ALL, hearing=(N2,))
    cluster.elect()
    cluster.run(60, [N1])
    assert cluster.problems() == [
        "programs may run twice while a worker of the former cluster runs on n2"
    ]
    cluster.run(30, ALL)
    assert cluster.problems() == []
