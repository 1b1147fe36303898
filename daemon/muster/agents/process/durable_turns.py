"""The durable turns of one agent: who waits for them, and what follows from each attempt.

A turn is a planned action (`agents.planned`) with a journal (`agents.journal`). Both are saved
before it begins, so the turn needs neither its caller nor its host.

    an attempt ends ─▶ it has returned, or refused without an effect ─▶ its receipt has the outcome
                    ├▶ its agent stops ─▶ it runs again, and this attempt does not count
                    ├▶ it has failed ─▶ it runs again after its backoff
                    └▶ no attempt is left, or none can help ─▶ it is parked, or `failures` runs

**Repeated calls.** Each call has a request of its own in `OpenCalls`, and any number of them may
wait for one turn. The journal, not the gate, knows whether a call is new.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
import trio
from msgspec.structs import replace

from muster.agents.process.event_checks import EXPECTED_ERRORS, traceback_notice
from muster.agents.process.event_traces import with_tracebacks
from muster.agents.process.open_calls import OpenCalls, SendAnswer
from muster.agents.process.plans import Plans
from muster.agents.process.transactions import Transactions, arguments_digest
from muster.agents.process.turn_feed import Reader, TurnFeed
from muster.base.world import Clock
from muster.runtime._saved_steps import Paused, StepLog, is_own_refusal
from muster.runtime.actions import is_one_of
from muster.runtime.agent import Agent
from muster.runtime.asyncio_actions import in_trio
from muster.runtime.directives import ActionFailed, ActionSucceeded, Cause, Fail, Reply, TurnResult
from muster_protocol.agents import payloads, streams
from muster_protocol.agents.call_failures import BrokenTurn, Unsavable
from muster_protocol.agents.entries import TooLarge
from muster_protocol.agents.journal import (
    STEP_CALL_RETENTION_S,
    Journal,
    SavedStep,
    digest_as_sent,
    retention_of,
    turn_of,
    turn_of_call,
)
from muster_protocol.agents.link import AgentCall, CallOutcome, failure
from muster_protocol.agents.payloads import Payload
from muster_protocol.agents.planned import DURABLE, Interrupted, PlannedAction
from muster_protocol.base.wire.framing import CannotEncode, encode
from muster_protocol.effects import Effect
from muster_protocol.errors import OutcomeUnknown, Refused, UsageError

SAVE_RETRY_INTERVAL_S: Final = 1.0
"""How often a step is saved again while the store is full. Its attempt's timeout bounds that."""

ERROR_CHARS_MAX: Final = 2_000
NAMES_MAX: Final = 40
"""How much of the last error, and how many steps of each state, a parked turn reports."""

Effects = tuple[Effect, ...]

PARKED: Final = (
    "The turn is parked: continue it with `muster state retry`, because a new request would "
    "repeat its steps"
)


class SaveStep(Effect):
    """An event for the mailbox, and then the effect that the gate releases after the save."""

    def __init__(self, log: StepLog, name: str, step: SavedStep) -> None:
        self.log = log
        self.name = name
        self.step = step
        self.is_saved = False
        self.error: Exception | None = None
        self.ended = trio.Event()

    def saved(self) -> None:
        self.is_saved = True
        self.ended.set()


class StopsSoon:
    """An event: the agent is about to stop, so the attempt that runs may be cut off."""


class _SavingLog(StepLog):
    """The steps of one attempt. They go to the agent's own entries, not to the turn's copy."""

    turns: DurableTurns
    clock: Clock

    @property
    def is_paused(self) -> bool:
        return self.turns.is_paused()

    def wall(self) -> float:
        return self.clock.wall()

    async def save(self, name: str, saved: SavedStep) -> None:
        await in_trio(self._save, name, saved, cleans_up=False)

    async def _save(self, name: str, saved: SavedStep) -> None:
        while True:
            event = SaveStep(self, name, saved)
            if not self.turns.tell(event):
                raise Paused("its agent has ended")
            await event.ended.wait()
            if event.error is not None:
                raise event.error
            if event.is_saved:
                return
            await self.clock.sleep(SAVE_RETRY_INTERVAL_S)


def durable_actions(kind: type[Agent]) -> frozenset[str]:
    """The names of the durable turns of an agent's class."""
    return frozenset(name for name, each in kind.method_actions.items() if each.durable)


