"""Makes the parts of a `DurableMailbox`, and connects them.

Each part owns its state and keeps one invariant. It gets the parts that it uses, never the mailbox.

* `OpenCalls`: a call that has no reply yet has one request, however often it is retried.
* `TurnLock`: while a turn is open, no other event changes the agent.
* `SlotQueue`: calls get the slots of `async` actions in order of arrival.
* `Admission`: a call reaches the agent only if it is neither open nor recorded in the gate.
* `EventRunner`: a planned action stays until its outcome is known, and runs again only if that is
  safe.
* `DurableTurns`: a durable turn has one outcome, which each repetition of its call gets.
* `StepCalls`: a call that a saved step repeats changes the agent once.
* `Transactions`: an event changes state, entries and plans together, or not at all.
* `EncodedState`: it is the state after the last event that has succeeded.
* `Plans`, with `Schedules` and a `TimerHeap`: all timers can be rebuilt from what is saved.
* `InFlightActions`: an `async` action counts from the event that asks for it until its end.
* `Outbox`: each open call gets one reply, which the gate records if it must not run again.
* `Gate`: a reply is saved with the change that its call has made, and an effect leaves only after
  that save. `Linger` decides when the next save begins.
"""

from __future__ import annotations

from collections.abc import Callable

from muster.agents.process.admission import Admission
from muster.agents.process.durable_turns import DurableTurns
from muster.agents.process.encoded_state import EncodedState
from muster.agents.process.event_runner import EventRunner
from muster.agents.process.in_flight import InFlightActions
from muster.agents.process.large_values import LargeValues
from muster.agents.process.open_calls import OpenCalls
from muster.agents.process.outbox import Outbox
from muster.agents.process.plans import Plans
from muster.agents.process.schedules import Schedules
from muster.agents.process.slot_queue import SlotQueue
from muster.agents.process.step_calls import StepCalls
from muster.agents.process.transactions import Transactions
from muster.agents.process.turn_lock import TurnLock
from muster.runtime.agent import Agent
from muster.runtime.mailbox import TimerHeap
from muster_protocol.agents.gate import Gate
from muster_protocol.agents.journal import Journal, turn_of
from muster_protocol.agents.state import SavedTimer


class MailboxParts:
    """The parts of one agent's mailbox."""

    def __init__(
        self,
        agent: Agent,
        gate: Gate,
        timers: tuple[SavedTimer, ...],
        *,
        blank: bytes | None,
        wall: Callable[[], float],
        large: LargeValues | None,
        calls_max: int,
    ) -> None:
        """`calls_max`: how many calls may be open. The rest is as in `DurableMailbox`."""
        self.agent = agent
        self.gate = gate
        self._large = large or LargeValues()
        self._wall = wall
        self._entries = agent.own_entries.encoded
        self._state = EncodedState(agent)
        self._blank = self._state.value if blank is None else blank
        self._timers = TimerHeap(agent)
        calls = self.calls = OpenCalls()
        self.turn = TurnLock(agent, calls, gate.look_up)
        self.in_flight = InFlightActions(agent, self.turn)
        self.queue = SlotQueue(self.in_flight)
        schedules = Schedules(agent, wall=wall)
        self.plans = Plans(
            agent,
            saved=timers,
            timers=self._timers,
            schedules=schedules,
            state=self._state,
            in_flight=self.in_flight,
            wall=wall,
        )
        self._journal = Journal(
            agent.name, self._entries, lambda: {*map(turn_of, self.turns.planned())}
        )
        transactions = self.transactions = Transactions(
            agent,
            calls,
            state=self._state,
            plans=self.plans,
            in_flight=self.in_flight,
            journal=self._journal,
            wall=wall,
        )
        self.turns: DurableTurns = DurableTurns(
            agent,
            journal=self._journal,
            transactions=transactions,
            plans=self.plans,
            calls=calls,
            wall=wall,
        )
        step_calls = StepCalls(
            agent, journal=self._journal, calls=calls, knows_turn=self.turns.knows, wall=wall
        )
        self._outbox = Outbox(
            agent,
            gate,
            state=self._state,
            blank=self._blank,
            plans=self.plans,
            journal=self._journal,
            calls=calls,
            step_calls=step_calls,
            large=self._large,
            wall=wall,
        )
        self.runner = EventRunner(
            agent,
            transactions=transactions,
            timers=self._timers,
            plans=self.plans,
            schedules=schedules,
            in_flight=self.in_flight,
            queue=self.queue,
            calls=self.calls,
            turns=self.turns,
            wall=wall,
        )
        self.admission = Admission(
            agent,
            calls=self.calls,
            calls_max=calls_max,
            queue=self.queue,
            planned_ids=self.plans,
            look_up=gate.look_up,
            join_step=self.runner.join_step,
            reply_for_step=step_calls.repeated_reply,
        )
        if self.turns.names:
            self.turn.is_reserved = lambda: self.plans.open_turn is not None
            self.turn.repeats_turn = self.admission.repeats_turn = self.turns.knows
