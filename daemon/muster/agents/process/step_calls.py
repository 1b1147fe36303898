"""The calls that saved steps of other agents make.

A step that was interrupted makes its calls again, perhaps days later. The gate remembers only the
last minute, and a busy agent's much less. So such a call leaves a receipt in the journal, which is
saved together with its change, or before an action begins that must not begin twice. Any other call
that has failed or changed nothing leaves none. A durable turn has a receipt of its own.

A repeated step's call without a receipt runs only if it is certainly new. It is not if its place
has a receipt with other arguments, or if its receipt could be deleted by now.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from muster.agents.process.open_calls import OpenCalls
from muster.runtime.actions import Action
from muster.runtime.agent import Agent
from muster.runtime.directives import Fail, Reply, RunAction
from muster_protocol.agents.gate import Output
from muster_protocol.agents.journal import Journal
from muster_protocol.agents.link import AgentCall, CallOutcome, failure
from muster_protocol.agents.payloads import Payload
from muster_protocol.agents.streams import ITEMS_LOST
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import OutcomeUnknown, Refused, UsageError


class StepCalls:
    """Writes and reads the receipts of one agent for such calls."""

    def __init__(
        self,
        agent: Agent,
        *,
        journal: Journal,
        calls: OpenCalls,
        knows_turn: Callable[[AgentCall], bool],
        wall: Callable[[], float],
    ) -> None:
        """`knows_turn`: as `DurableTurns.knows`."""
        self._agent = agent
        self._journal = journal
        self._calls = calls
        self._knows_turn = knows_turn
        self._wall = wall

    def repeated_reply(self, call: AgentCall) -> bytes | None:
        """The reply to a call that has run, or may have. None: it is new, or repeats a turn."""
        if (receipt := self._journal.receipt_of_call(call.request_id)) is None:
            reason = self._why_doubtful(call)
            return _unknown(reason) if reason else None
        if not receipt.has_ended:
            return _unknown("it was begun, and its answer is not known")
        reason = "has ended and is saved, but its answer was too large to keep"
        return receipt.outcome or encode(CallOutcome(None, ITEMS_LOST, reason))

    def _why_doubtful(self, call: AgentCall) -> str:
        if call.step is None or not call.step.begun_wall or self._knows_turn(call):
            return ""
        if (declared := self._with_receipts(call.action)) is None:
            return ""
        has_follow_up = self._agent.outcome_of(call.action) or self._agent.is_step(call.action)
        if declared.may_repeat and not (declared.exclusive or has_follow_up):
            return ""
        return self._journal.why_doubtful(call.step, wall=self._wall())

    def record(
        self, results: Iterable[tuple[Reply | Fail | RunAction, Output]], *, has_changed: bool
    ) -> None:
        """Write the receipts for these results of an event. `has_changed`: the agent has."""
        for effect, output in results:
            if effect.request is None or effect.request not in self._calls.of_steps:
                continue
            declared = self._with_receipts(self._calls.target_of(effect.request)[1])
            if declared is not None and not declared.durable:
                self._record(effect, output, *self._calls.of_steps[effect.request], has_changed)

    def _record(
        self,
        effect: Reply | Fail | RunAction,
        output: Output,
        id_: str,
        place: str,
        has_changed: bool,
    ) -> None:
        """An action that may be repeated needs no receipt unless it has changed the agent. A step
        that polls it would otherwise get the same answer in each attempt."""
        has_begun = self._journal.receipt_of_call(id_) is not None
        if isinstance(effect, RunAction) and output.call is not None:
            self._journal.put_call(id_, place, None, wall=self._wall())
        elif isinstance(effect, Reply) and (has_begun or has_changed):
            outcome = b"" if isinstance(effect.value, Payload) else output.effect.outcome
            self._journal.put_call(id_, place, outcome, wall=self._wall())
        elif not (isinstance(effect, Fail) and has_begun):
            return
        elif isinstance(effect.error, Refused) and effect.error.reason == "busy":  # it got no slot
            self._journal.drop_call(id_)
        else:
            self._journal.put_call(id_, place, output.result, wall=self._wall())
        self._agent.own_entries.encoded.commit()

    def _with_receipts(self, action: str) -> Action | None:
        """This action, if its calls can leave receipts."""
        try:
            declared = self._agent.action(action)
        except UsageError:  # a reserved action
            return None
        is_exempt = declared.read_only or (declared.is_stream and not declared.durable)
        return declared if self._agent.own_entries.takes_receipts and not is_exempt else None


def _unknown(reason: str) -> bytes:
    return encode(failure(OutcomeUnknown(reason)))
