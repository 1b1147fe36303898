"""The calls that saved steps of other agents make to actions which are no durable turns.

A step that was interrupted makes its calls again, perhaps hours later. The gate remembers only the
last minute, and a busy agent's much less. So such a call leaves a receipt in the journal, which is
saved together with its change. A call that has failed or changed nothing leaves none.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from muster.agents.process.open_calls import OpenCalls
from muster.runtime.agent import Agent
from muster.runtime.directives import Reply
from muster_protocol.agents.gate import Output
from muster_protocol.agents.journal import Journal
from muster_protocol.agents.link import AgentCall, CallOutcome
from muster_protocol.agents.payloads import Payload
from muster_protocol.agents.state import SavedReply
from muster_protocol.agents.streams import ITEMS_LOST
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import UsageError


class StepCalls:
    """Writes and reads the receipts of one agent for such calls."""

    def __init__(
        self, agent: Agent, *, journal: Journal, calls: OpenCalls, wall: Callable[[], float]
    ) -> None:
        self._agent = agent
        self._journal = journal
        self._calls = calls
        self._wall = wall

    def repeated_reply(self, call: AgentCall, recorded: SavedReply | str | None) -> bytes | None:
        """The reply from this call's receipt. None: it has none, or the gate has a better reply.
        `recorded`: as from `Gate.look_up`."""
        receipt = self._journal.receipt_of_call(call.request_id)
        if receipt is None or (isinstance(recorded, SavedReply) and recorded.result is not None):
            return None
        reason = "has ended and is saved, but its answer was too large to keep"
        return receipt.outcome or encode(CallOutcome(None, ITEMS_LOST, reason))

    def record(self, replies: Iterable[tuple[Reply, Output]], *, has_changed: bool) -> None:
        """Write the receipts for these replies of an event. `has_changed`: the agent has."""
        for reply, output in replies:
            if self._needs_receipt(self._calls.target_of(reply.request)[1], has_changed):
                outcome = b"" if isinstance(reply.value, Payload) else output.effect.outcome
                id_ = self._calls.step_id_of(reply.request)
                self._journal.end_call(id_, outcome, wall=self._wall())
                self._agent.own_entries.encoded.commit()

    def _needs_receipt(self, action: str, has_changed: bool) -> bool:
        """An action that may be repeated needs none unless it has changed the agent. A step that
        polls it would otherwise get the same answer in each attempt."""
        try:
            declared = self._agent.action(action)
        except UsageError:  # a reserved action
            return False
        if declared.read_only or declared.durable or declared.is_stream:
            return False
        is_done_once = declared.is_effectful and not declared.may_repeat
        return (has_changed or is_done_once) and self._agent.own_entries.takes_receipts
