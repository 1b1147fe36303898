"""Steps that reach outside end as they should, wherever their host dies."""

from __future__ import annotations

import itertools
from collections import Counter
from types import MappingProxyType

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from muster.agents.process.durable_mailbox import DurableMailbox
from muster.agents.process.open_calls import Called, SendAnswer
from muster.runtime.actions import action
from muster.runtime.agent import Agent
from muster.runtime.directives import (
    ActionFailed,
    ActionSucceeded,
    Caused,
    Invoke,
    RunAction,
    Schedule,
    Started,
)
from muster_protocol.agents.gate import Gate, Save
from muster_protocol.agents.link import OUTCOMES, AgentCall, CallReply
from muster_protocol.agents.ownership import Saved
from muster_protocol.agents.planned import planned_in
from muster_protocol.agents.state import SAVED_STATES, SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import DeadlineReached
from muster_protocol.errors import Refused

TRIES = {"Charge": 3, "Ship": 1}


class Ends(msgspec.Struct):
    ends: list[str] = []


@action(name="Begin")
def begin(state, _, __):
    return state, (Schedule(Invoke("Charge"), 0.0),)


@action(name="Charge", retries=2)
async def charge(_, __, ___): ...


@action(name="Ship")
async def ship(_, __, ___): ...


@action(name="Undo")
async def undo(_, __, ___): ...


@action(name="Shipped")
def shipped(state, _, __):
    state.ends.append("shipped")
    return state, ()


@action(name="Undone")
def undone(state, _, __):
    state.ends.append("undone")
    return state, ()


@action(name="Forget")
def forget(state, _, context):
    return state, (context.reply(), context.forget())


class Order(Agent):
    state_schema = Ends
    actions = (begin, charge, forget)
    outcomes = MappingProxyType({"Charge": ship, "Ship": shipped, "Undo": undone})
    failures = MappingProxyType({"Charge": undo, "Ship": undo})


class World:
    """An agent with its store and an outside service. `fates` say what happens next: the host dies
    before or after the next event, the connection to the service is cut before or after it has done
    its work, or it refuses. `hurry`: an action ends before the save in flight does. `caller`:
    the action that it calls, and whether it is late when it repeats that for its answer."""

    def __init__(self, fates, caller):
        self.fates = list(fates)
        self.called, self.is_late = caller
        self.now = 0.0
        self.value = None
        self.revision = 0
        self.epoch = 0
        self.answer = None
        self.done = []
        self.tries = Counter()

    def start(self):
        self.epoch += 1
        self.now += 12.0
        self.saving = None
        self.running = []
        agent = Order()
        saved = SavedState(self.epoch, "a", encode(agent.state))
        if self.value is not None:
            saved = msgspec.structs.replace(SAVED_STATES.decode(self.value), epoch=self.epoch)
            agent.state = msgspec.msgpack.decode(saved.state, type=Ends)
        gate = Gate(saved, revision=self.revision)
        self.mailbox = DurableMailbox(agent, gate, saved.timers, wall=lambda: 1e6 + self.now)
        self.handle(Started())
        if self.epoch == 1 or not self.is_late:
            self.call()

    def call(self):
        if self.answer is None:
            call = AgentCall(0, "Order", self.called, encode({}), "A", 1, since=0)
            self.handle(Called(call, self.hear))

    def hear(self, ending):
        if isinstance(ending, CallReply):
            self.answer = OUTCOMES.decode(ending.outcome)

    def handle(self, event):
        for effect in self.mailbox.handle(event, now=self.now):
            bare = effect.effect if isinstance(effect, Caused) else effect
            if isinstance(bare, Save):
                self.saving = bare.value
            elif isinstance(bare, SendAnswer):
                self.mailbox.calls.answer(bare)
            elif isinstance(bare, RunAction):
                self.tries[bare.action] += 1
                self.running.append(bare)

    def run(self):
        self.start()
        while self.saving or self.running or self.mailbox.deadline is not None:
            fate = self.fates.pop(0) if self.fates else ""
            if fate != "dies":
                self.go_on(fate)
            if fate in ("dies", "dies after"):
                self.start()
            if not (self.saving or self.running) and self.mailbox.deadline is None:
                self.call()

    def go_on(self, fate):
        if self.saving and not (fate == "hurry" and self.running):
            self.revision = self.revision + 1
            self.value = self.saving
            self.saving = None
            if fate != "dies after":
                self.handle(Saved(self.revision))
        elif self.running:
            run = self.running.pop(0)
            if fate not in ("cut", "refuses"):
                self.done.append((run.action, run.call_id))
            if fate != "dies after":
                self.handle(self.end_of(run, fate))
        else:
            self.now = max(self.now, self.mailbox.deadline)
            self.handle(DeadlineReached())

    def end_of(self, run, fate):
        errors = {
            "cut": OSError("cut"),
            "cut after": OSError("cut"),
            "refuses": Refused("no", "no"),
        }
        ids = {"call_id": run.call_id, "request": run.request}
        if fate in errors:
            return ActionFailed(run.action, errors[fate], **ids)
        return ActionSucceeded(run.action, None, **ids)


