"""All that one agent has planned, until each outcome is known. It is saved with the state.

A planned action (`agents.planned`) has two forms here: its record, which is saved, and a timer,
which is not. One that is in flight, or whose outcome is unknown, has only the record. A timer whose
record was replaced or removed is stale, and does nothing (`is_current`).

The next host rebuilds the timers from the saved records. So does this one after a refused save, or
if somebody has set the clock.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Any

from msgspec.structs import replace

from muster.agents.process.encoded_state import EncodedState
from muster.agents.process.schedules import Schedules
from muster.client._spans import CONTEXT
from muster.runtime._saved_form import saved_arguments
from muster.runtime.actions import PureActionInvalid
from muster.runtime.agent import Agent, Tick
from muster.runtime.directives import Cancel, Cause, Invoke, Schedule
from muster.runtime.mailbox import TimerHeap
from muster.runtime.tracing import TRACE
from muster_protocol.agents import values
from muster_protocol.agents.planned import (
    BACKOFF_MAX_S,
    CALLED,
    DURABLE,
    ENDED,
    INTERRUPTED,
    PlannedAction,
    PlannedActions,
    after_clock_change,
    opened,
    plan,
    planned_in,
    problem,
)
from muster_protocol.agents.state import CLOCK_CHANGE_S, STATE_BYTES_MAX, SavedState, SavedTimer
from muster_protocol.errors import Refused, UsageError

ChangeTimers = Callable[[tuple[SavedTimer, ...]], tuple[SavedTimer, ...]]

Checkpoint = tuple[list[Any], dict[int, SavedTimer]]
"""Those of the timers and of the schedules."""


class Plans:
    """The planned actions of one agent. Only this class sets timers."""

    def __init__(
        self,
        agent: Agent,
        *,
        saved: Iterable[SavedTimer],
        timers: TimerHeap,
        schedules: Schedules,
        state: EncodedState,
        in_flight: Container[str],
        wall: Callable[[], float],
    ) -> None:
        """`saved`: they get timers in `resume`. `state`: plans share its size limit. `in_flight`:
        the ids of the planned actions that run now."""
        self._agent = agent
        self._timers = timers
        self._schedules = schedules
        self._state = state
        self._in_flight = in_flight
        self._wall = wall
        self.ended_in = ""
        """The action in which its last process has ended. The first `resume` consumes it."""
        self._actions = PlannedActions()
        self._loaded: list[SavedTimer] = []
        """Saved actions that wait for `resume`."""
        self._clock_offset: float | None = None
        """The wall clock minus the clock of the events, when the last one came."""
        self._load(saved)

    def __contains__(self, id_: object) -> bool:
        return id_ in self._actions

    def get(self, id_: str) -> PlannedAction | None:
        """The record with this id."""
        return self._actions.get(id_)

    def records(self) -> Iterable[PlannedAction]:
        """All records."""
        return self._actions.values()

    @property
    def open_turn(self) -> PlannedAction | None:
        """The durable turn that runs, or waits for its next attempt."""
        return self._actions.open_turn

    def is_current(self, planned: PlannedAction) -> bool:
        """Whether the timer with this event still counts."""
        return self._actions.get(planned.id) is planned

    def saved(self) -> tuple[SavedTimer, ...]:
        """All that is planned, as it is saved. Traces are left out if they do not fit."""
        if not self._actions:
            return tuple(self._schedules.saved())
        free = STATE_BYTES_MAX - len(self._state.value) - self.size
        actions = self._actions.saved(
            free_bytes=free if self._agent.own_entries.stores_traces else 0
        )
        return (*self._schedules.saved(), *actions)

    @property
    def size(self) -> int:
        """The bytes of `saved`, without traces."""
        return self._actions.size + self._schedules.size

    def fits(self, planned: PlannedAction) -> bool:
        """Whether this can be saved, in place of the record with the same id. An agent whose state
        is too large can change nothing any more."""
        former = self._actions.get(planned.id)
        growth = planned.size - (former.size if former else 0)
        return len(self._state.value) + self.size + growth <= STATE_BYTES_MAX

    @property
    def problem(self) -> str:
        """The worst problem of an action, for operators; "" if there is none."""
        return problem((*self._actions.values(), *self._schedules.failing()))

    @property
    def lasting_problem(self) -> str:
        """The same without parked turns, whose problem a shard remembers while they sleep."""
        others = (planned for planned in self._actions.values() if not planned.is_parked)
        return problem((*others, *self._schedules.failing()))

    # --- changes ------------------------------------------------------------------------------

    def schedule(self, effect: Schedule, cause: Cause | None, now: float) -> None:
        """Carry out a `Schedule` of the agent. Its record has the wall time, because another host
        may have to run it. Errors: any, if it cannot be saved."""
        event = effect.event
        if isinstance(event, Tick):
            self._timers.add(self._schedules.next_run(event, effect.delay_s, now), cause, now)
            return
        due_wall = self._wall() + effect.delay_s
        if not isinstance(event, Invoke):
            raise UsageError(f"only an Invoke can be scheduled here, not a {type(event).__name__}")
        try:
            self._agent.action(event.action).validate(event.params, allow_unknown=True)
        except UsageError as error:  # a mistake of the agent, not of its caller
            raise PureActionInvalid(str(error)) from error
        values.encoded(event.params, f"the plan of {event.action}")
        planned = self.draft(event.action, event.params, due_wall)
        self._timers.add(Schedule(planned, effect.delay_s), cause, now)
        self.put(planned)

    def cancel(self, effect: Cancel) -> None:
        """Carry out a `Cancel` of the agent. Whatever may have had an effect stays."""
        for planned in list(self._actions.values()):
            is_waiting = not (planned.has_begun or planned.turn or planned.id in self._in_flight)
            is_of_action = planned.timer.action == effect.action and not planned.follows
            if is_waiting and is_of_action and effect.match(planned.timer.params):
                self.remove(planned.id)
        self._timers.remove(lambda due: isinstance(due, PlannedAction) and not self.is_current(due))

    def draft(self, action: str, params: Mapping[str, Any], due_wall: float) -> PlannedAction:
        """A new record with an unused id. It is not stored yet."""
        saved = saved_arguments(self._agent, action, params)
        planned = plan(self._agent.name, action, saved, due_wall, self._actions)
        return planned.in_trace(TRACE.get(), CONTEXT.get())

    def put(self, planned: PlannedAction) -> None:
        """Store a record, without a timer."""
        self._actions[planned.id] = planned

    def remove(self, id_: str) -> None:
        """Remove the record with this id, if there is one."""
        self._actions.pop(id_, None)

    def reschedule(self, planned: PlannedAction, cause: Cause | None, now: float) -> None:
        """Store a new record of an action that was planned before. Set its timer, unless it has no
        try left."""
        self.put(planned)
        if not planned.is_used_up:
            self.postpone(planned, planned.due_wall - self._wall(), cause, now)

    def postpone(
        self, event: PlannedAction | Tick, delay_s: float, cause: Cause | None, now: float
    ) -> None:
        """Set the timer of this event again. Nothing that is saved changes."""
        self._timers.requeue(Schedule(event, delay_s), cause, now)

    def retry_later(self, planned: PlannedAction, reason: str, now: float) -> None:
        """An action has failed: retry it after its backoff, if it has a try left."""
        backoff_s = None
        if tries := limit_of(self._agent, planned):
            planned = planned.limited_to(tries)
            backoff = self._agent.action(planned.timer.action).backoff
            backoff_s = 0.0 if reason == INTERRUPTED else backoff.longest_s(planned.failures)
        else:
            planned = replace(planned, tries=0)  # an earlier version may have had a limit
        retry = planned.failed(reason, wall=self._wall(), backoff_s=backoff_s)
        self.put(retry)
        if len(self._state.value) + self.size <= STATE_BYTES_MAX:
            self.reschedule(retry, None, now)
            return
        # There is no space to record the failure: save the action as if it was never tried.
        retry = replace(planned, failures=0, has_begun=False, next_wall=0.0, tries=0)
        self.put(retry)
        self.postpone(retry, BACKOFF_MAX_S, None, now)

    def decide(self, ids: Iterable[str], *, is_again: bool, now: float) -> None:
        """An operator has decided about these actions: retry them, or forget them. Errors: Refused,
        which changes nothing."""
        ids = list(dict.fromkeys(ids))
        waiting = [id_ for id_ in ids if id_ in self._actions and id_ not in self._in_flight]
        if is_again and waiting:
            ids = waiting  # others have begun or ended by themselves meanwhile
        for id_ in ids:
            if id_ not in self._actions:
                raise Refused("not-found", f"nothing is planned with the id {id_}")
            if id_ in self._in_flight:
                raise Refused("busy", f"{id_} is under way")
        for id_ in ids:
            planned = self._actions.pop(id_)
            if is_again:
                self.reschedule(planned.retried(self._wall()), None, now)

    def checkpoint(self) -> Checkpoint:
        """An event begins. Only the newest checkpoint can be rolled back to."""
        self._actions.begin()
        return self._timers.checkpoint(), self._schedules.checkpoint()

    def roll_back(self, checkpoint: Checkpoint) -> None:
        """Undo all changes of the event."""
        timers, next_runs = checkpoint
        self._timers.roll_back(timers)
        self._schedules.roll_back(next_runs)
        self._actions.undo()

    # --- recovery -----------------------------------------------------------------------------

    def wall_time(self, at: float) -> float:
        """The wall time for a time on the clock of the events."""
        return at + (self._clock_offset or 0.0)

    def follow_clock(self, now: float) -> ChangeTimers | None:
        """If somebody has set the wall clock since the last event, keep all that is planned due
        after the same delay. Returns how saved timers have to change then."""
        offset = self._wall() - now
        before = self._clock_offset
        self._clock_offset = offset
        if before is None or abs(offset - before) < CLOCK_CHANGE_S:
            return None
        change = functools.partial(
            after_clock_change, self._agent.name, was=now + before, wall=now + offset
        )
        self.rebuild(change(self.saved()), now)
        return change

    def rebuild(self, saved: Iterable[SavedTimer], now: float) -> None:
        """Replace all that is planned with these saved timers."""
        self._timers.clear()
        self._actions = PlannedActions()
        self._load(saved)
        self.resume(now, is_start=False)
        for tick in self._agent.first_ticks(now):
            self.schedule(tick, None, now)

    def _load(self, saved: Iterable[SavedTimer]) -> None:
        timers = list(saved)
        self._schedules.load(timers)
        self._loaded = [timer for timer in timers if not timer.period_s]

    def resume(self, now: float, *, is_start: bool) -> None:
        """Set timers for the saved actions. The agent sets those of its `schedules` when it starts.
        `is_start`: retry at once all that have failed before, and have a try left. This may be a
        corrected version, unless an action has ended the process."""
        ended_in = self.ended_in
        self.ended_in = ""
        self._schedules.record_crash(ended_in)
        loaded = self._loaded
        self._loaded = []
        for timer in loaded:
            planned = opened(self._agent.name, timer)
            if planned.id in self._actions:  # an earlier release may have saved two equal ones
                planned = self.draft(timer.action, timer.params, timer.due_wall)
            is_step = planned.turn == DURABLE or self._agent.is_step(planned.timer.action)
            is_kept = planned.is_parked or (planned.is_used_up and not is_step)
            if planned.id in self._in_flight or is_kept:
                self.put(planned)
            elif planned.turn == CALLED:
                self.put(planned.parked(INTERRUPTED))
            elif planned.has_begun and is_step:  # `EventRunner` ends this try when it is due
                reason = planned.why if planned.is_unknown else INTERRUPTED
                reason = ENDED if planned.id == ended_in else reason
                self.reschedule(replace(planned, why=reason), None, now)
            elif planned.has_begun and not may_repeat(self._agent, planned):
                self.put(planned.unknown(planned.why or INTERRUPTED))
            elif planned.id == ended_in:
                self.retry_later(planned, ENDED, now)
            elif planned.has_begun and planned.tries:
                self.retry_later(planned, INTERRUPTED, now)
            else:
                at = planned.next_wall
                if is_start and not ended_in and not is_step:
                    at = min(at, self._wall())
                self.reschedule(planned.again(at), None, now)


def may_repeat(agent: Agent, planned: PlannedAction) -> bool:
    """Whether it is safe to run this action again if it may have been done."""
    try:
        declared = agent.action(planned.timer.action)
    except UsageError:
        return False
    return declared.may_repeat or agent.is_for_failures(declared) or not declared.is_effectful


def limit_of(agent: Agent, planned: PlannedAction) -> int:
    """After how many tries this action waits for an operator; 0 if it declares no `retries`. A step
    never does: it has to go on until it begins, so that the action of `failures` can follow."""
    try:
        declared = agent.action(planned.timer.action)
    except UsageError:
        return 0
    has_limit = declared.has_own_retries and not agent.is_step(declared.name)
    return 1 + declared.retries if has_limit else 0


def may_have_begun(agent: Agent, saved: SavedState) -> list[SavedTimer]:
    """The planned actions that the last host may have started after this save. An `async` one that
    may be repeated without a limit starts without a save, and so does any that may be repeated
    under an earlier release. Other services know it by its id."""
    timers = [
        planned.timer
        for planned in sorted(planned_in(agent.name, saved), key=lambda each: each.due_wall)
        if may_repeat(agent, planned) and agent.action(planned.timer.action).is_effectful
    ]
    return timers[: agent.async_actions_max]


def tries_of(agent: Agent, step: str) -> int:
    """How many tries a step has."""
    declared = agent.action(step)
    return 1 + declared.retries if declared.may_repeat else 1
