"""An agent and its saved state: see the stories in `durable_mailbox.txt`."""

from __future__ import annotations

import functools
import re
import time
from pathlib import Path
from types import MappingProxyType
from typing import Any

import msgspec
import pytest

from muster.agents.process.durable_mailbox import DurableMailbox
from muster.agents.process.open_calls import Called, SendAnswer
from muster.runtime.actions import Backoff, action
from muster.runtime.agent import Agent, Every
from muster.runtime.directives import (
    ActionFailed,
    ActionSucceeded,
    Caused,
    Invoke,
    RunAction,
    Schedule,
    Started,
)
from muster.runtime.entries import UnreadableEntry
from muster_protocol.agents.gate import Gate, Save
from muster_protocol.agents.link import OUTCOMES, AgentCall, CallReply, Ending
from muster_protocol.agents.ownership import NotSaved, Saved
from muster_protocol.agents.planned import ENDED, opened
from muster_protocol.agents.state import SAVED_STATES, SavedState, SavedTimer
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import DeadlineReached, Effect, Emit, Notify
from muster_protocol.errors import OutcomeUnknown, Refused
from muster_protocol.signals import signal as signals
from testkit import stories

STORIES = Path(__file__).with_name("durable_mailbox.txt")
WALL_S = 1_000.0
"""The wall clock when a story begins."""


class Items(msgspec.Struct):
    """Not frozen: users change a state in place, too."""

    items: list[str] = []


class One(msgspec.Struct, frozen=True):
    item: str = "x"


@action(name="Add", params=One)
def add(state: Items, params: One, context: Any) -> Any:
    state.items.append(params.item)
    if params.item == "bug":
        raise ValueError("a bug")
    if params.item == "bad":
        raise Refused("bad", "that is bad")
    if params.item == "large":
        state.items.append("x" * 300_000)
    if params.item == "number":
        state.items.append(7)
    return state, (context.reply(len(state.items)),)


@action(name="Count")
def count(state: Items, _: Any, context: Any) -> Any:
    return state, (context.reply(len(state.items)),)


@action(name="Twice")
def twice(state: Items, _: Any, context: Any) -> Any:
    return state, (context.reply("first"), context.reply("second"))


@action(name="Tell", params=One)
def tell(state: Items, params: One, _: Any) -> Any:
    return state, (Emit("items.item.told", {"item": params.item}),)


@action(name="Later", params=One)
def later(state: Items, params: One, _: Any) -> Any:
    return state, (Schedule(Invoke("Add", {"item": params.item}), 30.0),)


@action(name="Plan", params=One)
def plan(state: Items, params: One, _: Any) -> Any:
    return state, (Schedule(Invoke(params.item), 0.0),)


@action(name="Never")
def never(state: Items, _: Any, __: Any) -> Any:
    return state, (Schedule(Invoke("Ad"), 30.0),)


@action(name="Forget")
def forget(state: Items, _: Any, __: Any) -> Any:
    state.items.append("x")


@action(name="Ring")
async def ring(_: Items, __: Any, ___: Any) -> str:
    return "rung"


@action(name="RingAgain", retries=1)
async def ring_again(_: Items, __: Any, ___: Any) -> str:
    return "rung"


class Keeper(Agent):
    state_schema = Items
    actions = (add, count, twice, tell, later, never, forget, ring, ring_again)


class Ticker(Keeper):
    schedules = (Every(10.0, add, {"item": "tick"}),)


@action(name="Shout", params=One)
def shout(state: Items, params: One, context: Any) -> Any:
    state.items.append("shout")
    return state, (context.reply("x" * 2_000_000),)


class Bells(Keeper):
    actions = (*Keeper.actions, plan, shout)
    outcomes = MappingProxyType({"Ring": add, "RingAgain": add})
    routes = MappingProxyType({"door.bell.pressed": ring_again})