FATES = ("hurry", "dies", "dies after", "cut", "cut after", "refuses")
CALLERS = pytest.mark.parametrize(
    "caller", [("Begin", False), ("Charge", False), ("Charge", True)], ids=str
)
TURNS = 14
"""An order without faults takes fewer."""


def check(fates, caller):
    world = World(fates, caller)
    world.run()
    saved = SAVED_STATES.decode(world.value)
    (end,) = msgspec.msgpack.decode(saved.state, type=Ends).ends
    assert planned_in("Order", saved) == []
    assert all(world.tries[name] <= most for name, most in TRIES.items())
    assert len({call_id for _, call_id in world.done}) == 1, "the service knows the order by its id"
    actions = [name for name, _ in world.done]
    assert world.answer is not None
    if world.called == "Charge" and not world.answer.refusal:
        assert "Charge" in actions
    if end == "shipped":
        assert set(actions) == {"Charge", "Ship"}
    else:
        assert actions[-1] == "Undo", "nothing is done after it was undone"
    return end


@CALLERS
@pytest.mark.parametrize("fate", FATES)
def test_an_order_ends_once_if_one_thing_goes_wrong_at_any_time(fate, caller):
    ends = {check([""] * turn + [fate], caller) for turn in range(TURNS)}
    assert ends == ({"shipped"} if fate == "hurry" else {"shipped", "undone"})


@pytest.mark.thorough
@CALLERS
@pytest.mark.parametrize("first", FATES)
def test_an_order_ends_once_if_two_things_go_wrong(first, caller):
    for turn, later, second in itertools.product(range(TURNS), range(TURNS), FATES):
        check([""] * turn + [first] + [""] * later + [second], caller)


@pytest.mark.parametrize("fate", ["", "cut", "refuses"])
def test_the_end_of_a_step_changes_nothing_if_the_agent_has_begun_anew(fate):
    world = World([], ("Begin", False))
    world.start()
    while not world.running:
        world.go_on("")
    world.handle(Called(AgentCall(0, "Order", "Forget", encode({}), "B", 1), lambda _: None))
    world.handle(world.end_of(world.running.pop(), fate))
    while world.saving or world.running:
        world.go_on("")
    saved = SAVED_STATES.decode(world.value)
    assert msgspec.msgpack.decode(saved.state, type=Ends).ends == []
    assert saved.timers == ()


@CALLERS
@example(faults=[(4, "refuses"), (2, "refuses")]).via("to undo it is refused")
@given(faults=st.lists(st.tuples(st.integers(0, 5), st.sampled_from(FATES)), max_size=12))
@pytest.mark.slow
def test_an_order_ends_once_whatever_goes_wrong(faults, caller):
    check([fate for turns, fault in faults for fate in [""] * turns + [fault]], caller)
