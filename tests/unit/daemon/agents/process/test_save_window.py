"""A process keeps its backlog of large saves."""

import random

import pytest

from muster.agents.process.save_window import SaveWindow
from muster_protocol.agents.link import SaveState, StateSaved
from muster_protocol.agents.state import SAVES_IN_FLIGHT_BYTES_MAX

QUARTER = bytes(SAVES_IN_FLIGHT_BYTES_MAX // 4)


def test_an_ended_run_sends_its_saves_and_blocks_nobody_without_their_replies():
    sent = []
    window = SaveWindow(sent.append)
    for number in range(12):
        window.add(SaveState(f"a/0/{number}", number // 6, 0, QUARTER))
    assert len(sent) == 4
    window.run_ended(0)
    assert [save.epoch for save in sent] == [0] * 6 + [1] * 4


@pytest.mark.parametrize("seed", range(10))
def test_repeated_saves_and_replies_in_any_order_leak_no_capacity(seed):
    rng = random.Random(seed)
    sent = []
    window = SaveWindow(sent.append)
    unsent = list(range(100))
    answered = []
    while unsent or sent:
        if unsent and rng.random() < 0.6:
            value = rng.choice((b"small", bytes(5_000), QUARTER))
            window.add(SaveState(f"a/0/{rng.randrange(8)}", rng.randrange(3), unsent.pop(), value))
        elif rng.random() < 0.05:
            window.run_ended(rng.randrange(3))
        elif sent:
            save = sent.pop(rng.randrange(len(sent)))
            answered.append(save.expected)
            window.answered(StateSaved(save.agent, save.epoch, save.expected, 1))
    assert sorted(answered) == list(range(100))
    for number in range(5):
        window.add(SaveState(f"b/0/{number}", 9, 0, QUARTER))
    assert len(sent) == 4
