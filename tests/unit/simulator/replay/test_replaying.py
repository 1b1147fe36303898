"""Replay a flight record through the state machines: equal, different and unknown decisions."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from muster.base.flight.flight_records import checksum, encode_event, encode_lost, read_flight_file
from muster.base.flight.inits import PeersInit, RelayInit, SwimInit, WatchInit
from muster.base.world import rng_state
from muster_protocol.base.wire.membership import Ping
from muster_protocol.effects import DeadlineReached
from muster_protocol.membership.config import MembershipConfig
from muster_protocol.membership.events import JoinHint, PacketReceived
from muster_protocol.membership.member import Member
from muster_protocol.membership.peers import MemberGone, MemberSeen
from muster_protocol.signals.relay import StreamUp
from muster_protocol.store import quorum
from muster_protocol.store.quorum import Evidence, EvidenceSeen
from muster_protocol.types import Address, NodeId
from muster_simulator.replay.replaying import Replay, ReplayOutcome, sorted_by_age
from testkit.flights import MemoryLog, steps_of, taped

ALPHA = NodeId("a" * 32)
BETA = NodeId("b" * 32)
HERE = Address("127.0.0.1", 7411)
THERE = Address("127.0.0.2", 7411)

SWIM = SwimInit(
    config=MembershipConfig.lan(),
    me=Member(ALPHA, "alpha", HERE),
    boot="00",
    rng=rng_state(random.Random(1)),
    now=0.0,
)
WATCH = WatchInit(me=ALPHA, quorum_size=0, now=0.0)
PEERS = PeersInit(me=ALPHA, own=HERE, static=(HERE, THERE), stored=None, now=0.0)
RELAY = RelayInit(node=ALPHA, life="ff", now=0.0)

ALONE = EvidenceSeen(Evidence((ALPHA, BETA), (ALPHA,), True, False, None))
TOGETHER = EvidenceSeen(Evidence((ALPHA, BETA), (ALPHA, BETA), True, True, BETA))


def a_split(log: MemoryLog) -> None:
    """Quorate, alone, confirmed, quorate again."""
    watch = taped("partition", WATCH, log)
    watch.handle(TOGETHER, now=1.0)
    watch.handle(ALONE, now=2.0)
    watch.handle(DeadlineReached(), now=7.0)
    watch.handle(TOGETHER, now=9.0)


def outcomes(log: MemoryLog) -> list[str]:
    return [step.outcome.value for step in steps_of(log.file)]


def test_decisions_are_as_then_and_can_be_seen() -> None:
    log = MemoryLog()
    a_split(log)
    begins, together, alone, confirmed, again = steps_of(log.file)
    assert begins.outcome is ReplayOutcome.BEGINS
    assert {step.outcome for step in (together, alone, confirmed, again)} == {ReplayOutcome.SAME}
    assert alone.event == ALONE
    assert [effect.type for effect in confirmed.effects] == ["cluster.partition.confirmed"]  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("name", "init", "events"),
    [
        ("failure", SWIM, [JoinHint((THERE,)), DeadlineReached(), DeadlineReached()]),
        ("failure", SWIM, [PacketReceived(BETA, THERE, (Ping(7, ALPHA),)), DeadlineReached()]),
        ("discovery", PEERS, [DeadlineReached(), MemberSeen(BETA, THERE), MemberGone(BETA, True)]),
        ("signals", RELAY, [StreamUp(BETA), DeadlineReached()]),
    ],
)
def test_each_machine_is_replayed(name: str, init: Any, events: list[Any]) -> None:
    log = MemoryLog()
    tape = taped(name, init, log)
    for number, event in enumerate(events):
        tape.handle(event, now=float(number))
    assert outcomes(log) == ["begins"] + ["same"] * len(events)
    assert any(step.effects for step in steps_of(log.file))


def test_a_machine_that_decides_otherwise_now_is_found_at_its_first_decision(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The check can fail: another timeout is another decision."""
    log = MemoryLog()
    a_split(log)
    monkeypatch.setattr(quorum, "CONFIRM_AFTER_S", 6.0)
    replay = Replay()
    steps = list(replay.steps([log.file]))
    tally = replay.tallies["partition"]
    assert (tally.same, tally.differing) == (3, 1)
    assert tally.first_difference is steps[3]
    assert (steps[3].at, steps[3].effects, steps[3].outcome) == (7.0, (), ReplayOutcome.DIFFERS)


def test_the_same_events_into_another_machine_are_other_decisions() -> None:
    log = MemoryLog()
    other = MemoryLog()
    a_split(log)
    taped("partition", replace(WATCH, quorum_size=3), other)
    for step in steps_of(log.file)[1:]:
        other.record("partition", step.event, step.at, checksum(step.effects))
    assert outcomes(other)[:2] == ["begins", "differs"]


def test_a_file_whose_beginning_is_lost_goes_on_from_the_memory() -> None:
    first = MemoryLog(generation=4)
    watch = taped("partition", WATCH, first)
    watch.handle(TOGETHER, now=1.0)
    watch.handle(ALONE, now=2.0)
    second = first.turn(5, 3.0)
    watch._log = second
    watch.handle(DeadlineReached(), now=7.0)
    assert outcomes(second) == ["goes on", "same"]
    both = steps_of(first.file, second.file)
    assert [step.outcome.value for step in both] == ["begins", "same", "same", "same"]


