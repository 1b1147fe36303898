"""What the end of an instance means for its next start."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster_protocol.programs.reasons import Code
from muster_protocol.programs.records import AgentCode, Allocation, InstanceEnd, Program, Task
from muster_protocol.programs.schedule import Due, run_due
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.instances import FAILURES_MAX, SHARD_BACKOFF_S_MAX, STABLE_S, is_over
from muster_protocol.scheduler.kinds import kind_of
from muster_protocol.types import NodeId

HOST_LOST = say(Code.HOST_LOST).text
SERVICE = Program(task=Task(command=("serve",)))
NIGHTLY = Program(
    task=Task(command=("backup",), once=True), cron="0 3 * * *", zone="UTC", declared_wall=0.0
)
DAY, HOUR = 86_400.0, 3_600.0


def ended(
    code: int | None, *, why: str = "", wall: float = 0.0, was_interrupted: bool = False
) -> InstanceEnd:
    return InstanceEnd(
        node="1" * 32, epoch=7, code=code, why=why, wall=wall, was_interrupted=was_interrupted
    )


def after(program: Program, *ends: InstanceEnd, lived_s: float = 1.0) -> Allocation:
    allocation = Allocation(version=1)
    for end in ends:
        allocation = kind_of(program).freed(allocation, end, lived_s=lived_s)
    return allocation


def test_an_instance_that_cannot_even_start_backs_off_and_gives_up() -> None:
    """It has no exit code. Without a pause the leader would give it away several times a second."""
    cannot = ended(None, why="no such user")
    assert "within 1 s" in str(kind_of(SERVICE).why_not_now(after(SERVICE, cannot), 0.0))
    assert after(SERVICE, *[cannot] * FAILURES_MAX).has_given_up


def test_a_unit_that_systemd_would_restart_never_gives_up() -> None:
    """It has `Restart=always`, and its database is down for an hour."""
    reason = say(Code.UNIT_RETRIES)
    unit = Program(task=Task(unit="web.service"))
    allocation = after(unit, *[replace(ended(1, why=reason.text), cause=reason.cause)] * 60)
    assert (allocation.failures, allocation.has_given_up) == (60, False)
    assert kind_of(unit).why_not_now(allocation, 60.0) == ""


def test_a_shard_of_a_keyed_class_never_gives_up() -> None:
    """One of its agents may crash it for weeks, and the others have to answer."""
    cart = Program(task=Task(agent=AgentCode(module="cart", keyed=True)))
    allocation = after(cart, *[ended(3)] * 2_000)
    assert not allocation.has_given_up
    assert "within 16 s" in str(kind_of(cart).why_not_now(allocation, 0.0))
    assert kind_of(cart).why_not_now(allocation, SHARD_BACKOFF_S_MAX) == ""


def test_a_move_or_a_failover_has_no_backoff_after_earlier_failures() -> None:
    for end in (ended(0, was_interrupted=True), ended(None, why=HOST_LOST, was_interrupted=True)):
        allocation = after(SERVICE, *[ended(3)] * 7, end)
        assert (allocation.failures, kind_of(SERVICE).why_not_now(allocation, 0.0)) == (7, "")


def test_an_instance_whose_host_died_did_not_fail() -> None:
    allocation = after(SERVICE, ended(None, why=HOST_LOST, was_interrupted=True))
    assert (allocation.failures, kind_of(SERVICE).why_not_now(allocation, 0.0)) == (0, "")


def test_an_instance_that_ran_for_long_has_no_earlier_failures() -> None:
    failed = after(SERVICE, *[ended(1)] * 4)
    drained = ended(-15, was_interrupted=True)
    assert kind_of(SERVICE).freed(failed, drained, lived_s=5.0).failures == 4
    assert kind_of(SERVICE).freed(failed, drained, lived_s=STABLE_S).failures == 0
    assert kind_of(SERVICE).freed(failed, ended(1), lived_s=STABLE_S).failures == 1
    lost = ended(None, why=HOST_LOST, wall=STABLE_S, was_interrupted=True)
    assert kind_of(SERVICE).freed(failed, lost, lived_s=None).failures == 0


@pytest.mark.parametrize(("code", "failures"), [(0, 0), (1, 3)])
def test_only_the_failed_runs_of_a_schedule_count(code: int, failures: int) -> None:
    assert after(NIGHTLY, *[ended(code)] * 3).failures == failures


def test_failed_runs_count_however_long_they_took() -> None:
    """A backup that fails each night after an hour was never an alarm."""
    assert after(NIGHTLY, *[ended(1)] * 3, lived_s=HOUR).failures == 3


def test_a_schedule_never_gives_up() -> None:
    allocation = after(NIGHTLY, *[ended(1)] * 2 * FAILURES_MAX)
    assert not allocation.has_given_up
    assert kind_of(NIGHTLY).why_not_now(allocation, DAY) == ""


def test_a_service_that_ends_with_0_has_failed_all_the_same() -> None:
    assert after(SERVICE, ended(0)).failures == 1
    assert not is_over(SERVICE, after(SERVICE, ended(0)))


def test_a_new_schedule_has_missed_no_run_of_its_own() -> None:
    """Changed at noon from 3 to 11 o'clock: the first run is tomorrow."""
    ran = kind_of(NIGHTLY).assigned(Allocation(), "5" * 32, NodeId("1" * 32), DAY + 3 * HOUR)
    assert ran.due_wall == DAY + 3 * HOUR
    changed = replace(NIGHTLY, cron="0 11 * * *", declared_wall=DAY + 12 * HOUR)
    assert run_due(changed, ran, DAY + 13 * HOUR) is None
    assert run_due(changed, ran, 2 * DAY + 12 * HOUR).planned == 2 * DAY + 11 * HOUR


