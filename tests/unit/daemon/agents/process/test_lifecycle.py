"""The run of an agent in its process."""

from __future__ import annotations

import datetime
import functools
import re
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from muster.agents.process.lifecycle import AgentRun, Ports, check_planned, restored
from muster.runtime.actions import ActionContext, action
from muster.runtime.agent import Agent
from muster_protocol.agents.link import (
    OUTCOMES,
    AgentCall,
    AgentOpened,
    CallReply,
    CancelCall,
    Ending,
    Message,
    NotHere,
    SaveState,
    StateSaved,
)
from muster_protocol.agents.planned import plan
from muster_protocol.agents.process_control import StartAgent
from muster_protocol.agents.state import SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import Emit
from muster_protocol.errors import UsageError


async def no_others(call: AgentCall) -> Ending:
    raise AssertionError(f"the agent calls {call.agent}")


async def test_an_agent_ends_although_its_last_save_finds_another_state() -> None:
    sent: list[Message] = []
    run = AgentRun(StartAgent("counter", 7, "a"), Agent(), Ports(sent.append, no_others))
    is_running = trio.Event()
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(functools.partial(run.run, on_running=is_running.set))
            await trio.testing.wait_all_tasks_blocked()
            run.receive(AgentOpened("counter", 7, 0, None))
            await is_running.wait()
            run.stop()
            await trio.testing.wait_all_tasks_blocked()
            run.receive(StateSaved("counter", 7, 0, 0))
            run.receive(AgentOpened("counter", 7, 9, b"of somebody else"))


class Word(msgspec.Struct, frozen=True):
    word: str


@action(name="Say", params=Word)
def say(state: Any, params: Word, context: ActionContext) -> Any:
    if params.word == "object":
        return state, (context.reply(object()),)
    if params.word == "date":
        today = datetime.datetime.now(tz=datetime.UTC)
        return state, (Emit("day.broken", {"day": today}),)
    return state, (Emit(params.word, {}),)


@action(name="Think", params=Word)
async def think(state: Any, params: Word, context: ActionContext) -> Any:
    if params.word == "object":
        return object()
    raise ValueError(params.word)


class Speaker(Agent):
    actions = (say, think)


@pytest.mark.parametrize(
    ("name", "word"),
    [
        ("Say", "object"),
        ("Say", "no.fact"),
        ("Say", "date"),
        ("Think", "object"),
        ("Think", "a bug"),
    ],
)
async def test_a_bug_in_an_action_is_the_answer_and_the_agent_goes_on(name: str, word: str) -> None:
    """Each repetition would end the agent again, and it would soon wait for a minute to start."""
    sent: list[Message] = []
    endings: list[Ending] = []
    run = AgentRun(StartAgent("speaker", 7, "a"), Speaker(), Ports(sent.append, no_others))
    is_running = trio.Event()
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(functools.partial(run.run, on_running=is_running.set))
            await trio.testing.wait_all_tasks_blocked()
            run.receive(AgentOpened("speaker", 7, 0, None))
            await is_running.wait()
            run.receive_call(
                AgentCall(1, "speaker", name, encode({"word": word}), "a", 1), endings.append
            )
            for revision in range(1, 4):
                await trio.testing.wait_all_tasks_blocked()
                saves = [message for message in sent if isinstance(message, SaveState)]
                run.receive(StateSaved("speaker", 7, saves[-1].expected, revision))
            await trio.testing.wait_all_tasks_blocked()
            (ending,) = endings
            assert isinstance(ending, CallReply)
            assert OUTCOMES.decode(ending.outcome).refusal
            run.stop()


@action(name="Wait", ends_with_call=True)
async def wait(state: Any, _: Any, context: ActionContext) -> Any:
    await trio.sleep_forever()


class Waiter(Agent):
    actions = (wait,)