def test_a_file_that_begins_in_the_middle_says_so() -> None:
    log = MemoryLog()
    log.record("partition", ALONE, 1.0, 0)
    replay = Replay()
    (step,) = replay.steps([log.file])
    assert step.outcome is ReplayOutcome.NOT_REPLAYED
    assert replay.tallies["partition"].why_not_replayed == (
        "the record of its start was overwritten, or is in another file"
    )


def test_files_between_which_one_is_missing_do_not_follow_each_other() -> None:
    first = MemoryLog(generation=1)
    third = MemoryLog(generation=3)
    a_split(first)
    third.record("partition", ALONE, 20.0, 0)
    *_, last = steps_of(first.file, third.file)
    assert (last.outcome, last.why) == (ReplayOutcome.NOT_REPLAYED, "earlier records are missing")


def test_a_gap_ends_a_run_and_a_memory_begins_the_next() -> None:
    log = MemoryLog()
    watch = taped("partition", WATCH, log)
    watch.handle(ALONE, now=1.0)
    log.data += encode_lost("partition", 2.0, "the disk was too slow")
    log.record("partition", ALONE, 2.0, 0)
    log.data += log.turn(2, 3.0).data[len(MemoryLog(generation=2).data) :]
    watch.handle(DeadlineReached(), now=7.0)
    assert outcomes(log) == ["begins", "same", "lost", "not replayed", "goes on", "same"]


def test_an_event_that_was_kept_as_text_ends_a_run() -> None:
    log = MemoryLog()
    taped("partition", WATCH, log)
    log.data += encode_event("partition", EvidenceSeen(ValueError("x")), 1.0, 0)  # type: ignore[arg-type]
    log.record("partition", ALONE, 2.0, 0)
    _, unread, after = steps_of(log.file)
    assert unread.why.startswith("cannot read an event")
    assert after.why == unread.why


def test_an_event_of_another_version_ends_a_run() -> None:
    log = MemoryLog()
    taped("partition", WATCH, log)
    log.record("partition", Ping(1, ALPHA), 1.0, 0)
    assert steps_of(log.file)[1].why == "this version knows no event Ping"


def test_a_machine_that_raised_raises_again_and_is_as_then() -> None:
    log = MemoryLog()
    relay = taped("signals", RELAY, log)
    with pytest.raises(KeyError):
        relay.handle(Ping(1, ALPHA), now=1.0)
    log.data += encode_event("signals", StreamUp(BETA), 2.0, "KeyError: 1")
    _, unknown, gone = steps_of(log.file)
    assert unknown.why == "this version knows no event Ping"
    assert gone.outcome is ReplayOutcome.NOT_REPLAYED


def test_what_raised_then_and_does_not_now_differs() -> None:
    log = MemoryLog()
    taped("signals", RELAY, log)
    log.data += encode_event("signals", StreamUp(BETA), 2.0, "KeyError: 1")
    _, step = steps_of(log.file)
    assert (step.outcome, step.why) == (ReplayOutcome.DIFFERS, "then it raised KeyError: 1")


def test_what_raises_now_and_did_not_then_differs_and_ends_its_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    log = MemoryLog()
    a_split(log)

    def break_down(*_: object, **__: object) -> None:
        raise RuntimeError("a new bug")

    monkeypatch.setattr(quorum, "evaluate_quorum", break_down)
    _, first, *rest = steps_of(log.file)
    assert first.outcome is ReplayOutcome.DIFFERS
    assert first.why.endswith("now raises RuntimeError: a new bug")
    assert {step.outcome for step in rest} == {ReplayOutcome.NOT_REPLAYED}


def test_an_agents_events_are_shown_and_no_more() -> None:
    log = MemoryLog()
    log.record("consistency", Ping(1, ALPHA), 1.0)
    replay = Replay()
    (step,) = replay.steps([log.file])
    assert (step.outcome, step.event) == (ReplayOutcome.NOT_REPLAYED, [1, 1, ALPHA])
    assert not replay.tallies["consistency"].is_machine


def test_one_machine_can_be_asked_for() -> None:
    log = MemoryLog()
    a_split(log)
    taped("signals", RELAY, log).handle(StreamUp(BETA), now=1.0)
    assert {step.machine for step in steps_of(log.file, only="signals")} == {"signals"}


def test_files_are_taken_by_age_and_two_of_one_turn_are_of_two_nodes() -> None:
    old = MemoryLog(generation=2).file
    new = MemoryLog(generation=3).file
    assert sorted_by_age({"b": new, "a": old}) == [old, new]
    with pytest.raises(ValueError, match="a and b come from different nodes or runs"):
        sorted_by_age({"a": old, "b": old})


@pytest.mark.parametrize(
    "break_it", [lambda data: data[:-3], lambda data: data + b"\0\0\0\2\x91\x07"]
)
def test_what_stands_before_damage_is_replayed(break_it: Callable[[bytes], bytes]) -> None:
    log = MemoryLog()
    a_split(log)
    file = read_flight_file(break_it(bytes(log.data)), "x")
    assert file.damage
    assert [step.outcome.value for step in steps_of(file)][:4] == ["begins", "same", "same", "same"]