class Corrected(Bells):
    """A new version without the bug."""

    def handle(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        if isinstance(event, Invoke) and event.params == {"item": "bug"}:
            event = Invoke(event.action, {"item": "corrected"})
        return super().handle(event, now=now)


class Failure(One, frozen=True, kw_only=True):
    error: str
    may_be_done: bool


@action(name="Undo", params=Failure)
def undo(state: Items, params: Failure, _: Any) -> Any:
    state.items.append(f"undone {params.item}{' perhaps' * params.may_be_done}: {params.error}")
    if params.item == "bug":
        raise ValueError("a bug")
    if params.item == "bad":
        raise Refused("bad", "that is bad")
    return state, ()


@action(name="Pay", params=One)
async def pay(_: Items, __: Any, ___: Any) -> None: ...


@action(name="PayAgain", params=One, retries=2, backoff=Backoff(first_s=60.0, max_s=100.0))
async def pay_again(_: Items, __: Any, ___: Any) -> None: ...


@action(name="Refund")
async def refund(_: Items, __: Any, ___: Any) -> None:
    """It has no `retries`, and is repeated all the same."""


@action(name="PayOrRefund")
async def pay_or_refund(_: Items, __: Any, ___: Any) -> None: ...


class Payer(Bells):
    actions = (*Bells.actions, pay, pay_again, pay_or_refund)
    outcomes = MappingProxyType(
        {"Pay": add, "PayAgain": add, "Refund": add, "PayOrRefund": ring_again}
    )
    failures = MappingProxyType({"Pay": undo, "PayAgain": undo, "PayOrRefund": refund})


FAILURES = {
    "": OSError("no bell"),
    "refused": Refused("late", "it is late"),
    "mutely": OutcomeUnknown(),
}
KINDS = {"start": Keeper, "ticker": Ticker, "bells": Bells, "corrected": Corrected, "payer": Payer}


class Story:
    """Plays a story with one agent.

    `A1 Add x` is the first call of caller A. `A1?5 Add x` repeats it, and says that the store's
    revision was 5 before; `A1?5!` only asks whether it has come. `saved 7`: the store has taken the
    save, at revision 7. `again`: the host has died, and another one starts the agent with what the
    store has. `ended`: the last event has ended the process, and the same host starts it again.
    `done x`: the `async` action that began first has this result. `done x*9`: it is nine times as
    long.
    """

    def __init__(self) -> None:
        self._value: bytes | None = None
        self._saving = b""
        self._revision = self._epoch = 0
        self._running: list[RunAction] = []
        self._at = 0.0
        self._wall = WALL_S
        """The wall clock at 0.0."""
        self._mailbox: DurableMailbox | None = None
        self._at_work = ""
        """The action that the agent has noted."""
        self._said: list[str] = []
        self._kind: type[Agent] = Keeper
        self._ids: list[str] = []
        """Of planned actions, which are called #1, #2 and so on."""

    def play(self, event: str, at: float) -> list[str]:
        self._at = at
        word, *rest = event.split()
        if word == "clock":
            return self._set_clock(float(rest[0]))
        if word in KINDS or word in ("again", "ended"):
            self._kind = KINDS.get(word, self._kind)
            return self._start(self._kind(), at, ended_in=self._at_work if word == "ended" else "")
        return self._handle(self._event(word, rest), at)

    def wait(self, until: float) -> list[tuple[float, list[str]]]:
        done = []
        while self._mailbox is not None:
            due = self._mailbox.deadline
            if due is None or due > until:
                break
            self._at = due
            done.append((due, self._handle(DeadlineReached(), due)))
        return done

    def _set_clock(self, by_s: float) -> list[str]:
        self._wall += by_s
        return []

    def _start(self, agent: Agent, at: float, *, ended_in: str = "") -> list[str]:
        self._epoch += 1
        self._running.clear()
        saved = SavedState(self._epoch, "a", encode(agent.state))
        if self._value is not None:
            saved = msgspec.structs.replace(SAVED_STATES.decode(self._value), epoch=self._epoch)
            agent.state = msgspec.msgpack.decode(saved.state, type=Items)
        gate = Gate(saved, revision=self._revision)
        self._mailbox = DurableMailbox(
            agent, gate, saved.timers, wall=lambda: self._wall + self._at
        )
        self._mailbox.plans.ended_in = ended_in
        self._mailbox.runner.note = lambda action, _: setattr(self, "_at_work", action)
        return self._handle(Started(), at)

    def _event(self, word: str, rest: list[str]) -> object:
        if word == "saved":
            self._revision = int(rest[0])
            self._value = self._saving
            return Saved(self._revision)
        if word == "refused":
            return NotSaved("the store is full")
        if word == "done":
            run = self._running.pop(0)
            item, _, times = "".join(rest).partition("*")
            result = {"item": item * int(times or 1)} if rest else "rung"
            ids = {"request": run.request, "call_id": run.call_id}
            return ActionSucceeded(run.action, result, **ids)
        if word == "failed":
            run = self._running.pop(0)
            error = FAILURES["".join(rest)]
            return ActionFailed(run.action, error, request=run.request, call_id=run.call_id)
        if word in ("retry", "forget"):
            decision = {"ids": [self._ids[int(number) - 1] for number in rest]}
            call = AgentCall(0, "keeper", f"muster.{word}", encode(decision), word, int(self._at))
            return Called(call, functools.partial(self._answer, word))
        if word == "signal":
            pressed = Emit("door.bell.pressed", {})
            return signals.build(pressed, id="s", source="t", time=0.0, causation="", trace="")
        caller, number, since = re.fullmatch(r"([A-Z])(\d+)(?:\?(\d+)!?)?", word).groups()
        params = {"item": rest[1]} if len(rest) > 1 else {}
        call = AgentCall(0, "keeper", rest[0], encode(params), caller, int(number))
        if since is not None:
            call = msgspec.structs.replace(call, since=int(since), is_question=word.endswith("!"))
        return Called(call, functools.partial(self._answer, f"{caller}{number}"))

    def _answer(self, caller: str, ending: Ending) -> None:
        if not isinstance(ending, CallReply):
            self._said.append(f"{caller}: {type(ending).__name__}")
            return
        outcome = OUTCOMES.decode(ending.outcome)
        result = f"{outcome.refusal} ({outcome.why})" if outcome.refusal else outcome.value
        self._said.append(f"{caller}: {result}")

    def _handle(self, event: object, at: float) -> list[str]:
        self._said = []
        for effect in self._mailbox.handle(event, now=at):
            self._do(effect.effect if isinstance(effect, Caused) else effect)
        return self._said

    def _timer(self, timer: SavedTimer) -> str:
        planned = opened("Keeper", timer)
        if planned.has_begun:
            return f"{planned.timer.action} {'unknown' if planned.is_unknown else 'begun'}"
        failed = f" after {planned.failures} failures" if planned.failures else ""
        return f"{planned.timer.action} at {planned.due_wall - WALL_S:g}{failed}"

    def _named(self, run: RunAction) -> str:
        if run.request is not None or not run.call_id:
            return ""
        if run.call_id not in self._ids:
            self._ids.append(run.call_id)
        return f" #{self._ids.index(run.call_id) + 1}"

    def _do(self, effect: Effect) -> None:
        if isinstance(effect, SendAnswer):
            self._mailbox.calls.answer(effect)
        elif isinstance(effect, Save):
            self._saving = effect.value
            saved = SAVED_STATES.decode(effect.value)
            items = " ".join(msgspec.msgpack.decode(saved.state)["items"]) or "nothing"
            known = [
                f"{caller}{answer.request}{'' if answer.result else '?'}"
                for caller, answer in saved.answers.items()
            ]
            timers = [self._timer(timer) for timer in saved.timers]
            self._said.append(f"save over {effect.expected}: {', '.join([items, *known, *timers])}")
        elif isinstance(effect, RunAction):
            self._running.append(effect)
            self._said.append(f"run {effect.action}{self._named(effect)}")
        elif isinstance(effect, Emit):
            self._said.append(f"tell {effect.data['item']}")
        else:
            assert isinstance(effect, Notify)
            self._said.append(
                f"log: {str(effect.fields.get('error') or effect.fields).splitlines()[-1]}"
            )


@pytest.mark.parametrize("title", stories.titles(STORIES))
def test_an_agent(title: str) -> None:
    stories.check(STORIES, title, Story)


def test_the_traceback_of_a_bug_begins_in_the_agent_s_code() -> None:
    story = Story()
    story.play("start", 0.0)
    call = Called(AgentCall(0, "keeper", "Add", encode({"item": "bug"}), "A", 1), lambda _: None)
    (notice, *_) = story._mailbox.handle(call, now=0.1)
    head, where, *_ = notice.effect.fields["error"].splitlines()
    assert head == "Traceback (most recent call last):"
    assert where.endswith("in add")


def test_the_problem_names_a_state_that_is_nearly_full() -> None:
    story = Story()
    story.play("start", 0.0)
    outcome = []
    for number, size in enumerate((100_000, 70_000, 100_000)):
        params = encode({"item": "x" * size})
        story._handle(
            Called(AgentCall(0, "keeper", "Add", params, "A", number), lambda _: None), 0.1
        )
        outcome.append(story._mailbox.problem)
    assert outcome == ["", "its state is 86 % full", "its state is 86 % full"], (
        "the last is refused"
    )


def test_the_problem_says_until_when_a_schedule_rests_after_it_has_ended_the_process() -> None:
    story = Story()
    story.play("ticker", 0.0)
    story.wait(10.0)
    story.play("saved 5", 10.0)
    story.play("ended", 11.0)
    at = time.strftime("%H:%M:%S", time.localtime(WALL_S + 11.0 + 64.0))
    outcome = f"its planned Add has failed: {ENDED}"
    assert story._mailbox.problem == f"until {at}, nothing that it has planned runs: {outcome}"
    story._at = 75.0
    assert story._mailbox.problem == outcome, "it has not worked since"
    story.wait(90.0)
    assert not story._mailbox.problem


def test_the_problem_names_a_schedule_that_fails_again_and_again() -> None:
    class Failing(Keeper):
        schedules = (Every(10.0, add, {"item": "bug"}),)

    story = Story()
    story._start(Failing(), 0.0)
    story.wait(25.0)
    assert not story._mailbox.problem
    story.wait(35.0)
    assert story._mailbox.problem.startswith("its planned Add item=bug has failed 3 times: ")


def test_two_equal_planned_actions_of_an_earlier_release_are_both_done() -> None:
    story = Story()
    twins = (SavedTimer(WALL_S + 5.0, "Add", {"item": "x"}),) * 2
    story._value = encode(SavedState(1, "a", encode(Items()), twins))
    story.play("start", 0.0)
    story.wait(6.0)
    assert story._mailbox.agent.state == Items(["x", "x"])


def test_an_unreadable_entry_is_a_problem_that_lets_the_agent_sleep() -> None:
    story = Story()
    story.play("start", 0.0)
    story.play("saved 1", 0.1)
    entries = story._mailbox.agent.own_entries
    entries.encoded.load({"a": encode(1)})
    error = UnreadableEntry("it does not fit")
    error.key = "a"
    entries.note_failure(error)
    assert (story._mailbox.problem, story._mailbox.is_idle) == ("it does not fit", True)
