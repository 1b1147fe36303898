"""The calls that every agent answers, whatever its code: those of `muster state`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec

from muster.agents.process.durable_turns import DurableTurns
from muster.agents.process.encoded_state import EncodedState
from muster.agents.process.outbox import Answer
from muster.agents.process.plans import Plans
from muster.runtime.agent import Agent
from muster.runtime.directives import Fail, Reply
from muster_protocol.agents.gate import Gate
from muster_protocol.agents.planned import FORGET, MIGRATE, RESET, RETRY
from muster_protocol.effects import Effect
from muster_protocol.errors import Refused, UsageError

OPERATOR_ACTIONS: Final = frozenset((RETRY, FORGET, RESET, MIGRATE))

Effects = tuple[Effect, ...]


class OperatorCalls:
    """Retries or deletes the plans of one agent, resets it, and converts its entries."""

    def __init__(
        self,
        agent: Agent,
        gate: Gate,
        *,
        state: EncodedState,
        blank: bytes,
        plans: Plans,
        turns: DurableTurns,
        gated: Callable[[Effects], Effects],
        wall: Callable[[], float],
    ) -> None:
        """`blank`: the initial state. `gated`: passes effects and changes to the gate."""
        self._agent = agent
        self._gate = gate
        self._entries = agent.own_entries.encoded
        self._state = state
        self._blank = blank
        self._plans = plans
        self._turns = turns
        self._gated = gated
        self._wall = wall

    def run(self, action: str, params: dict[str, Any], request: int, now: float) -> Effects:
        """Run one of the `OPERATOR_ACTIONS`. Returns the effects that may leave now."""
        if action == MIGRATE:
            return self._run_migration(params, request)
        if action == RESET:
            return self._gated((Reply(request), *self.reset(now, keeps_receipts=False)))
        turns = self._turns.planned()
        answer = self._run_decision(action, params, request, now)
        return self._gated((answer, *self._turns.drop(turns)))

    def reset(self, now: float, *, keeps_receipts: bool) -> Effects:
        """Give the agent its initial state, without entries and planned actions. Without its
        receipt, a repeated request would run again. Parked turns stay with the receipts, because
        they may have paid."""
        turns = self._turns.planned()
        self._state.restore(self._blank)
        self._plans.rebuild([turn.saved() for turn in turns if keeps_receipts], now)
        answers = self._turns.drop(turns)
        if keeps_receipts:
            self._entries.forget_visible()
        else:
            self._entries.forget()
        return answers

    def _run_decision(
        self, action: str, params: dict[str, Any], request: int, now: float
    ) -> Answer:
        """An operator has decided about planned actions."""
        try:
            ids = msgspec.convert(params.get("ids"), list[str])
            self._plans.decide(ids, is_again=action == RETRY, now=now)
        except msgspec.ValidationError as error:
            return Fail(request, UsageError(f"{action} takes a list of ids: {error}"))
        except Refused as refused:
            return Fail(request, refused)
        return Reply(request)

    def _run_migration(self, params: dict[str, Any], request: int) -> Effects:
        """Convert the next entries. The state was converted when the agent woke, but the store may
        have refused that save. Then the reply waits for another one."""
        newest, _ = self._gate.newest_and_saved
        if params.get("code") != newest.code:
            refused = Refused("conflict", "its host still runs another version")
            return self._gated((Fail(request, refused),))
        try:
            last = self._agent.own_entries.convert_after(str(params.get("after", "")))
        except Exception as error:  # noqa: BLE001 (the user's types may raise anything)
            self._entries.undo()
            return self._gated((Fail(request, error),))
        self._entries.commit()
        saves = () if self._gate.has_saved_code else self._gate.save_anew(wall=self._wall())
        return (*saves, *self._gated((Reply(request, last),)))
