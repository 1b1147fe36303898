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
import functools
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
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
from muster.runtime.actions import Action, given_arguments, is_one_of
from muster.runtime.agent import Agent, StateInvalid, Tick, action_for_failure
from muster.runtime.directives import (
    ActionFailed,
    ActionSucceeded,
    Asked,
    Cancel,
    Cause,
    Caused,
    RunAction,
    Schedule,
    Started,
    with_cause,
)
from muster.runtime.exclusive import started_turn
from muster.runtime.mailbox import is_refused
from muster_protocol.agents.journal import Journal, digest, retention_of, turn_of
from muster_protocol.agents.planned import CALLED, DURABLE, PlannedAction
from muster_protocol.agents.state import STATE_BYTES_MAX
from muster_protocol.base import features
from muster_protocol.effects import Effect
from muster_protocol.errors import Refused, UsageError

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
        journal: Journal,
        wall: Callable[[], float],
    ) -> None:
        self._agent = agent
        self._entries = agent.own_entries.encoded
        self._state = state
        self._plans = plans
        self._in_flight = in_flight
        self._calls = calls
        self._journal = journal
        self._wall = wall
        self.saves_turns: Callable[[], bool] = lambda: True
        """Tells whether the cluster has `features.DURABLE_TURNS`."""

    def run(
        self, event: Any, cause: Cause | None, now: float, planned: PlannedAction | None = None
    ) -> tuple[tuple[Effect, ...], Exception | None]:
        """Let the agent handle one event. Returns its effects, and the error if it has failed: then
        nothing has changed. `planned`: the action that this event starts."""
        before = self._state.value
        checkpoint = self._plans.checkpoint()
        try:
            effects, started_ids = self._apply(event, cause, now, planned)
            planned_bytes = self._plans.size
            after = self._state.pending(STATE_BYTES_MAX - planned_bytes)
            check_size(self._agent.state, len(after), planned_bytes)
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
            elif isinstance(effect, Cancel):
                self._plans.cancel(effect)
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
        if planned.turn == DURABLE and not declared.durable:
            raise UsageError(f"{declared.name} is no longer durable")
        if declared.is_effectful:
            self._plans.put(self._as_started(planned, given_arguments(params)))
        return declared.is_effectful

    def _as_started(
        self, planned: PlannedAction, params: Mapping[str, Any], *, retention_s: float = 0.0
    ) -> PlannedAction:
        """An `async` action, as it is saved before it begins. `params`: with all defaults, for the
        action that may have to follow a step. `retention_s`: of a durable turn's receipt."""
        if (declared := self._agent.action(planned.timer.action)).durable:
            if not planned.turn:
                self._check_new_turn(declared, planned.id)
            arguments = arguments_digest(declared, params)
            wall = self._wall()
            self._journal.begin(turn_of(planned), arguments, retention_s=retention_s, wall=wall)
            saved = saved_arguments(self._agent, declared.name, params)
            tries = max(1 + declared.retries, planned.failures + 1)
            return replace(planned.step_begun(tries, saved), turn=DURABLE)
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

    def _check_new_turn(self, declared: Action, id_: str) -> None:
        """Errors: Refused if the durable turn with this planned id may not begin now."""
        if not self.saves_turns():
            needed = features.DURABLE_TURNS.cluster_version
            raise Refused("unsupported", f"a durable turn needs cluster version {needed}")
        if not declared.refuse_while_parked:
            return
        handler = action_for_failure(self._agent, declared.name)
        for earlier in self._plans.records():
            if earlier.follows and earlier.timer.action == handler and earlier.id != id_:
                reason = f"an earlier turn has failed, and {handler} has not ended"
                raise Refused("gave-up", f"{reason}: see `muster state show {self._agent.name}`")
            if earlier.turn == DURABLE and earlier.timer.action == declared.name:
                fix = f"continue it with `muster state retry {self._agent.name}`"
                raise Refused("gave-up", f"an earlier turn of {declared.name} is parked: {fix}")

    def _recorded(self, effect: Caused, started_ids: list[str]) -> Caused:
        """Record the action that this effect starts, if it has to survive the death of its host: a
        step, a durable turn, or an `async` action that may be repeated and is a turn, or follows
        from a signal or a schedule. Its id is added to `started_ids`, and to the effect."""
        run = effect.effect
        if not isinstance(run, RunAction):
            return effect
        if (earlier := self._plans.get(run.call_id)) is not None:
            if earlier.turn != CALLED:
                return effect
            self._plans.remove(earlier.id)  # it was interrupted, and its caller has resent it
        is_called = bool(run.call_id) or run.request is not None
        declared = self._agent.action(run.action)
        is_resumable = not is_called and declared.may_repeat and not declared.read_only
        goes_on = is_resumable or declared.durable or self._agent.is_step(run.action)
        if not (goes_on or (declared.exclusive and declared.may_repeat and self.saves_turns())):
            return effect
        planned = self._plans.draft(run.action, run.params, self._wall())
        planned = replace(planned, id=run.call_id or planned.id, gives_up=True)
        if goes_on:
            retention_s = retention_of(planned.id) if is_called else 0.0
            planned = self._as_started(planned, run.params, retention_s=retention_s)
        elif not self._plans.fits(planned := replace(planned.begun(), turn=CALLED)):
            return effect  # its arguments are too large, so only its caller can repeat it
        self._plans.put(planned)
        started_ids.append(planned.id)
        return Caused(dataclasses.replace(run, call_id=planned.id), effect.cause)


def arguments_digest(declared: Action, params: Mapping[str, Any]) -> str:
    """A repeated request must have this in common with the first. Arguments that have their default
    do not count, so that new code may add parameters. Errors: UsageError."""
    given = given_arguments(declared.validate(params, allow_unknown=True))
    digests = {name: digest(value) for name, value in given.items()}
    defaults = _default_digests(declared.params)
    others = {name: each for name, each in digests.items() if defaults.get(name) != each}
    return digest((declared.name, others))


@functools.cache
def _default_digests(params: type[msgspec.Struct]) -> dict[str, str]:
    fields = (each for each in msgspec.structs.fields(params) if callable(each.default_factory))
    return {field.name: digest(field.default_factory()) for field in fields}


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