class DurableTurns:
    """Changes the plans and the journal of one agent, and answers the callers of its turns."""

    def __init__(
        self,
        agent: Agent,
        *,
        journal: Journal,
        transactions: Transactions,
        plans: Plans,
        calls: OpenCalls,
        wall: Callable[[], float],
    ) -> None:
        self.names = durable_actions(type(agent))
        self._agent = agent
        self._entries = agent.own_entries.encoded
        self._journal = journal
        self._transactions = transactions
        self._plans = plans
        self._calls = calls
        self._wall = wall
        self.tell: Callable[[SaveStep], bool] = lambda _: False
        """Passes an event to the mailbox."""
        self.reader_of: Callable[[AgentCall], Reader | None] = lambda _: None
        self.is_paused: Callable[[], bool] = lambda: False
        """Whether no `async` action and no step may start, because the agent is about to stop."""
        self._callers: dict[str, list[int]] = {}
        """The requests that wait for each turn, by its planned id."""
        self._feeds: dict[str, TurnFeed] = {}
        self._log: StepLog | None = None
        """That of the attempt that runs."""
        self._answered = ""
        """The turn whose last attempt has ended with its answer, so that a rerun only replays."""

    # --- calls --------------------------------------------------------------------------------

    def knows(self, call: AgentCall) -> bool:
        """Whether this call repeats a turn that is planned, or has ended."""
        if call.action not in self.names:
            return False
        receipt = self._journal.receipt(turn_of_call(id_ := self._journal.call_id(call)))
        return self._called(id_) is not None or (receipt is not None and receipt.has_ended)

    def admit(self, call: AgentCall, params: Any, request: int) -> Effects | None:
        """Answer a call, or let it wait for its turn. None: it is new, and `join` follows its
        start."""
        id_ = self._journal.call_id(call)
        receipt = self._journal.receipt(turn := turn_of_call(id_))
        try:
            declared = self._agent.action(call.action)
            declared.validate(params, allow_unknown=False)
            arguments = arguments_digest(declared, params)
            sent = digest_as_sent(call)
            if receipt is None and id_ not in self._plans:
                # The event that starts the turn commits this receipt, or undoes it.
                kept_s = STEP_CALL_RETENTION_S if call.step else retention_of(id_)
                place = call.step.place if call.step else ""
                self._journal.begin(
                    turn, arguments, retention_s=kept_s, wall=self._wall(), sent=sent, place=place
                )
            elif receipt and receipt.arguments != arguments and receipt.sent != sent:
                reason = "this request id belongs to a call with another action or other arguments"
                raise Refused("request-reused", reason)
        except (Refused, UsageError) as error:
            return (SendAnswer(request, encode(failure(error))),)
        planned = self._called(id_)
        if planned is not None and not planned.is_parked:
            return self.join(call, request)
        if receipt is not None and receipt.outcome:
            if (reader := self.reader_of(call)) is not None:
                reader.extend(receipt.items)
            return (SendAnswer(request, receipt.outcome),)
        if planned is not None:
            return (SendAnswer(request, encode(failure(Refused("gave-up", planned.why)))),)
        if receipt is not None and receipt.has_ended:
            reason = "has ended and is saved, but its answer was too large to keep"
            return (SendAnswer(request, encode(CallOutcome(None, streams.ITEMS_LOST, reason))),)
        return None

    def join(self, call: AgentCall, request: int) -> Effects:
        """Let a call wait for its turn, if that has begun. Earlier calls that nobody awaits any
        more give up their places."""
        if self._called(id_ := self._journal.call_id(call)) is None:
            return ()
        if (reader := self.reader_of(call)) is not None:
            self.feed(id_).add(reader)
        earlier = self._callers.get(id_, [])
        self._callers[id_] = [*filter(self._calls.is_awaited, earlier), request]
        left = streams.broken("its caller has left").outcome
        return tuple(SendAnswer(each, left) for each in earlier if each not in self._callers[id_])

    def _called(self, id_: str) -> PlannedAction | None:
        """The turn of the call with this id. The action of `failures` has the same id."""
        planned = self._plans.get(id_)
        return planned if planned and planned.turn == DURABLE and not planned.follows else None

    # --- attempts -----------------------------------------------------------------------------

    def feed(self, id_: str) -> TurnFeed:
        """The items of the turn with this planned id."""
        return self._feeds.setdefault(id_, TurnFeed())

    def begin_attempt(self, id_: str, clock: Clock) -> StepLog:
        """The start of an attempt is saved, and it runs now."""
        planned = self._plans.get(id_)
        assert planned is not None, "nothing removes a turn while it runs"
        turn = turn_of(planned)
        self._log = log = _SavingLog(self._journal.origin(turn), turn, self._journal.steps(turn))
        log.turns = self
        log.clock = clock
        self._answered = ""
        return log

    def put_step(self, event: SaveStep) -> Effects:
        """Record the start or the end of a step. The effect must wait for the save."""
        try:
            if event.log is not self._log:
                raise TooLarge("its attempt has ended")
            self._journal.put_step(event.log.turn, event.name, event.step)
        except TooLarge as error:
            reason = str(error).replace(f"\x01step/{event.log.turn}/", "")
            event.error = BrokenTurn("gave-up", f"step {event.name} cannot be saved: {reason}")
            event.ended.set()
            return ()
        self._entries.commit()
        return (event,)

    def spare_attempt(self) -> None:
        """Save the running turn as if its attempt had not begun. So a stop does not cost one."""
        if (planned := self._plans.open_turn) is not None and planned.has_begun:
            self._plans.put(planned.again(self._wall()))

    def ended(
        self,
        planned: PlannedAction,
        event: ActionSucceeded | ActionFailed,
        cause: Cause | None,
        now: float,
    ) -> Effects:
        """An attempt has ended. The turn's callers wait for the last one."""
        self._log = None
        event = dataclasses.replace(event, request=None)
        if isinstance(event, ActionFailed):
            return self._failed(planned, event, now)
        self._plans.remove(planned.id)
        try:
            value = payloads.encoded(event.result.answer, "its answer")
        except CannotEncode as invalid:
            error: Exception | None = invalid
        else:
            effects, error = self._transactions.run(event, cause, now)
            if error is None:
                return effects + self._answer(planned, event.result, value)
        self._plans.put(planned)
        broken = BrokenTurn("gave-up", f"its changes cannot be saved: {error}")
        return self._failed(planned, ActionFailed(event.action, broken, call_id=planned.id), now)

    def _answer(
        self, planned: PlannedAction, result: TurnResult, value: bytes | Payload
    ) -> Effects:
        """Write the receipt of a turn that has returned, and answer its callers."""
        feed = self._feeds.pop(planned.id, TurnFeed())
        feed.discard_rest()
        outcome = encode(CallOutcome(msgspec.Raw(value))) if isinstance(value, bytes) else b""
        changes = result.entries.items()
        beside = sum(len(key.encode()) + len(data or b"") for key, data in changes)
        self._journal.end(
            turn_of(planned), outcome, tuple(feed.items), wall=self._wall(), beside_bytes=beside
        )
        self._entries.commit()
        self._answered = planned.id
        return tuple(self._reply(request, value) for request in self._callers.pop(planned.id, ()))

    def _reply(self, request: int, value: bytes | Payload) -> Effect:
        if len(value) > self._calls.reply_bytes_max(request):
            return Fail(request, OutcomeUnknown("it is saved, but its answer is too large to send"))
        return Reply(request, msgspec.Raw(value) if isinstance(value, bytes) else value, False)

    def _failed(self, planned: PlannedAction, event: ActionFailed, now: float) -> Effects:
        error = event.error
        wall = self._wall()
        if isinstance(error, Paused) or (not event.attempts and isinstance(error, Refused)):
            self._plans.reschedule(planned.again(wall), None, now)  # or it has got no slot
            return ()
        event = dataclasses.replace(event, attempts=planned.failures + 1)
        effects = Agent.handle_failure(self._agent, event, now=now)
        if not is_one_of(error, EXPECTED_ERRORS):
            effects += (traceback_notice(error),)
        is_final = is_own_refusal(error) or isinstance(error, BrokenTurn | Unsavable)
        if is_final or event.attempts >= planned.tries:
            return effects + self._give_up(planned, event, now)
        backoff_s = 0.0
        if event.action in self.names and not isinstance(error, Interrupted):
            backoff_s = self._agent.action(event.action).backoff.longest_s(planned.failures)
        retry = planned.failed(failure(error).why, wall=wall, backoff_s=backoff_s)
        self._plans.reschedule(retry, None, now)
        return effects

    def _give_up(self, planned: PlannedAction, event: ActionFailed, now: float) -> Effects:
        """The turn frees the agent. It is parked, unless `failures` follows, or it has refused
        before any step could have an effect. Only the journal knows of such an effect."""
        error = event.error
        steps = {name: step.state for name, step in self._journal.steps(turn_of(planned)).items()}
        last = failure(error)
        outcome = replace(last, why=last.why[:ERROR_CHARS_MAX])
        has_no_effect = all(state == "refused" for state in steps.values())
        is_answer = is_own_refusal(error) and (has_no_effect or self._agent.is_step(event.action))
        if is_own_refusal(error):
            self._answered = planned.id
        if not is_answer:
            reason = error.reason if isinstance(error, BrokenTurn) else "gave-up"
            outcome = CallOutcome(refusal=reason, why=f"{outcome.why} ({_summary(steps)})")
        handler = self._handler(planned, dataclasses.replace(event, steps=steps))
        is_parked = handler is None and (not is_answer or self._agent.is_step(event.action))
        if handler is not None:
            self._plans.reschedule(handler, None, now)
        elif is_parked:
            self._plans.put(planned.parked(last.why))
            outcome = outcome if is_answer else replace(outcome, why=f"{outcome.why}. {PARKED}")
        else:
            self._plans.remove(planned.id)
        sent = with_tracebacks(encode(outcome), self._agent.name, error)
        return self._close(planned, encode(outcome), sent, is_parked=is_parked)

    def _handler(self, planned: PlannedAction, failed: ActionFailed) -> PlannedAction | None:
        """The action of `failures`, if there is one, and if it can be saved."""
        if not self._agent.is_step(failed.action):
            return None
        invoke = self._agent.after_failure(dataclasses.replace(failed, params=planned.timer.params))
        handler = self._plans.draft(invoke.action, invoke.params, self._wall())
        handler = replace(handler, id=planned.id, next_wall=handler.due_wall, follows=True)
        return handler if self._plans.fits(handler) else None

    def _close(
        self, planned: PlannedAction, outcome: bytes, sent: bytes, *, is_parked: bool
    ) -> Effects:
        self._journal.end(turn_of(planned), outcome, wall=self._wall(), is_parked=is_parked)
        self._entries.commit()
        self._feeds.pop(planned.id, None)
        return tuple(SendAnswer(request, sent) for request in self._callers.pop(planned.id, ()))

    # --- turns that go from outside -------------------------------------------------------------

    def planned(self) -> list[PlannedAction]:
        """The turns that have begun, and are open, parked, or retried by an operator."""
        return [planned for planned in self._plans.records() if planned.turn == DURABLE]

    def drop(self, before: list[PlannedAction]) -> Effects:
        """End those of these turns that an operator or `forget` has deleted from the plans."""
        effects: Effects = ()
        for planned in (each for each in before if each.id not in self._plans):
            steps = {n: step.state for n, step in self._journal.steps(turn_of(planned)).items()}
            refused = Refused("gave-up", f"the turn was deleted before its end ({_summary(steps)})")
            outcome = encode(failure(refused))
            effects += self._close(planned, outcome, outcome, is_parked=False)
        return effects

    def rolled_back(self, now: float) -> list[int]:
        """The store has refused a save. Returns the requests whose turns have not begun."""
        planned = self._plans.open_turn
        if planned is not None and planned.id == self._answered and planned.has_begun:
            self._plans.reschedule(planned.again(self._wall()), None, now)  # it has not failed
        gone = [id_ for id_ in self._callers if not (p := self._called(id_)) or p.is_parked]
        for id_ in gone:
            self._feeds.pop(id_, None)
        return [request for id_ in gone for request in self._callers.pop(id_)]


def _summary(steps: Mapping[str, str]) -> str:
    """The steps of a turn that has failed, for its caller."""
    parts = []
    for state in ("perhaps done", "done"):
        names = [name for name, each in steps.items() if each == state]
        more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
        parts += [f"{state}: {', '.join(names[:NAMES_MAX])}{more}"] if names else []
    return "; ".join(parts) or "no step has had an effect"
