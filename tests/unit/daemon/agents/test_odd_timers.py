"""Timers with unusual delays, and with actions behind a decorator."""

import functools
import math
from datetime import timedelta

import msgspec
import pytest

import muster
from muster.agents.commands.classes import date
from muster.testing import Cluster
from muster_protocol.agents.export_lines import ExportedAgent, from_line, to_line
from muster_protocol.agents.state import NEVER, SAVED_STATES, SavedState, SavedTimer
from muster_protocol.base.wire.framing import encode


def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **params):
        return function(*args, **params)

    return wrapper


class State(msgspec.Struct):
    rings: int = 0


class Alarm(muster.Agent):
    keyed = True
    state: State

    @muster.action
    def ring(self) -> None:
        self.state.rings += 1

    @muster.action
    def set(self, delay_s: float) -> None:
        self.plan(delay_s, Alarm.ring)

    @muster.action
    def snooze(self) -> None:
        self.plan(timedelta(minutes=5), Alarm.ring)

    @muster.action
    @logged
    async def mail(self) -> None:
        pass

    @muster.action
    def mail_later(self) -> None:
        self.plan(0.0, Alarm.mail)


async def test_two_timers_for_never_are_planned_and_can_be_imported(autojump_clock):
    async with Cluster(Alarm) as cluster:
        for _ in range(2):
            await cluster.agent("alarm", "anna").call(Alarm.set, math.inf)
        [line] = [line async for line in cluster.states.export_lines("alarm")]
    timers = SAVED_STATES.decode(from_line(line).saved).timers
    assert [date(timer.due_wall)[:7] for timer in timers] == ["9999-12", "9999-12"]


def test_an_infinite_time_of_an_earlier_release_is_shown_and_exported():
    saved = encode(SavedState(0, "", b"", (SavedTimer(math.inf, "ring"),)))
    [timer] = SAVED_STATES.decode(from_line(to_line(ExportedAgent("anna", saved, {}))).saved).timers
    assert (timer.due_wall, date(math.inf)) == (NEVER, date(NEVER))


async def test_a_delay_may_be_a_timedelta(autojump_clock):
    async with Cluster(Alarm) as cluster:
        await cluster.agent("alarm", "anna").call(Alarm.snooze)
        await cluster.advance(299)
        assert cluster.state("alarm", "anna").rings == 0
        await cluster.advance(2)
        assert cluster.state("alarm", "anna").rings == 1


def test_a_period_is_above_zero_and_may_be_a_timedelta():
    assert muster.Every(timedelta(minutes=1), Alarm.ring).period_s == 60
    for period_s in (0, -1, math.nan):
        with pytest.raises(muster.UsageError, match="above 0"):
            muster.Every(period_s, Alarm.ring)


async def test_a_task_that_outlives_its_turn_learns_that_it_cannot_plan(autojump_clock):
    ended = []

    class Late(Alarm):
        @muster.action(exclusive=True)
        async def turn(self) -> None:
            ended.append(self)

    async with Cluster(Late) as cluster:
        await cluster.agent("late", "anna").call(Late.turn)
        with pytest.raises(muster.UsageError, match="its turn has ended"):
            ended[0].plan(0.0, Late.ring)


async def test_a_timer_whose_async_action_a_plain_decorator_hides_is_a_problem(autojump_clock):
    """Its code never runs, so it must not count as done."""
    async with Cluster(Alarm) as cluster:
        await cluster.agent("alarm", "anna").call(Alarm.mail_later)
        await cluster.advance(30)
        [size] = await cluster.states.sizes("alarm")
        assert "has returned a coroutine" in size.trouble
