"""The sessions in which a node saves the states of its agents."""

import itertools

from muster_protocol.agents.gate import CallId, Gate, Output
from muster_protocol.agents.link import SaveState, StateSaved
from muster_protocol.agents.state import (
    REPLIES_BYTES_MAX,
    SAVED_STATES,
    SavedState,
    SavedTimer,
    SaveSessions,
    due_times,
)
from muster_protocol.base.wire.framing import encode
from muster_protocol.programs.records import STATES
from muster_protocol.store.commands import Command, KeyValue, Put
from muster_protocol.store.registry import Registry


def test_an_agent_can_save_after_the_store_has_forgotten_its_session():
    registry = Registry(sessions_max=2)
    numbers = itertools.count()
    saves = SaveSessions(lambda: f"save-{next(numbers)}")

    def save(expected: int) -> StateSaved:
        command = saves.begin(SaveState("counter", 1, expected, b"state"), wall=0.0)
        return saves.ended(command, registry.apply(command))[0]

    held = save(0).revision
    for number in range(4):
        put = Put("k", b"v")
        registry.apply(Command(f"client-{number}", 1, registry.revision, 0.0, put))
    assert not save(held).revision, "the store cannot know whether this is a repetition"
    assert save(held).revision


def test_a_sleeping_agent_wakes_at_once_if_the_clock_was_ahead_when_it_was_saved():
    saved = encode(SavedState(1, "a", b"state", (SavedTimer(9e8, "Charge"),)))
    entry = KeyValue(f"{STATES}cart/17/anna", saved, 1, 1, 1, wall=8e8)
    assert due_times([entry], wall=8.5e8) == {"anna": 9e8}
    assert due_times([entry], wall=5e8) == {"anna": 0.0}


def test_a_save_is_dated_by_the_clock_of_its_timers():
    """Somebody sets the clock back by an hour while one save is under way and the next one waits.
    With the new time on a save, the next holder would wait an hour for its timers."""
    gate = Gate(SavedState(1, "a", b""), revision=0)
    saves = SaveSessions(lambda: "session")
    (first,) = gate.handled(b"one", (SavedTimer(3_700.0, "Charge"),), (), wall=3_690.0)
    gate.handled(b"two", (SavedTimer(3_700.0, "Charge"),), (), wall=3_691.0)
    (second,) = gate.done(1, wall=92.0)
    assert (first.wall, second.wall) == (3_690.0, 3_691.0)
    assert saves.begin(SaveState("shop", 1, 1, b"two", wall=3_691.0), wall=92.0).wall == 3_691.0
    assert saves.begin(SaveState("shop", 1, 1, b"two"), wall=92.0).wall == 92.0, "from 0.3.0-early"


def test_one_large_answer_does_not_erase_the_saved_answers_of_other_callers() -> None:
    gate = Gate(SavedState(1, "a", b""), revision=0)
    answers = {"anna": b"small", "bob": bytes(REPLIES_BYTES_MAX + 1), "eva": b"tiny"}
    outputs = [Output(None, CallId(name, 1), answer) for name, answer in answers.items()]
    (save,) = gate.handled(b"changed", (), outputs, wall=0.0)
    saved = SAVED_STATES.decode(save.value).answers
    assert {name: each.result for name, each in saved.items()} == answers | {"bob": None}
