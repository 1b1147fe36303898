"""When a voter has the proof that a short lease has ended."""

from __future__ import annotations

import itertools
import math

from muster_protocol.base.wire.heartbeats import Binding, Heartbeat, HeartbeatQuery
from muster_protocol.scheduler.observer import Observer
from muster_protocol.types import NodeId

SESSION = "5" * 32


class Voters:
    """Two observers that have heard heartbeat 1 at the time 0."""

    def __init__(self) -> None:
        self._tokens = itertools.count()
        self.a, self.b = self.new("a"), self.new("b")
        self.binding = Binding((self.a.id, self.b.id), 2.5)
        for voter in (self.a, self.b):
            voter.heard(self.beat(1), now=0.0)

    def new(self, letter: str) -> Observer:
        return Observer(NodeId(letter * 32), next(self._tokens))

    def beat(self, number: int) -> Heartbeat:
        return Heartbeat(SESSION, number, self.binding)

    def ask(self, now: float, *reachable: Observer) -> float | None:
        """Let `a` send its queries. Returns its verdict."""
        for node, query in self.a.queries(now=now):
            for voter in reachable:
                if voter.id.node == node and (report := voter.report(query, now=now)):
                    self.a.reported(report, now=now)
        return self.a.proven_timeout_s(SESSION)


def test_a_session_is_suspect_first_and_over_after_its_timeout() -> None:
    voters = Voters()
    assert not voters.a.is_suspect(SESSION, now=1.2)
    assert voters.a.is_suspect(SESSION, now=1.25)
    assert voters.a.queries(now=2.49) == []
    assert voters.ask(2.5, voters.a, voters.b) == 2.5
    assert voters.a.deadline == math.inf


def test_a_silent_observer_is_asked_until_the_ordinary_timeout() -> None:
    voters = Voters()
    assert voters.ask(2.5, voters.a) is None
    assert voters.a.queries(now=9.0) == [(voters.b.id.node, HeartbeatQuery(SESSION, 1))]
    assert voters.a.queries(now=10.0) == []
    assert voters.a.deadline == math.inf


def test_a_newer_heartbeat_at_another_observer_is_awaited() -> None:
    voters = Voters()
    voters.b.heard(voters.beat(2), now=0.25)
    assert voters.ask(2.5, voters.a, voters.b) is None
    assert voters.ask(2.7, voters.a, voters.b) is None
    assert voters.ask(2.75, voters.a, voters.b) == 2.5


def test_a_released_worker_is_never_proved_dead() -> None:
    voters = Voters()
    voters.b.heard(Heartbeat(SESSION, 2), now=0.25)
    voters.b.heard(voters.beat(1), now=0.5)
    assert [voters.ask(now, voters.a, voters.b) for now in (2.5, 5.0, 9.0)] == [None] * 3


def test_a_restarted_observer_proves_nothing_with_a_late_heartbeat() -> None:
    voters = Voters()
    restarted = voters.new("b")
    restarted.heard(voters.beat(1), now=1.0)
    assert voters.ask(2.5, voters.a, restarted) is None


def test_an_observer_keeps_its_id_and_the_living_sessions_among_thousands() -> None:
    voters = Voters()
    before = voters.b.id
    for number in range(2_000):
        voters.b.heard(Heartbeat(f"{number:032x}", 1), now=number * 10.0)
        assert voters.b.heard(voters.beat(2 + number), now=number * 10.0).observer == before
    assert voters.b.report(HeartbeatQuery(f"{0:032x}", 1), now=20_000.0) is None
    assert voters.b.report(HeartbeatQuery(SESSION, 1), now=20_000.0).newest.number == 2_001
