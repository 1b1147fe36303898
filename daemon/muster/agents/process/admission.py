"""Decides what becomes of a call that has arrived, so that no call runs twice.

The first rule that applies:

1. The same call is open: its caller waits for that answer.
2. It is a ping, or a question about a call that never came: it is answered at once.
3. There is no capacity: it is deferred, and its caller tries again.
4. It is new, and gets no slot yet: it waits in the `SlotQueue`.
5. It has started a step that is still planned: its caller waits for the end of that.
6. The gate or `StepCalls` knows its reply, or that it may have been done: it gets that answer.
7. It is new, and the agent runs it.

A call that repeats a durable turn skips the rules 4 to 6: `DurableTurns` answers it.

A call of a `read_only` action is never recorded. Each attempt is new, also one that is a question.
"""

from __future__ import annotations

from collections.abc import Callable, Container

import msgspec

from muster.agents.process.open_calls import Called, OpenCalls, Respond
from muster.agents.process.slot_queue import SlotQueue
from muster.runtime.agent import Agent
from muster_protocol.agents.gate import CallId
from muster_protocol.agents.link import NEW, PING, AgentCall, CallOutcome, CallReply
from muster_protocol.agents.state import SavedReply
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import UsageError

Recorded = SavedReply | str | None
"""What the gate has recorded of a call, as from `Gate.look_up`. None: the call is new."""


class Admitted(msgspec.Struct):
    """A call has a new request, for which the mailbox has to produce the reply."""

    request: int
    recorded: Recorded


class Admission:
    """Deduplicates the calls to one agent, and sheds load."""

    def __init__(
        self,
        agent: Agent,
        *,
        calls: OpenCalls,
        calls_max: int,
        queue: SlotQueue,
        planned_ids: Container[str],
        look_up: Callable[[CallId], Recorded],
        join_step: Callable[[str, str, int], bool],
        reply_for_step: Callable[[AgentCall], bytes | None],
    ) -> None:
        """`look_up`: as `Gate.look_up`. `join_step`: as in `EventRunner`. `reply_for_step`: as
        `StepCalls.repeated_reply`."""
        self._agent = agent
        self._calls = calls
        self._calls_max = calls_max
        self._queue = queue
        self._planned_ids = planned_ids
        self._look_up = look_up
        self._join_step = join_step
        self._reply_for_step = reply_for_step
        self.waited_s: Callable[[Respond], float] = lambda _: 0.0
        """For how long this caller's call has been in the process."""
        self.repeats_turn: Callable[[AgentCall], bool] | None = None
        """Tells whether a call repeats a durable turn; None if the agent can have none."""

    def admit(self, called: Called, now: float) -> Admitted | None:
        """Apply the rules. None: the caller has its reply, or waits for earlier work."""
        call = called.call
        caller = called.caller
        if self._calls.join(call, caller):
            return None
        if (call.since is not None or call.is_question) and self._is_read_only(call):
            call = msgspec.structs.replace(call, since=None, is_question=False)
        id_ = CallId(call.session, call.request, call.since)
        repeats_turn = self.repeats_turn is not None and self.repeats_turn(call)
        recorded = None if repeats_turn else self._look_up(id_)
        has_answer = isinstance(recorded, SavedReply) and recorded.result is not None
        if call.step is not None and not has_answer and (kept := self._reply_for_step(call)):
            recorded = SavedReply(call.request, 0.0, kept)
        is_new = recorded is None and not repeats_turn
        outcome = self._immediate_outcome(call, caller, is_new=is_new)
        if outcome is not None:
            caller(CallReply(0, encode(outcome)))
            return None
        must_wait = is_new and self._queue.must_wait(called)
        if must_wait and call_id(call) not in self._planned_ids:
            self._queue.hold(called, received_at=now - self.waited_s(caller))
            return None
        request = self._calls.open(id_, caller, call)
        is_retry = call.since is not None
        if is_retry and not has_answer and self._join_step(call_id(call), call.action, request):
            return None
        return Admitted(request, recorded)

    def _immediate_outcome(
        self, call: AgentCall, caller: Respond, *, is_new: bool
    ) -> CallOutcome | None:
        """The reply by rule 2 or 3. The value of a deferral is `CallOutcome.progress`."""
        if call.is_question and is_new and not self._may_take_over(call):
            return NEW
        if call.action == PING:
            return CallOutcome()
        is_late = is_new and 0 < call.defer_after_s < self.waited_s(caller)
        if len(self._calls) >= self._calls_max or (is_late and call.since is None):
            reason = "too many calls wait for this agent"
            return CallOutcome(self._calls.opened, "overload", reason, is_forgotten=True)
        return None

    def _is_read_only(self, call: AgentCall) -> bool:
        try:
            return self._agent.action(call.action).read_only
        except UsageError:  # a reserved action, or running it reports that
            return False

    def _may_take_over(self, call: AgentCall) -> bool:
        """Whether this instance takes a call that a dead one may have done. Each instance has its
        own state, so the action must not lead to a change of it."""
        if not call.if_repeatable:
            return False
        try:
            declared = self._agent.action(call.action)
        except UsageError:  # this instance has another version of the code
            return False
        has_follow_up = self._agent.outcome_of(call.action) or self._agent.is_step(call.action)
        changes_state = declared.exclusive or has_follow_up
        return declared.is_effectful and declared.may_repeat and not changes_state


def call_id(call: AgentCall) -> str:
    return f"{call.session}-{call.request}"