async def test_a_call_whose_caller_has_left_ends_or_never_begins() -> None:
    sent: list[Message] = []
    endings: list[Ending] = []
    ports = Ports(sent.append, no_others)
    run = AgentRun(StartAgent("waiter", 7, "a"), Waiter(), ports)
    is_running = trio.Event()
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(functools.partial(run.run, on_running=is_running.set))
            await trio.testing.wait_all_tasks_blocked()
            run.receive(AgentOpened("waiter", 7, 0, None))
            await is_running.wait()
            for request in (1, 2):
                call = AgentCall(request, "waiter", "Wait", b"\x80", f"s{request}", 1)
                run.receive_call(call, endings.append)
                if request == 2:
                    assert not run.caller_left(CancelCall("waiter", "s2", 1))
                    ports.over["s2", 1] = True
                await save(run, sent)
            assert endings == [NotHere(0)]
            assert run.caller_left(CancelCall("waiter", "s1", 1))
            await save(run, sent)
            assert isinstance(endings[1], CallReply)
            assert OUTCOMES.decode(endings[1].outcome).refusal == "unknown-outcome"
            run.stop()


async def save(run: AgentRun, sent: list[Message]) -> None:
    """Answer all saves of an agent."""
    await trio.testing.wait_all_tasks_blocked()
    while saves := [message for message in sent if isinstance(message, SaveState)]:
        sent.clear()
        for each in saves:
            run.receive(StateSaved(each.agent, each.epoch, each.expected, each.expected + 1))
        await trio.testing.wait_all_tasks_blocked()


class Total(msgspec.Struct, frozen=True):
    sum: int = 0


class Tally(Agent):
    state_schema = Total

    def migrate(self, old: dict[str, Any]) -> Any:
        return {"sum": old["total"]}


def test_a_state_is_converted_once() -> None:
    first = SavedState(1, "a", encode({"total": 3}))
    second = SavedState(2, "b", encode(restored(first, Tally())))
    assert restored(second, Tally()) == Total(3)


class Site(msgspec.Struct, frozen=True):
    since: float = 0.0


class Sites(msgspec.Struct, frozen=True):
    sites: dict[str, Site] = {}


class Watcher(Agent):
    state_schema = Sites


def test_no_part_of_a_state_is_dropped_silently() -> None:
    saved = SavedState(1, "a", encode({"sites": {"home": {"down_since": 7.0}}}))
    with pytest.raises(UsageError, match="down_since"):
        restored(saved, Watcher())


class Amount(msgspec.Struct, frozen=True):
    amount: int


@action(name="Pay", params=Amount)
def pay(state: Any, params: Amount, context: ActionContext) -> Any:
    return state, ()


class Payer(Agent):
    actions = (pay,)


@pytest.mark.parametrize(
    ("action", "params", "why_not"),
    [
        ("Pay", {"amount": 3, "gone": 1}, ""),
        ("Pay", {}, "missing required field `amount`"),
        ("Charge", {}, "agent shop has no action 'Charge'; it has: Pay"),
    ],
)
def test_a_new_version_must_be_able_to_do_what_is_planned(
    action: str, params: dict[str, Any], why_not: str
) -> None:
    planned = plan("shop", action, params, 60.0, ())
    tried = planned.failed("a bug", wall=0.0)
    for each in (planned, tried):
        saved = SavedState(1, "a", b"\x80", (each.saved(),))
        if why_not:
            with pytest.raises(UsageError, match=re.escape(why_not)) as refused:
                check_planned(saved, Payer(name="shop"))
            assert f"muster state forget shop {planned.id}" in str(refused.value)
        else:
            check_planned(saved, Payer(name="shop"))


def test_a_new_version_must_not_rename_a_planned_argument_that_has_a_default() -> None:
    """The timer would run with the default in place of its argument."""

    class Reminder(Agent):
        @action
        def remind(self, who: str = "everybody", count: int = 1) -> None: ...

    def check(**params: Any) -> None:
        timer = plan("shop", "remind", params, 60.0, ()).saved()
        check_planned(SavedState(1, "a", b"\x80", (timer,)), Reminder(name="shop"))

    check(who="anna", gone="its type fits no omitted parameter")
    with pytest.raises(UsageError, match="the default of 'who', and drop its argument 'name'"):
        check(name="anna")


def test_the_refusal_of_a_new_version_names_the_planned_actions_to_forget() -> None:
    planned = [plan("shop", "Charge", {"amount": n}, 60.0, ()) for n in range(7)]
    saved = SavedState(1, "a", b"\x80", tuple(each.saved() for each in planned))
    with pytest.raises(UsageError) as refused:
        check_planned(saved, Payer(name="shop"))
    ids = " ".join(each.id for each in planned[:5])
    assert str(refused.value).endswith(
        f"`muster state forget shop {ids}`, and 2 more (muster state show shop --json)"
    )
