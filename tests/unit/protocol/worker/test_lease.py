"""The short and the extended lease, as a worker counts them."""

from __future__ import annotations

import math

import pytest

from muster_protocol.base.wire.heartbeats import Heartbeat, HeartbeatAck, ObserverId
from muster_protocol.programs.failover import DaemonNotice, FailoverTime, Fallback
from muster_protocol.programs.records import Extension, Task
from muster_protocol.types import NodeId
from muster_protocol.worker.lease import SessionLease

SESSION = "5" * 32
A, B, C = (ObserverId(NodeId(letter * 32), 1) for letter in "abc")
FAST = DaemonNotice(is_fast=True)
RESTARTING = DaemonNotice(is_restarting=True)
UNIT = Task(unit="x.service")


def new_lease(notice: DaemonNotice) -> SessionLease:
    return SessionLease(SESSION, notice, lambda task: task.user == "root")


class Host:
    """A lease whose renewals are answered at once."""

    def __init__(self, notice: DaemonNotice = FAST) -> None:
        self.lease = new_lease(notice)
        self.now = 0.0

    def beat(self, *voters: ObserverId, is_stopping: bool = False) -> Heartbeat:
        """The next heartbeat, which these voters acknowledge."""
        self.now += 0.2
        self.lease.renewed(self.now, Extension(), now=self.now)
        beat = self.lease.heartbeat(self.now)
        for voter in voters:
            self.ack(beat, voter, is_stopping=is_stopping)
        return beat

    def ack(self, beat: Heartbeat, voter: ObserverId, *, is_stopping: bool = False) -> None:
        ack = HeartbeatAck(SESSION, beat.number, voter, is_stopping)
        self.lease.earlier.short.acknowledged(ack, now=self.now)

    def run(self, for_s: float, *voters: ObserverId) -> None:
        for _ in range(round(for_s / 0.2)):
            self.beat(*voters)

    @property
    def left_s(self) -> float:
        return round(self.lease.ends_at - self.now, 6)


@pytest.fixture
def bound() -> Host:
    host = Host()
    host.run(11.0, A, B)
    assert host.lease.failover == FailoverTime(2.5, is_fast=True)
    return host


def test_the_default_sends_no_heartbeats() -> None:
    lease = new_lease(DaemonNotice())
    lease.renewed(1.0, Extension(), now=1.0)
    assert lease.earlier.heartbeat_at is None
    assert (lease.stop_at, lease.kill_at, lease.ends_at) == (7.5, 8.75, 9.0)


def test_the_short_lease_begins_after_ten_steady_seconds_with_two_voters() -> None:
    host = Host()
    host.run(20.0, A)
    assert (host.left_s, host.lease.failover.fallback) == (8.0, Fallback.FEW_OBSERVERS)
    host.run(9.8, A, B)
    assert (host.left_s, host.lease.failover.fallback) == (8.0, Fallback.UNSTEADY)
    host.run(0.6, A, B)
    lease = host.lease
    times = [at - host.now for at in (lease.stop_at, lease.kill_at, lease.ends_at)]
    assert times == pytest.approx([1.6, 1.85, 2.0])


def test_two_lost_heartbeats_change_nothing(bound: Host) -> None:
    bound.run(0.4)
    assert bound.left_s == 1.6
    assert bound.beat(A, B).binding is not None
    assert bound.beat(B).binding is not None
    assert bound.left_s == 2.0


def test_a_late_observer_leads_to_the_ordinary_lease(bound: Host) -> None:
    bound.run(1.0, A)
    assert bound.left_s == 8.0


def test_slow_acknowledgements_do_so_too(bound: Host) -> None:
    """Seen: at a round trip of 0.4 s the host stayed fast, and its address was always gone."""
    beats = [bound.beat(), bound.beat()]
    for _ in range(10):
        beats.append(bound.beat())
        for voter in (A, B):
            bound.ack(beats[-3], voter)
    assert bound.left_s == 8.0


def test_a_stopping_observer_does_so_at_once(bound: Host) -> None:
    bound.beat(A, is_stopping=True)
    bound.beat(B)
    assert bound.left_s == 8.0


def test_only_an_observer_releases_the_worker(bound: Host) -> None:
    bound.lease.earlier.notified(DaemonNotice(), needs_extension=True)
    beat = bound.beat(C, ObserverId(A.node, 2))
    assert (beat.binding, bound.left_s) == (None, 1.8)
    bound.ack(beat, B)
    assert (bound.left_s, bound.lease.earlier.heartbeat_at) == (8.0, None)


def test_a_late_acknowledgement_revives_nothing(bound: Host) -> None:
    bound.run(0.4)
    beat = bound.beat()
    bound.now += 1.5
    bound.ack(beat, A)
    assert bound.left_s < 0


def test_the_remaining_voters_take_over_from_a_dead_one() -> None:
    host = Host()
    host.run(11.0, A, B, C)
    host.run(1.2, A, B)
    assert host.beat().binding.observers == (A, B)


@pytest.mark.parametrize("task", [UNIT, Task(command=("su",), user="root")])
def test_a_unit_starts_once_the_observers_allow_it_more_time(bound: Host, task: Task) -> None:
    assert bound.lease.admits(Task(command=("x",)), now=bound.now)
    assert not bound.lease.admits(task, now=bound.now)
    bound.beat()
    assert not bound.lease.admits(task, now=bound.now)
    bound.beat(A, B)
    assert bound.lease.admits(task, now=bound.now)
    bound.lease.started(7, task)
    bound.run(20.0, A, B)
    assert bound.lease.failover == FailoverTime(4.0, True, Fallback.UNITS)
    bound.lease.ended(7)
    bound.run(0.4, A, B)
    assert bound.lease.failover.timeout_s == 2.5


def test_an_extension_counts_once_the_record_has_it() -> None:
    lease = new_lease(DaemonNotice())
    lease.earlier.notified(RESTARTING, needs_extension=True)
    lease.renewed(1.0, Extension(), now=1.0)
    assert lease.ends_at == 9.0
    lease.renewed(2.0, lease.earlier.extension, now=2.0)
    assert (lease.ends_at, lease.failover) == (26.0, FailoverTime(30.0, False, Fallback.RESTART))


def test_an_extension_ends_with_a_prompt_reply_through_the_new_daemon() -> None:
    lease = new_lease(DaemonNotice())
    lease.earlier.notified(RESTARTING, needs_extension=True)
    stored = lease.earlier.extension
    lease.renewed(1.0, stored, now=1.0)
    lease.earlier.notified(DaemonNotice(), needs_extension=True)
    lease.renewed(12.0, stored, now=19.0)
    assert (lease.ends_at, lease.earlier.extension) == (36.0, stored)
    lease.renewed(20.0, stored, now=20.1)
    assert (lease.ends_at, lease.earlier.extension) == (28.0, Extension(2, is_wanted=False))
    lease.earlier.notified(RESTARTING, needs_extension=True)
    lease.renewed(21.0, stored, now=21.0)
    assert lease.ends_at == 29.0, "that record is about to be changed by the withdrawal"


def test_a_host_without_programs_asks_for_no_extension() -> None:
    lease = new_lease(DaemonNotice())
    lease.earlier.notified(RESTARTING, needs_extension=False)
    assert lease.earlier.extension == Extension()
    assert lease.earlier.short.ends_at == math.inf
