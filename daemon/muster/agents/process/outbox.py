"""Passes the results of an agent's event to its gate: the effects, the encoded replies, and the
state that has to be saved before they leave."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from muster.agents.process.durable_turns import durable_actions
from muster.agents.process.encoded_state import EncodedState
from muster.agents.process.event_traces import with_tracebacks
from muster.agents.process.large_values import LargeValues
from muster.agents.process.open_calls import OpenCalls, SendAnswer
from muster.agents.process.plans import Plans
from muster.agents.process.step_calls import StepCalls
from muster.runtime.agent import Agent
from muster.runtime.directives import Caused, Fail, Reply, RunAction
from muster_protocol.agents.gate import Gate, Output
from muster_protocol.agents.journal import Journal
from muster_protocol.agents.link import (
    CallOutcome,
    failure,
)
from muster_protocol.agents.payloads import Payload
from muster_protocol.agents.planned import (
    CALLED,
)
from muster_protocol.agents.state import SavedReply, SavedTimer
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import Effect, Notify
from muster_protocol.errors import OutcomeUnknown

REASON_LENGTH_MAX: Final = 10_000
"""Characters of an error in a reply. An error may quote all of a large value."""

Answer = Reply | Fail


class Outbox:
    """Decides how the gate records each call of one agent."""

    def __init__(
        self,
        agent: Agent,
        gate: Gate,
        *,
        state: EncodedState,
        blank: bytes,
        plans: Plans,
        journal: Journal,
        calls: OpenCalls,
        step_calls: StepCalls,
        large: LargeValues,
        wall: Callable[[], float],
    ) -> None:
        """`blank`: the initial state of each agent of this class."""
        self._agent = agent
        self._gate = gate
        self._entries = agent.own_entries.encoded
        self._state = state
        self._blank = blank
        self._plans = plans
        self._journal = journal
        self._calls = calls
        self._step_calls = step_calls
        self._large = large
        self._wall = wall

    def gated(self, effects: Iterable[Effect]) -> tuple[Effect, ...]:
        """Pass the effects to the gate, with the state and the plans as they are now. Log lines
        need not wait. Only the first answer to a call counts, and only if the call is open."""
        notices = []
        outputs = []
        answered: set[int] = set()
        for_steps: list[tuple[Answer | RunAction, Output]] = []
        of_steps = self._calls.of_steps
        for effect in effects:
            bare = effect.effect if isinstance(effect, Caused) else effect  # inline, for speed
            if isinstance(bare, Notify):
                notices.append(effect)
            elif not isinstance(bare, Answer):
                outputs.append(self._effect_output(effect, bare))
                if of_steps and isinstance(bare, RunAction):
                    for_steps.append((bare, outputs[-1]))
            elif bare.request in self._calls and bare.request not in answered:
                answered.add(bare.request)
                outputs.append(self._answer_output(bare))
                if of_steps:
                    for_steps.append((bare, outputs[-1]))
        state, timers = self._to_save()
        if for_steps and not self._gate.is_alone:  # receipts would fill a save that cannot begin
            self._step_calls.record(for_steps, has_changed=self._gate.is_changed_by(state, timers))
            state, timers = self._to_save()
        return (*notices, *self._gate.handled(state, timers, outputs, wall=self._wall()))

    def _to_save(self) -> tuple[bytes, tuple[SavedTimer, ...]]:
        timers = self._plans.saved()
        if hidden := self._entries.hidden:
            timers += self._journal.timers()
        # A new agent with a key is not in the store, and one that has ended leaves it.
        state = self._state.value
        is_blank = state == self._blank and self._agent.keyed and len(self._entries) == len(hidden)
        return b"" if is_blank else state, timers

    def _answer_output(self, reply: Answer) -> Output:
        """A reply, with the call under which the gate records it."""
        if isinstance(reply, Fail):
            outcome = failure_reply(reply.error)
            sent = with_tracebacks(outcome, self._agent.name, reply.error)
            return Output(
                SendAnswer(reply.request, sent), self._calls.id_of(reply.request), outcome
            )
        if isinstance(reply.value, Payload):
            agent, action = self._calls.target_of(reply.request)
            declared = self._agent.action(action)
            as_blob = self._calls.takes_blobs(reply.request)
            outcome = encode(self._large.reply(agent, declared, reply.value, as_blob=as_blob))
        else:
            outcome = encode(CallOutcome(reply.value))
        send = SendAnswer(reply.request, outcome)
        if reply.is_kept:
            return Output(send, self._calls.id_of(reply.request), outcome)
        return Output(send)

    def _effect_output(self, effect: Effect, bare: Effect) -> Output:
        """Any other effect. The gate records a call that starts what must not start twice."""
        if not isinstance(bare, RunAction) or bare.request is None:
            return Output(effect)
        # A step goes on by itself, so its call must not begin it again. A durable turn's receipt
        # sees to that.
        declared = self._agent.action(bare.action)
        planned = self._plans.get(bare.call_id)
        may_repeat = declared.may_repeat and (planned is None or planned.turn == CALLED)
        is_recorded = not (may_repeat or declared.durable)
        return Output(effect, self._calls.id_of(bare.request) if is_recorded else None)

    def unsaved_reply(self, request: int, reason: str, *, has_begun: bool) -> bytes:
        """The reply to a call whose save was refused. `has_begun`: if it is a durable turn."""
        if has_begun and self._calls.target_of(request)[1] in durable_actions(type(self._agent)):
            return failure_reply(OutcomeUnknown(f"the turn goes on once it can be saved: {reason}"))
        recorded = self._gate.look_up(self._calls.id_of(request))
        if recorded is not None:
            return repeated_reply(recorded)
        if self._calls.is_done(request):
            return failure_reply(OutcomeUnknown("it was done, and its answer could not be saved"))
        return encode(CallOutcome(refusal="not-saved", why=reason, is_forgotten=True))


def bare_effect(effect: Effect) -> Effect:
    """The effect without its cause."""
    return effect.effect if isinstance(effect, Caused) else effect


def repeated_reply(recorded: SavedReply | str) -> bytes:
    """The reply to a repeated call. `recorded`: as from `Gate.look_up`."""
    if isinstance(recorded, str):
        return failure_reply(OutcomeUnknown(recorded))
    if recorded.result is None:
        return failure_reply(OutcomeUnknown("it was begun, and its answer is not known"))
    return recorded.result


def failure_reply(error: Exception) -> bytes:
    outcome = failure(error)
    return encode(msgspec.structs.replace(outcome, why=outcome.why[:REASON_LENGTH_MAX]))
