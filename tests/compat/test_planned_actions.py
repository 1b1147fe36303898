"""An earlier release takes an agent over, saves its state anew, and drops nothing of what this
one knows of planned actions."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from muster_protocol.agents.planned import plan, planned_in
from muster_protocol.agents.state import SAVED_STATES, SavedState
from muster_protocol.base.wire.framing import encode
from testkit.releases import environment

TAKE_OVER = """
import sys
import msgspec
from muster.runtime.actions import action
from muster.runtime.agent import Agent
from muster.runtime.directives import Started
from muster.worker.agents.durable_mailbox import DurableMailbox
from muster_protocol.agents.gate import Gate, Save
from muster_protocol.agents.ownership import Saved
from muster_protocol.agents.state import SAVED_STATES
from muster_protocol.effects import DeadlineReached

@action(name="Pay")
async def pay(state, params, context):
    raise AssertionError("it has begun before")

class Shop(Agent):
    actions = (pay,)

saved = SAVED_STATES.decode(sys.stdin.buffer.read())
mailbox = DurableMailbox(Shop(), Gate(saved, revision=1), saved.timers, wall=lambda: 1000.0)
value = b""
for at, event in ((0.0, Started()), (1.0, Saved(2)), (1e6, DeadlineReached()), (1e6, Saved(3))):
    for effect in mailbox.handle(event, now=at):
        assert isinstance(effect, Save), effect
        value = effect.value
sys.stdout.buffer.write(value)
"""
"""Code of that release: a new holder of the state saves it, also weeks later."""


@pytest.mark.slow
def test_an_earlier_release_keeps_what_was_tried(before_volumes: Path) -> None:
    payments = [plan("shop", "Pay", {"n": n}, 1_000.0 + n, ()) for n in range(4)]
    begun, unknown, failed, step = payments
    planned = [
        plan("shop", "Pay", {"n": 3}, 2e9, ()),
        begun.begun(),
        unknown.begun().unknown("its host has died"),
        failed.failed("no way", wall=1_000.0),
        msgspec.structs.replace(step.failed("no way", wall=1_000.0).begun(), tries=4),
    ]
    state = SavedState(1, "a", b"\x80", tuple(each.saved() for each in planned))
    taken = subprocess.run(
        [sys.executable, "-c", TAKE_OVER],
        input=encode(state),
        env=environment(before_volumes),
        capture_output=True,
        check=True,
    )
    assert planned_in("shop", SAVED_STATES.decode(taken.stdout)) == planned
