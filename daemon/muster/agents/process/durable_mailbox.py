"""The machine between a durable agent and its driver. A call changes the agent's state exactly
once, and nothing leaves the agent before the state that it may reveal is saved.

    call ─▶ Admission ─▶ EventRunner ─▶ Transactions ─▶ the agent
               │            ▲                │
               │   timers, signals,          ▼ effects, new state
               │   ends of actions          Gate ─▶ Save ─▶ the store
               │                             │ saved
               ▼                             ▼
           OpenCalls ◀── answers ────────────┴─▶ signals, `async` actions

`MailboxParts` connects the parts, and lists their invariants. `DurableMailbox` does what concerns
all. It passes the results of each event to the gate, holds back events while the next save is full,
and rolls all parts back to the last saved state if the store refuses a save. The agent's host uses
the parts directly.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterable
from typing import Any, Final

from muster.agents.process.admission import call_id
from muster.agents.process.agent_problems import AgentProblems
from muster.agents.process.durable_turns import SaveStep, StopsSoon
from muster.agents.process.event_runner import SLOT_RETRY_INTERVAL_S, ActionEnded
from muster.agents.process.large_values import LargeValues
from muster.agents.process.mailbox_parts import MailboxParts
from muster.agents.process.open_calls import CALLS_MAX, OVERLOADED, Called, SendAnswer
from muster.agents.process.operator_calls import OPERATOR_ACTIONS, OperatorCalls
from muster.agents.process.outbox import bare_effect, failure_reply, repeated_reply
from muster.agents.process.slot_queue import QueueCheck
from muster.runtime.agent import Agent
from muster.runtime.directives import Asked, Fail, Forget, Invoke, RunAction, Started
from muster.runtime.tracing import as_cause
from muster_protocol.agents.entries import SaveBegins
from muster_protocol.agents.gate import Gate
from muster_protocol.agents.journal import turn_of
from muster_protocol.agents.linger import Linger, LingerEnds
from muster_protocol.agents.link import (
    AgentCall,
    CallOutcome,
    CallReply,
    NotHere,
    trace_of,
)
from muster_protocol.agents.model_bytes import has_bytes
from muster_protocol.agents.ownership import Alone, NotSaved, Saved
from muster_protocol.agents.planned import (
    DURABLE,
    FORGET,
    RESET,
    RETRY,
    PlannedAction,
)
from muster_protocol.agents.state import SavedTimer
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import DeadlineReached, Effect, Notify, earliest
from muster_protocol.errors import RemoteError, UsageError
from muster_protocol.types import Severity

REFUSED_SAVE_BACKOFF_S: Final = 1.0
"""After the store has refused a save, planned actions wait for this time. Otherwise, each refusal
would run them again at once."""

CRASH_BACKOFF_S: Final = 64.0
"""After an action has ended the process, all that is planned waits for this time, and the agent
takes calls. Meanwhile, the failure is saved. After 60 s, an agent's earlier crashes no longer count
(`scheduler.instances`), so it is not given up, however many planned actions crash it."""

EARLY_S: Final = 1.0
"""A timer may fire a little early by the wall clock."""

ALONE_NOTICE: Final = {"text": "no quorum: its answers leave before they are saved"}

_EVEN_IF_FULL: Final = Saved, NotSaved, DeadlineReached
"""The events that are handled while the next save is full."""

_OF_TURNS: Final = SaveStep, StopsSoon, DeadlineReached
"""The events that an open durable turn may need."""


class DurableMailbox(MailboxParts):
    """The open calls and the saved state of one agent."""

    def __init__(
        self,
        agent: Agent,
        gate: Gate,
        timers: tuple[SavedTimer, ...],
        *,
        blank: bytes | None = None,
        wall: Callable[[], float],
        large: LargeValues | None = None,
    ) -> None:
        """`timers`: the saved ones. `blank`: the initial state of each agent of this class; None if
        this one has it now. The agent must have its saved state already."""
        super().__init__(
            agent, gate, timers, blank=blank, wall=wall, large=large, calls_max=CALLS_MAX
        )
        self._operator = OperatorCalls(
            agent,
            gate,
            state=self._state,
            blank=self._blank,
            plans=self.plans,
            turns=self.turns,
            gated=self._gated,
            wall=wall,
        )
        self._problems = AgentProblems(
            agent,
            state=self._state,
            plans=self.plans,
            timers=self._timers,
            held_until=self._held_until,
        )
        self.is_draining = False
        """Its shard stops, so `turns.is_paused` may hold calls of `async` actions back."""
        self.linger = Linger()
        self.is_closing = False
        """Answer new calls with `NotHere`, so that their callers look for the agent's next host."""
        self.over: dict[tuple[str, int], bool] = {}
        """Calls that were abandoned while they waited in front of an agent of this process. If such
        a call comes again, somebody waits for it."""
        self._backoff_until = 0.0
        """No planned action runs before this time."""
        self._backlog: collections.deque[Any] = collections.deque()
        """Events for which the next save has no capacity."""
        self._has_unsaved_plans = False
        """The store does not know yet what the agent has learned since a refused save: an action
        may have been done."""

    # --- status -------------------------------------------------------------------------------

    @property
    def timers(self) -> int:
        """How many events are scheduled."""
        return len(self._timers)

    @property
    def deadline(self) -> float | None:
        if self._entries.hidden and (waiting := self._waiting_turn) is not None:
            due_at = max(waiting.due_wall - self.plans.wall_time(0.0), self._backoff_until)
            return None if self._entries.is_save_full else due_at
        due = self._backoff_until if self._has_unsaved_plans else self._next_due()
        if due is None or self._entries.is_save_full or self.turn.holds_timers:
            return None  # the end of the save, or of the turn, comes first
        return max(due, self._backoff_until)

    def _next_due(self) -> float | None:
        due = earliest(self._timers.next_due, self.agent.deadline)
        if self._entries.hidden and (expiry := self._receipts_due_wall) is not None:
            return earliest(due, expiry - self.plans.wall_time(0.0))
        return due

    @property
    def _receipts_due_wall(self) -> float | None:
        """An agent that is alone deletes none: that would fill a save which cannot begin."""
        return None if self.gate.is_alone else self._journal.due_wall

    @property
    def _waiting_turn(self) -> PlannedAction | None:
        """The durable turn that is between two attempts. Until its end, no other timer fires."""
        return None if self.turn.action else self.plans.open_turn

    @property
    def due_wall(self) -> float | None:
        """The wall time at which something is due."""
        deadline = self.deadline
        return None if deadline is None else self.plans.wall_time(deadline)

    @property
    def problem(self) -> str:
        """The agent's problem, for operators; "" if all is well."""
        return self._problems.worst

    def _held_until(self) -> float | None:
        until = self.plans.wall_time(self._backoff_until)
        return None if self._wall() >= until or self._next_due() is None else until

    @property
    def is_idle(self) -> bool:
        """The agent can go to sleep: all is saved, nobody waits for a reply, and no problem would
        be forgotten."""
        return self.gate.is_settled and not (
            self.calls
            or not self.queue.is_empty
            or self.in_flight.has_planned
            or self.plans.open_turn
            or self._problems.lasting
        )

    # --- for the agent's host -----------------------------------------------------------------

    def own_id(self, call_id: str) -> str:
        """The id from which those of an action's calls to other agents are derived. All actions of
        a chain have the same `call_id`, and each makes calls of its own."""
        planned = self.plans.get(call_id)
        if planned is not None and planned.turn == DURABLE:  # its caller may have chosen the id
            return f"{self._journal.origin(turn_of(planned))}/{planned.own_id}"
        return call_id if planned is None else planned.own_id

    def end(self) -> None:
        """The agent has ended. Its callers retry the open calls, and the agent's next run knows
        which of them were done."""
        self.gate.is_paused = False  # so the timer of a save that lingers does not begin it
        for event in self._backlog:
            if isinstance(event, Called):
                event.caller(NotHere(0))
        self.release_waiting()
        self.in_flight.close()
        self.calls.drop_all()

    def release_waiting(self) -> None:
        """The agent stops. Callers that wait for a turn or a slot look for its next host."""
        self.turn.close()
        self.queue.close()

    def drop_waiting(self, session: str, request: int) -> bool:
        """Drop a call that waits for a turn or a slot. Returns False if there is no such call."""
        return self.turn.drop(session, request) | self.queue.drop(session, request)

    # --- events -------------------------------------------------------------------------------

    def handle(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        """Handle one event. Returns the effects that may leave now."""
        if isinstance(event, LingerEnds):
            return self._resume_saving(max(now, event.at))  # a timer may fire a little early
        if isinstance(event, QueueCheck):
            self.queue.check(event, now)
            effects: tuple[Effect, ...] = ()
        elif self._entries.is_save_full and not isinstance(event, _EVEN_IF_FULL):
            self._add_to_backlog(event)
            return self.gate.save(wall=self._wall())
        else:
            effects = self._dispatch(event, now)
        while not self._entries.is_save_full:
            if waiting := self.turn.pop() or (() if self.queue.is_empty else self.queue.pop()):
                for each in waiting:
                    effects += self._dispatch(each, now)
            elif self._backlog:
                effects += self._dispatch(self._backlog.popleft(), now)
            else:
                break
        effects += self._resume_saving(now)
        return effects if self.queue.is_empty else effects + self.queue.timer(now)

    def _add_to_backlog(self, event: Any) -> None:
        """Hold an event back until the next save has capacity for what it may change."""
        if len(self._backlog) < CALLS_MAX or isinstance(event, ActionEnded | SaveStep):
            self._backlog.append(event)
        elif isinstance(event, Called):
            event.caller(CallReply(0, encode(OVERLOADED)))

    def _dispatch(self, event: Any, now: float) -> tuple[Effect, ...]:
        if isinstance(event, _OF_TURNS) and (effects := self._run_turn(event, now)) is not None:
            return effects
        if self.turn.blocks(event):
            self.turn.hold(event)
            if isinstance(event, Called):
                self._large.keep_while(event.call, self.turn.holds)
            return ()
        clock_change = self.plans.follow_clock(now)
        if clock_change is not None:
            self.gate.clock_was_set(clock_change)
        if isinstance(event, Called):
            self.linger.called(now)
            self._entries.is_save_pending = self.gate.is_paused or not self.gate.is_settled
            return self._receive_call(event, now)
        if isinstance(event, Saved):
            self.gate.is_paused = True
            released = self.gate.done(event.revision, wall=self._wall(), is_alone=event.is_alone)
            self.linger.save_ended(sum(isinstance(effect, SendAnswer) for effect in released), now)
            return released if clock_change is None else (*released, *self._gated(()))
        if isinstance(event, Alone):
            return (
                Notify("agent.alone", Severity.WARNING, ALONE_NOTICE),
                *self.gate.continue_alone(),
            )
        if isinstance(event, NotSaved):
            return self._roll_back(event.why, now)
        if isinstance(event, ActionEnded):
            self.in_flight.count_end(event)
            self.calls.mark_done(event.request)
        if isinstance(event, Started):
            if self.plans.ended_in:
                self._backoff_until = now + CRASH_BACKOFF_S
            self.plans.resume(now, is_start=True)
        return self._run(event, now)

    def _run_turn(self, event: Any, now: float) -> tuple[Effect, ...] | None:
        """Handle an event of the open durable turn, which never waits for it. None: it is none."""
        if isinstance(event, SaveStep):
            return self._gated(self.turns.put_step(event))
        if isinstance(event, StopsSoon):
            if self.turn.action:
                self.turns.spare_attempt()
            return self._gated(())
        if (waiting := self._waiting_turn) is None:
            if self._entries.hidden and not self.turn.action:
                self._expire_receipts()
            return None
        if (due := self.deadline) is None or now < due:
            return ()
        if (clock_change := self.plans.follow_clock(now)) is not None:
            self.gate.clock_was_set(clock_change)
        effects = () if self.turns.is_paused() else self._run(waiting, now)
        if self.plans.is_current(waiting):  # it has got no slot
            self._backoff_until = now + SLOT_RETRY_INTERVAL_S
        return effects

    def _expire_receipts(self) -> None:
        due = self._receipts_due_wall
        if due is not None and due <= self._wall() + EARLY_S and not self._entries.is_save_full:
            self._journal.expire(self._wall())
            self._entries.commit()

    def _run(self, event: Any, now: float) -> tuple[Effect, ...]:
        """Let the agent handle an event, and pass the results to the gate."""
        effects = self.runner.handle(event, now)
        others = [effect for effect in effects if not isinstance(bare_effect(effect), Forget)]
        if len(others) < len(effects):
            others += self._operator.reset(now, keeps_receipts=True)
        return self._gated(others)

    # --- calls --------------------------------------------------------------------------------

    def _receive_call(self, called: Called, now: float) -> tuple[Effect, ...]:
        call = called.call
        if self.is_closing or self.over.pop((call.session, call.request), False):
            called.caller(NotHere(0))
            return ()
        if self.is_draining and self._is_held_back(call):
            called.caller(NotHere(0))
            return ()
        admitted = self.admission.admit(called, now)
        if admitted is None:
            if self.queue.holds(call):
                self._large.keep_while(call, self.queue.holds)
            return ()
        if admitted.recorded is None:
            return self._run_call(call, admitted.request, now)
        # A repeated answer also waits in the gate: what it reveals may not be saved yet.
        return self._gated((SendAnswer(admitted.request, repeated_reply(admitted.recorded)),))

    def _is_held_back(self, call: AgentCall) -> bool:
        is_async = self.in_flight.group_of(call.action) is not None
        return is_async and self.turns.is_paused() and not self.calls.is_open(call)

    def _run_call(self, call: AgentCall, request: int, now: float) -> tuple[Effect, ...]:
        if (cycle := self.turn.cycle(call)) is not None:
            return self._gated((Fail(request, cycle),))
        try:
            params: Any = self._large.arguments(call, self.agent, now)
            if isinstance(params, CallOutcome):
                return self._gated((SendAnswer(request, encode(params)),))
            if call.is_text:
                declared = self.agent.action(call.action)
                params = declared.validate(params, allow_unknown=False, is_text=True)
            elif call.is_json and call.action not in (RETRY, FORGET, RESET):
                params = self._from_json(call.action, params)
        except (UsageError, RemoteError) as error:
            return self._gated((SendAnswer(request, failure_reply(error)),))
        if call.action in OPERATOR_ACTIONS:
            return self._operator.run(call.action, params, request, now)
        cause = as_cause(trace_of(call), call.trace_context)
        if call.action not in self.turns.names:
            return self._run(Asked(request, Invoke(call.action, params, call_id(call)), cause), now)
        if (answers := self.turns.admit(call, params, request)) is not None:
            return self._gated(answers)
        invoke = Invoke(call.action, params, self._journal.call_id(call))
        effects = self._run(Asked(request, invoke, cause), now)
        self.turns.join(call, request)
        for repeat in self.turn.pop_repeats():
            effects += self._dispatch(repeat, now)
        return effects

    def _from_json(self, action: str, params: dict[str, Any]) -> Any:
        """The arguments, with the base64 in their models decoded. Errors: UsageError."""
        declared = self.agent.action(action)
        if not has_bytes(declared.params):
            return params
        return declared.validate(params, allow_unknown=False, is_json=True)

    # --- saves --------------------------------------------------------------------------------

    def _gated(self, effects: Iterable[Effect]) -> tuple[Effect, ...]:
        self._has_unsaved_plans = False
        return self._outbox.gated(effects)

    def _resume_saving(self, now: float) -> tuple[Effect, ...]:
        """Let the next save begin, unless it should wait for more callers."""
        if not self.gate.is_paused:
            return ()
        until = self.linger.until(is_awaited=self.gate.is_awaited)
        if now < until and not (self.is_closing or self._entries.is_save_full):
            return () if self.gate.is_settled else self.linger.timer(until)
        has_deferred_work = self._entries.deferred and not self._entries.is_save_full
        effects = self._dispatch(SaveBegins(), now) if has_deferred_work else ()
        self.gate.is_paused = False
        return effects + self.gate.save(wall=self._wall())

    def _roll_back(self, reason: str, now: float) -> tuple[Effect, ...]:
        """The store has refused a save: go back to the last saved state. `reason`: the reason."""
        saved, outputs = self.gate.refused()
        dropped = [bare_effect(output.effect) for output in outputs]
        self._state.restore(saved.state or self._blank)
        for effect in dropped:
            if isinstance(effect, RunAction):
                self.in_flight.cancel(effect)
            elif isinstance(effect, SaveStep):
                effect.ended.set()  # its attempt tries again
        self._backoff_until = now + REFUSED_SAVE_BACKOFF_S
        self.plans.rebuild(saved.timers, now)
        never_begun = self.turns.rolled_back(now)
        self._has_unsaved_plans = (*self.plans.saved(), *self._journal.timers()) != saved.timers
        effects: list[Effect] = [Notify("agent.not-saved", Severity.ERROR, {"reason": reason})]
        asked = [each.request for each in dropped if isinstance(each, SendAnswer | RunAction)]
        for request in dict.fromkeys((*asked, *never_begun)):
            if request is not None and request in self.calls:
                outcome = self._outbox.unsaved_reply(
                    request, reason, has_begun=request not in never_begun
                )
                effects.append(SendAnswer(request, outcome))
        return tuple(effects)
