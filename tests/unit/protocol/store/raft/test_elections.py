"""Elections: why a node campaigns or stops leading, and handing over to another voter."""

from __future__ import annotations

import random

import pytest

from muster_protocol.store.raft.elections import (
    DISK_STUCK_TIMEOUT_S,
    HANDOVER_TIMEOUT_S,
    Causes,
    ElectionCause,
    Elections,
    Handover,
    LossCause,
)
from muster_protocol.store.raft.events import Role
from muster_protocol.types import NodeId
from testkit.looking import seen
from testkit.raft_log import Log, log_of

NOW = 100.0
A = NodeId("a" * 32)
B = NodeId("b" * 32)
C = NodeId("c" * 32)

# --- causes ---------------------------------------------------------------------------------


def elections() -> Elections:
    return Elections(log=log_of(0, 1, 5), rng=random.Random(3), now=NOW)


def test_the_last_event_decides_the_cause_of_an_election() -> None:
    timers = elections()
    seen = [timers.cause]
    timers.leader_heard(NOW)
    seen.append(timers.cause)
    timers.leader_lost(NOW)
    seen.append(timers.cause)
    timers.vote_granted(NOW)
    seen.append(timers.cause)
    timers.leadership_lost(NOW)
    seen.append(timers.cause)
    assert seen == [
        ElectionCause.STARTED,
        ElectionCause.LEADER_SILENT,
        ElectionCause.LEADER_STREAM_LOST,
        ElectionCause.VOTE_IN_VAIN,
        ElectionCause.LEADERSHIP_LOST,
    ]


def test_lost_rounds_and_campaigns_do_not_change_the_cause() -> None:
    timers = elections()
    timers.leader_heard(NOW)
    timers.leader_lost(NOW)
    timers.start_round(NOW)
    timers.campaign_started(NOW)
    assert timers.cause is ElectionCause.LEADER_STREAM_LOST


@pytest.mark.parametrize(
    ("term", "handed_over", "cause"),
    [
        (8, True, LossCause.HANDED_OVER),
        (8, False, LossCause.HIGHER_TERM),
        (7, False, LossCause.NO_MAJORITY),
    ],
)
def test_how_leadership_ended_is_counted(term: int, handed_over: bool, cause: LossCause) -> None:
    causes = Causes()
    causes.campaigned(ElectionCause.LEADER_SILENT)
    stood = causes.role_changed(Role.FOLLOWER, Role.CANDIDATE, term=7, handed_over=False)
    won = causes.role_changed(Role.CANDIDATE, Role.LEADER, term=7, handed_over=False)
    assert (stood, won) == ("leader-silent", "leader-silent")
    assert sum(causes.losses.values()) == 0
    lost = causes.role_changed(Role.LEADER, Role.FOLLOWER, term=term, handed_over=handed_over)
    assert lost == cause.value
    assert {name for name, count in causes.losses.items() if count} == {cause.value}


def test_every_cause_is_counted_from_the_start() -> None:
    """A counter that appears only with its first count shows no rate for it."""
    causes = Causes()
    assert list(causes.campaigns) == [cause.value for cause in ElectionCause]
    causes.campaigned(ElectionCause.HANDED_OVER)
    assert causes.campaigns["handed-over"] == 1


def test_a_candidate_that_becomes_a_follower_has_no_cause() -> None:
    causes = Causes()
    causes.campaigned(ElectionCause.STARTED)
    assert causes.role_changed(Role.CANDIDATE, Role.FOLLOWER, term=3, handed_over=False) == ""


# --- handing over ---------------------------------------------------------------------------


def a_handover(log: Log) -> Handover:
    """The node leads since `NOW`."""
    handover = Handover(log=log)
    handover.role_changed(NOW)
    return handover


def asked_to_campaign(handover: Handover) -> list[NodeId]:
    """Which of three followers is asked to campaign. C lacks a part of the log."""
    return [effect.peer for effect in handover.ask_successor((A, C, B), lambda node: node != C)]


def test_one_follower_is_asked_and_the_handover_expires() -> None:
    handover = a_handover(log_of(0, 1))
    assert not seen(handover.is_wanted)
    assert asked_to_campaign(handover) == []
    handover.begin(NOW, avoid=(A,))
    assert asked_to_campaign(handover) == [B], "A is to be avoided, and C lacks something"
    assert asked_to_campaign(handover) == []
    assert handover.is_wanted
    handover.expire(NOW + HANDOVER_TIMEOUT_S - 0.01)
    assert handover.is_wanted
    handover.expire(NOW + HANDOVER_TIMEOUT_S)
    assert not handover.is_wanted


def test_a_new_role_ends_the_handover() -> None:
    handover = a_handover(log_of(0, 1))
    handover.begin(NOW)
    handover.role_changed(NOW)
    assert not handover.is_wanted


def test_a_disk_that_takes_nothing_while_something_waits_is_stuck() -> None:
    log = log_of(0, 1)
    handover = a_handover(log)
    assert not handover.check_disk(NOW + 10.0, lambda _: False), "nothing waits"
    log.lsn += 1
    assert not handover.check_disk(NOW + 10.0 + DISK_STUCK_TIMEOUT_S / 2, lambda _: False)
    assert not handover.is_wanted
    assert handover.check_disk(NOW + 10.0 + DISK_STUCK_TIMEOUT_S, lambda _: False)
    assert handover.is_wanted


def test_a_stuck_disk_is_reported_once_and_the_handover_renewed() -> None:
    log = log_of(0, 1)
    handover = a_handover(log)
    log.lsn += 1
    assert handover.check_disk(NOW + DISK_STUCK_TIMEOUT_S, lambda _: False)
    assert asked_to_campaign(handover) == [A]
    later = NOW + DISK_STUCK_TIMEOUT_S + HANDOVER_TIMEOUT_S
    handover.expire(later)
    assert not handover.check_disk(later, lambda _: False)
    assert asked_to_campaign(handover) == [A]
    log.durable_lsn = log.lsn
    handover.expire(later + HANDOVER_TIMEOUT_S)
    assert not handover.check_disk(later + HANDOVER_TIMEOUT_S, lambda _: False)
    assert not handover.is_wanted


def test_a_slow_disk_is_not_stuck() -> None:
    log = log_of(0, 1)
    handover = a_handover(log)
    for second in range(10):
        log.lsn += 2
        log.durable_lsn += 1
        assert not handover.check_disk(NOW + second * DISK_STUCK_TIMEOUT_S, lambda _: False)
