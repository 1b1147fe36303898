"""Runs the events of one agent, and decides what follows from the end of each action.

**Planned actions** (`agents.planned`). One that fails is retried with backoff, perhaps by a
corrected version of the agent. An `async` one has side effects. It is only retried if its author
has allowed `retries`, or if it has not begun. Otherwise, and after the last of its `retries`, an
operator decides.

**Steps** are `async` actions with an entry in `failures`. A called one is planned, too, so that the
agent learns of its failure also if the host dies. If anything interrupts a try, the next start ends
it with an `ActionFailed`, as the host does otherwise.

**An action that ends the process**, or never returns, would do so again at each start, and nobody
could call the agent. So the worker reports to the next start which one it was (`note`). It counts
as a failure.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, Final

from msgspec.structs import replace

from muster.agents.process.durable_turns import DurableTurns
from muster.agents.process.event_checks import (
    EXPECTED_ERRORS,
    after_error,
    after_success,
    encoded_reply,
    traceback_notice,
)
from muster.agents.process.event_traces import run_in_span, run_traced
from muster.agents.process.in_flight import InFlightActions
from muster.agents.process.open_calls import OpenCalls
from muster.agents.process.plans import Plans, may_repeat, tries_of
from muster.agents.process.schedules import Schedules
from muster.agents.process.slot_queue import SlotQueue
from muster.agents.process.transactions import Transactions, action_name
from muster.runtime._arguments import copied
from muster.runtime.actions import (
    PureActionInvalid,
    SerializationError,
    given_arguments,
    is_one_of,
    is_transient,
)
from muster.runtime.agent import Agent, Tick
from muster.runtime.directives import (
    ActionFailed,
    ActionSucceeded,
    Asked,
    Cause,
    Caused,
    Fail,
    Invoke,
    Reply,
    RunAction,
    TurnResult,
    call_id_of,
    cause_of,
)
from muster.runtime.mailbox import TimerHeap
from muster_protocol.agents import values
from muster_protocol.agents.call_failures import BrokenTurn, CallFailed, is_answer
from muster_protocol.agents.link import failure
from muster_protocol.agents.planned import (
    BACKOFF_MAX_S,
    CALLED,
    DURABLE,
    Interrupted,
    PlannedAction,
)
from muster_protocol.effects import DeadlineReached, Effect
from muster_protocol.errors import Refused, UsageError

SLOT_RETRY_INTERVAL_S: Final = 0.1
"""How long a planned action waits if too many `async` ones are in flight."""

ActionEnded = ActionSucceeded | ActionFailed


class EventRunner:
    """Turns each event of one agent into a transaction, and its result into the next plan."""

    def __init__(
        self,
        agent: Agent,
        *,
        transactions: Transactions,
        timers: TimerHeap,
        plans: Plans,
        schedules: Schedules,
        in_flight: InFlightActions,
        queue: SlotQueue,
        calls: OpenCalls,
        turns: DurableTurns,
        wall: Callable[[], float],
    ) -> None:
        self._agent = agent
        self._entries = agent.own_entries.encoded
        self._transactions = transactions
        self._run_action = functools.partial(run_in_span, transactions, agent)
        self._timers = timers
        self._plans = plans
        self._schedules = schedules
        self._in_flight = in_flight
        self._queue = queue
        self._calls = calls
        self._turns = turns
        self._wall = wall
        self.note: Callable[[str, str], object] = lambda *_: None
        """Gets the action that each event begins, as in `StartAgent.ended_in`, or "", and its name.
        """
        self._step_callers: dict[str, int] = {}
        """The requests that wait for a further try of a step, by its id."""
        self._ticks: dict[str, Tick] = {}
        """The schedule that has started each planned action, by its id. That of an `async` action
        without a record is its `token`."""

    def handle(self, event: Any, now: float) -> tuple[Effect, ...]:
        """Run one event, or for a `DeadlineReached`, all that are due."""
        if not isinstance(event, DeadlineReached):
            return self._run(event, cause_of(event), now)
        effects: tuple[Effect, ...] = ()
        for scheduled, cause in self._timers.pop_due(now):
            if self._is_blocked:  # it stays due
                self._plans.postpone(scheduled, 0.0, cause, now)
            else:
                effects += self._run(scheduled, cause, now)
        deadline = self._agent.deadline
        if deadline is not None and deadline <= now and not self._is_blocked:
            effects += self._run(event, None, now)
        return effects

    @property
    def _is_blocked(self) -> bool:
        """Further events wait for the next save, or for the end of a turn."""
        return self._entries.is_save_full or self._in_flight.has_turn

    def join_step(self, call_id: str, action: str, request: int) -> bool:
        """Let a repeated call wait for its step, if that has gone on without it, perhaps after the
        death of its host. Returns False if there is no such step."""
        planned = self._plans.get(call_id)
        if planned is None or planned.timer.action != action or planned.turn:
            return False
        self._step_callers[planned.id] = request
        return True

    def caller_of(self, run: RunAction) -> int | None:
        """The request that this action answers, perhaps with a further try."""
        return self._step_callers.get(run.call_id, run.request)

    # --- events -------------------------------------------------------------------------------

    def _run(self, event: Any, cause: Cause | None, now: float) -> tuple[Effect, ...]:
        return run_traced(self._dispatch, self._agent.name, event, cause, now)

    def _dispatch(self, event: Any, cause: Cause | None, now: float) -> tuple[Effect, ...]:
        self.note(self._crash_id(event), action_name(self._agent, event))
        if isinstance(event, PlannedAction):
            return self._run_planned(event, cause, now)
        if isinstance(event, ActionEnded):
            return self._action_ended(event, cause, now)
        return self._run_plain(event, cause, now)

    def _crash_id(self, event: Any) -> str:
        """The action that would be repeated if this event ended the process."""
        if isinstance(event, Tick):
            return self._agent.every(event).action.name
        return event.id if isinstance(event, PlannedAction) else call_id_of(event)

    def _run_plain(self, event: Any, cause: Cause | None, now: float) -> tuple[Effect, ...]:
        """Run an event that belongs to no planned action. It is not retried."""
        effects, error = self._run_action(event, cause, now)
        if isinstance(event, Tick):
            if self._agent.every(event).action.is_effectful and error is None:
                effects = tuple([self._started_by(event, effect) for effect in effects])
            else:
                self._schedules.record_result(event, error)
            if error is not None:  # its next run is due all the same
                self._plans.schedule(self._agent.next_tick(event, now), cause, now)
        if error is None:
            return effects
        return after_error(error, event.request if isinstance(event, Asked) else None)

    def _started_by(self, tick: Tick, effect: Effect) -> Effect:
        """If this effect starts the action of a schedule, let its end count for that schedule."""
        if not (isinstance(effect, Caused) and isinstance(run := effect.effect, RunAction)):
            return effect
        if not run.call_id:
            return Caused(dataclasses.replace(run, token=tick), effect.cause)
        self._ticks = {id_: each for id_, each in self._ticks.items() if id_ in self._plans}
        self._ticks[run.call_id] = tick
        return effect

    def _record_result(self, event: ActionEnded, error: Exception | None) -> None:
        """If a schedule has started this `async` action, count its result."""
        tick = self._ticks.get(event.call_id, event.token)
        if isinstance(tick, Tick) and self._agent.every(tick).action.name == event.action:
            self._schedules.record_result(tick, error)

    def _run_planned(
        self, planned: PlannedAction, cause: Cause | None, now: float
    ) -> tuple[Effect, ...]:
        """Run a planned action that is due, or retry it later."""
        if not self._plans.is_current(planned):
            return ()  # somebody has decided about it meanwhile
        action = planned.timer.action
        if planned.has_begun:  # a step that was interrupted
            unknown = planned.interruption()
            return self._run(ActionFailed(action, unknown, call_id=planned.id), cause, now)
        if self._queue.planned_must_wait(action, now):
            self._plans.postpone(planned, SLOT_RETRY_INTERVAL_S, cause, now)
            return ()
        invoke = Invoke(action, copied(planned.timer.params), planned.id)
        effects, error = self._run_action(invoke, cause, now, planned)
        if error is None:
            return effects
        if planned.turn == DURABLE:
            changed = BrokenTurn("steps-changed", failure(error).why)
            return self._run(ActionFailed(action, changed, call_id=planned.id), cause, now)
        self._plans.retry_later(planned, failure(error).why, now)
        return after_error(error, None)

    # --- the end of an `async` action ---------------------------------------------------------

    def _action_ended(
        self, event: ActionEnded, cause: Cause | None, now: float
    ) -> tuple[Effect, ...]:
        planned = self._plans.get(event.call_id)
        was_reset = planned is None and event.call_id in self._in_flight
        self._in_flight.untrack(event.call_id)
        if planned is not None and planned.turn == DURABLE:
            return self._attempt_ended(planned, event, cause, now)
        if planned is not None and planned.turn == CALLED:  # its caller learns of this end
            self._plans.remove(planned.id)
            planned = None
        request = self._step_callers.pop(event.call_id, event.request)
        event = dataclasses.replace(event, request=request)
        if was_reset:  # the agent has a new state: only a caller learns of this end
            return _answer(event, self._calls)
        if isinstance(event, ActionSucceeded) and isinstance(event.result, TurnResult):
            return self._commit_turn(planned, event, cause, now)
        if isinstance(event, ActionSucceeded):
            self._record_result(event, None)
            return self._succeeded(planned, event, cause, now)
        if planned is None:
            self._record_result(event, event.error)
            return self._run_plain(event, cause, now)
        if self._agent.is_step(event.action):
            return self._step_failed(planned, event, cause, now)
        return self._failed(planned, event, cause, now)

    def _attempt_ended(
        self, planned: PlannedAction, event: ActionEnded, cause: Cause | None, now: float
    ) -> tuple[Effect, ...]:
        """The action of `failures` runs at once, before any call that waits for the turn."""
        effects = self._turns.ended(planned, event, cause, now)
        after = self._plans.get(planned.id)
        if after is None or not after.is_open:
            self._record_result(event, event.error if isinstance(event, ActionFailed) else None)
        return effects if after is None or after.turn else effects + self._run(after, cause, now)

    def _commit_turn(
        self, planned: PlannedAction | None, event: ActionSucceeded, cause: Cause | None, now: float
    ) -> tuple[Effect, ...]:
        """A turn has returned. If its changes cannot be saved, it has failed."""
        self._plans.remove(event.call_id)
        effects, error = self._transactions.run(event, cause, now)
        if error is None or planned is None:
            self._record_result(event, error)
        if error is None:
            return effects
        if planned is None:
            return after_error(error, event.request)
        self._plans.put(planned)
        # This is no refusal: the turn may have had effects outside.
        unsaved = PureActionInvalid(f"its changes cannot be saved: {error}")
        failed = ActionFailed(event.action, unsaved, request=event.request, call_id=event.call_id)
        end = self._step_failed if self._agent.is_step(event.action) else self._failed
        return end(planned, failed, cause, now)

    def _succeeded(
        self, planned: PlannedAction | None, event: ActionSucceeded, cause: Cause | None, now: float
    ) -> tuple[Effect, ...]:
        """An `async` action was done. Its result becomes a planned action, that of `outcomes`. So
        it is not lost if that fails, unless it is too large to be saved."""
        try:
            follow_up = self._follow_up(event)
        except Exception as invalid:  # noqa: BLE001 (the user's result may be anything)
            if planned is not None:
                self._outcome_lost(planned, invalid, now)
            return after_success(event, invalid)
        if follow_up is None:
            self._plans.remove(event.call_id)
        effects, error = self._run_action(event, cause, now, follow_up)
        if error is None:
            return effects
        if isinstance(error, SerializationError) and self._agent.action(event.action).read_only:
            return after_error(error, event.request)  # its outcome is known: nothing has changed
        if follow_up is not None and self._plans.fits(follow_up):
            self._plans.retry_later(follow_up, failure(error).why, now)
        elif follow_up is not None and planned is not None:
            self._outcome_lost(planned, error, now)
        return after_success(event, error)

    def _follow_up(self, event: ActionSucceeded) -> PlannedAction | None:
        """The action that gets this result. Errors: any, if it cannot take it."""
        outcome = self._agent.outcome_of(event.action)
        if outcome is None:
            return None
        result = outcome.validate({} if event.result is None else event.result, allow_unknown=True)
        params = given_arguments(result)
        values.encoded(params, "the result")
        follow_up = self._plans.draft(outcome.name, params, self._wall())
        id_ = event.call_id or follow_up.id
        return replace(follow_up, id=id_, next_wall=follow_up.due_wall, follows=True)

    def _failed(
        self, planned: PlannedAction, event: ActionFailed, cause: Cause | None, now: float
    ) -> tuple[Effect, ...]:
        """A try of a planned `async` action has failed."""
        if event.attempts and planned.tries:
            event = dataclasses.replace(event, attempts=planned.failures + 1)
            may_help = is_transient(event.error, self._agent.action(event.action).retry_on)
            if may_help and event.attempts < planned.tries:  # the agent learns only of the last
                self._plans.retry_later(planned, failure(event.error).why, now)
                return ()
        self._record_result(event, event.error)
        effects, error = self._transactions.run(event, cause, now)
        if error is not None:
            effects = after_error(error, None)
        is_refusal = is_answer(event.error)
        compensates = self._agent.is_for_failures(self._agent.action(event.action))
        has_refused = is_refusal and event.attempts > 0 and not compensates
        handles_failures = type(self._agent).handle_failure is not Agent.handle_failure
        if error is None and (has_refused or handles_failures or planned.gives_up):
            self._plans.remove(planned.id)
        elif isinstance(event.error, CallFailed) and planned.tries and not compensates:
            # Another try could repeat the calls that have succeeded, so an operator decides.
            last = replace(planned, tries=planned.failures + 1)
            self._plans.put(last.failed(failure(event.error).why, wall=self._wall()))
        elif event.attempts:
            self._outcome_lost(planned, event.error, now)
        else:  # it has not begun: too many others are in flight
            self._plans.reschedule(planned.again(self._wall() + SLOT_RETRY_INTERVAL_S), cause, now)
        return effects

    def _step_failed(
        self, planned: PlannedAction, event: ActionFailed, cause: Cause | None, now: float
    ) -> tuple[Effect, ...]:
        """A try of a step has failed. Its caller waits for the last one."""
        self._record_result(event, event.error)
        if event.attempts:
            tries = planned.failures + 1
            event = dataclasses.replace(event, attempts=tries, params=planned.timer.params)
        successor = self._after_try(planned, event)
        if successor.timer.action == event.action and event.request is not None:
            self._step_callers[planned.id] = event.request
            event = dataclasses.replace(event, request=None)
        if self._plans.fits(successor):
            self._plans.reschedule(successor, cause, now)
        else:  # what is saved stays, and counts as interrupted
            self._plans.postpone(planned, BACKOFF_MAX_S, cause, now)
        effects = Agent.handle_failure(self._agent, event, now=now)
        if is_one_of(event.error, EXPECTED_ERRORS):
            return effects
        return (*effects, traceback_notice(event.error))

    def _after_try(self, planned: PlannedAction, failed: ActionFailed) -> PlannedAction:
        """The next try of a step, or after the last one, the action of `failures` in its place. So
        that is retried until it is done."""
        wall = self._wall()
        reason = failure(failed.error).why
        # A deployment may have changed the limit since this try has begun.
        planned = planned.limited_to(tries_of(self._agent, failed.action))
        if not failed.attempts:  # it has not begun: too many others are in flight
            return planned.again(wall + SLOT_RETRY_INTERVAL_S)
        is_final = failed.is_last or isinstance(failed.error, Refused | UsageError)
        if is_final or failed.attempts >= planned.tries:
            handler = self._agent.after_failure(failed)
            follow_up = self._plans.draft(handler.action, handler.params, wall)
            return replace(follow_up, id=planned.id, next_wall=wall, follows=True)
        if isinstance(failed.error, Interrupted):
            return planned.failed(reason, wall=wall, backoff_s=0.0)
        backoff_s = self._agent.action(failed.action).backoff.longest_s(planned.failures)
        return planned.failed(reason, wall=wall, backoff_s=backoff_s)

    def _outcome_lost(self, planned: PlannedAction, error: Exception, now: float) -> None:
        """A planned `async` action has ended, and its outcome cannot be saved."""
        if may_repeat(self._agent, planned) and not self._agent.is_step(planned.timer.action):
            self._plans.retry_later(planned, failure(error).why, now)
        else:
            self._plans.put(planned.unknown(failure(error).why))


def _answer(event: ActionEnded, calls: OpenCalls) -> tuple[Effect, ...]:
    if event.request is None:
        return ()
    if isinstance(event, ActionSucceeded):
        try:
            return (encoded_reply(Reply(event.request, event.result), calls),)
        except Exception as invalid:  # noqa: BLE001 (the user's result may be anything)
            return after_success(event, invalid)
    return (Fail(event.request, event.error),)