def test_a_run_that_a_user_asks_for_comes_once_and_besides_the_planned_ones() -> None:
    asked = replace(NIGHTLY, declared_wall=DAY, asked_wall=DAY + HOUR)
    assert kind_of(asked).why_not_now(Allocation(), DAY + HOUR) == ""
    ran = kind_of(asked).assigned(Allocation(), "5" * 32, NodeId("1" * 32), DAY + HOUR)
    assert run_due(asked, ran, DAY + 2 * HOUR) is None
    assert run_due(asked, ran, DAY + 4 * HOUR).planned == DAY + 3 * HOUR


def test_runs_that_were_due_during_the_last_one_are_one_with_wait_and_none_without() -> None:
    allocation = Allocation(version=1, due_wall=DAY + 3 * HOUR)
    end = ended(0, wall=4 * DAY)  # it took three nights
    assert run_due(NIGHTLY, kind_of(NIGHTLY).freed(allocation, end, lived_s=HOUR), end.wall) is None
    waiting = replace(NIGHTLY, waits=True)
    free = kind_of(waiting).freed(allocation, end, lived_s=HOUR)
    assert run_due(waiting, free, end.wall) == Due(3 * DAY + 3 * HOUR, missed=0)
    ran = kind_of(waiting).assigned(free, "5" * 32, NodeId("1" * 32), end.wall)
    assert run_due(waiting, ran, end.wall + HOUR) is None


def test_an_interrupted_job_at_boot_is_repeated_only_with_retry() -> None:
    job = Program(task=Task(command=("clean",), once=True), everywhere=True, at_boot=True)
    ran = kind_of(job).assigned(Allocation(boot="a"), "5" * 32, NodeId("1" * 32), DAY, "b")
    assert ran.boot == "b"
    lost = ended(None, why=HOST_LOST, was_interrupted=True)
    for retry, is_due in ((False, False), (True, True)):
        program = replace(job, retry=retry)
        allocation = kind_of(program).freed(ran, lost, lived_s=1.0)
        assert (run_due(program, allocation, DAY + HOUR, "b") is not None) is is_due
        assert run_due(program, allocation, DAY + HOUR, "c") is not None, (
            "the host has booted again"
        )


def test_a_run_that_its_limit_has_ended_has_failed_also_with_exit_code_0() -> None:
    assert (
        after(NIGHTLY, ended(0, why="it ran for longer than its time limit of 2 h")).failures == 1
    )


def test_a_schedule_in_a_zone_that_this_host_lacks_is_never_due() -> None:
    assert run_due(replace(NIGHTLY, zone="Mars/Base"), Allocation(), DAY) is None
