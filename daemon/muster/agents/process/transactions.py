"""Runs one event of an agent as a transaction over its state, its entries and its plans.

If the event fails, or its results could not be saved, all three are rolled back. So half of a
change is never saved.

An `async` action that has to survive the death of its host is recorded in the transaction that asks
for it. So the record is saved before the action begins.

The agent's code is the user's. An error in it must not end the other calls, so this is one of the
few places that catch every exception. The caller gets the error, and the log its traceback.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from muster.agents.process.encoded_state import EncodedState
from muster.agents.process.event_checks import (
    EXPECTED_ERRORS,
    check_not_refused,
    checked,
    in_action,
    traceback_notice,
)
from muster.agents.process.in_flight import InFlightActions
from muster.agents.process.open_calls import OpenCalls
from muster.agents.process.plans import Plans, limit_of, may_repeat, tries_of
from muster.runtime._capacity import check_size
from muster.runtime._saved_form import saved_arguments
from muster.runtime.actions import given_arguments, is_one_of
from muster.runtime.agent import Agent, StateInvalid, Tick
from muster.runtime.directives import (
    ActionFailed,
    ActionSucceeded,
    Asked,
    Cause,
    Caused,
    RunAction,
    Schedule,
    Started,
    with_cause,
)
from muster.runtime.exclusive import started_turn
from muster.runtime.mailbox import is_refused
from muster_protocol.agents.planned import PlannedAction
from muster_protocol.agents.state import STATE_BYTES_MAX
from muster_protocol.effects import Effect
from muster_protocol.errors import Refused

_WithReply = Asked | ActionSucceeded


class Transactions:
    """Lets one agent handle events, each atomically. It has no state between events."""

    def __init__(
        self,
        agent: Agent,
        calls: OpenCalls,
        *,
        state: EncodedState,
        plans: Plans,
        in_flight: InFlightActions,
        wall: Callable[[], float],
    ) -> None:
        self._agent = agent
        self._entries = agent.own_entries.encoded
        self._state = state
        self._plans = plans
        self._in_flight = in_flight
        self._calls = calls
        self._wall = wall

    def run(
        self, event: Any, cause: Cause | None, now: float, planned: PlannedAction | None = None
    ) -> tuple[tuple[Effect, ...], Exception | None]:
        """Let the agent handle one event. Returns its effects, and the error if it has failed: then
        nothing has changed. `planned`: the action that this event starts."""
        before = self._state.value
        checkpoint = self._plans.checkpoint()
        try:
            effects, started_ids = self._apply(event, cause, now, planned)
            after = self._state.pending(STATE_BYTES_MAX - self._plans.size)
            check_size(self._agent.state, len(after), self._plans.size)
            changed_entries, _ = self._entries.event_changes
            if changed_entries:
                self._check_entries()
        except Exception as error:
            if isinstance(event, Started) and isinstance(error, StateInvalid):
                raise  # as if it had saved nothing, it would do the wrong thing
            self._state.restore(before)
            self._plans.roll_back(checkpoint)
            self._entries.undo()
            return (), in_action(error, action_name(self._agent, event))
        for effect in effects:
            if isinstance(effect.effect, RunAction):
                self._in_flight.count_start(effect.effect)
        has_changed = after != before or changed_entries
        if has_changed and is_refused(effects, _answered_request(event)):
            self._state.restore(before)
            self._entries.undo()
            return effects, None
        self._entries.commit()
        self._state.commit(after)
        if started_ids:
            self._in_flight.track(started_ids)
        if isinstance(event, ActionFailed) and not is_one_of(event.error, EXPECTED_ERRORS):
            return (*effects, traceback_notice(event.error)), None
        return effects, None

    def _apply(
        self, event: Any, cause: Cause | None, now: float, planned: PlannedAction | None
    ) -> tuple[tuple[Caused, ...], list[str]]:
        """Call the agent, and change its plans. Returns the effects, and the ids of the planned
        `async` actions that they start. Errors: any."""
        started_ids = []
        if planned is not None and self._start(planned):
            started_ids.append(planned.id)
        others = []
        for effect in self._agent.handle(event, now=now):
            if isinstance(effect, Schedule):
                self._plans.schedule(effect, cause, now)
            else:
                others.append(effect)
        effects = tuple([checked(each, self._calls) for each in with_cause(tuple(others), cause)])
        started_turn(self._agent, effects)  # refuses a second one
        if planned is not None and planned.follows:
            check_not_refused(effects)
        if planned is not None and not started_ids:
            self._plans.remove(planned.id)
        return tuple([self._recorded(effect, started_ids) for effect in effects]), started_ids

    def _check_entries(self) -> None:
        """Errors: Refused if the entries that the event has changed cannot be saved."""
        if reason := self._agent.own_entries.why_not:
            raise Refused("unsupported", reason)
        if reason := self._entries.why_too_large:
            raise Refused("too-large", reason)

    def _start(self, planned: PlannedAction) -> bool:
        """A planned action begins. Returns whether it stays planned until its end: an `async` one
        does. Errors: UsageError if this version of the agent cannot run it."""
        declared = self._agent.action(planned.timer.action)
        params = declared.validate(planned.timer.params, allow_unknown=True)
        if declared.is_effectful:
            self._plans.put(self._as_started(planned, given_arguments(params)))
        return declared.is_effectful

    def _as_started(self, planned: PlannedAction, params: Mapping[str, Any]) -> PlannedAction:
        """An `async` action, as it is saved before it begins. `params`: with all defaults, for the
        action that may have to follow a step."""
        if self._agent.is_step(planned.timer.action):
            saved = saved_arguments(self._agent, planned.timer.action, params)
            return planned.step_begun(tries_of(self._agent, planned.timer.action), saved)
        if not may_repeat(self._agent, planned):
            return replace(planned, tries=0).begun()
        if tries := limit_of(self._agent, planned):  # so this try also counts if the host dies
            begun = replace(planned.limited_to(tries), has_begun=True)
            if self._plans.fits(begun):
                return begun
        return replace(planned, tries=0) if planned.tries else planned

    def _recorded(self, effect: Caused, started_ids: list[str]) -> Caused:
        """Record the action that this effect starts, if it has to survive the death of its host: a
        step, or an `async` action that follows from a signal or a schedule and may be repeated. Its
        id is added to `started_ids`, and to the effect."""
        run = effect.effect
        if not isinstance(run, RunAction) or run.call_id in self._plans:
            return effect
        is_called = bool(run.call_id) or run.request is not None
        declared = self._agent.action(run.action)
        is_resumable = not is_called and declared.may_repeat and not declared.read_only
        if not (is_resumable or self._agent.is_step(run.action)):
            return effect
        planned = self._plans.draft(run.action, run.params, self._wall())
        planned = replace(planned, id=run.call_id or planned.id, gives_up=True)
        self._plans.put(self._as_started(planned, run.params))
        started_ids.append(planned.id)
        return Caused(dataclasses.replace(run, call_id=planned.id), effect.cause)


def action_name(agent: Agent, event: Any) -> str:
    """The name of the action that this event begins or ends; "" for a signal."""
    if isinstance(event, Asked):
        return getattr(event.command, "action", "")
    if isinstance(event, Tick):
        return agent.every(event).action.name
    with_action = getattr(event, "timer", event)  # a `PlannedAction` has the name in its timer
    return getattr(with_action, "action", "")


def _answered_request(event: Any) -> int | None:
    """The request to which the end of this event is the reply."""
    return event.request if isinstance(event, _WithReply) else None
