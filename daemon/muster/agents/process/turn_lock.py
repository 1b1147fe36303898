"""The open turn of one durable agent (`runtime.exclusive`), and the events that wait for its end.

They wait in the order of arrival, and due timers take one place among them. So neither calls nor
planned actions starve.

A call waits in front of `Admission`: nothing is recorded, so it can be dropped if its caller
leaves, and sent to the agent's next host. All attempts of a call share its place.

A durable turn also keeps the lock between its attempts, and on its next host: that follows from its
saved plan.

**Cycles.** The calls of a turn carry its mark in `AgentCall.above`, and so do all calls that they
lead to. One that comes back would wait for itself, and is refused.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Hashable
from typing import Any, Final

from msgspec.structs import replace

from muster.agents.process.open_calls import CALLS_MAX, OVERLOADED, Called, OpenCalls
from muster.runtime.agent import Agent
from muster.runtime.directives import ActionFailed, ActionSucceeded, RunAction
from muster.runtime.exclusive import conflicts, may_write
from muster_protocol.agents.gate import CallId
from muster_protocol.agents.link import AgentCall, CallReply, NotHere
from muster_protocol.agents.ownership import Alone, NotSaved, Saved
from muster_protocol.agents.planned import MIGRATE, RESET
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import DeadlineReached
from muster_protocol.errors import Refused

DEFER_FACTOR: Final = 3
"""A deferred call loses its place. So one that waits for a turn is deferred only after half of its
timeout, not a sixth (`link.defer_after_s`). A burst of equal turns still does not time out."""

_TIMERS: Final = "timers"
"""The place of a `DeadlineReached`."""


class TurnLock:
    """Keeps all other changes away from an agent while one of its turns is open."""

    def __init__(self, agent: Agent, calls: OpenCalls, look_up: Callable[[CallId], object]) -> None:
        """`look_up`: as `Gate.look_up`."""
        self._agent = agent
        self._calls = calls
        self._look_up = look_up
        self.action = ""
        """The name of the open turn; "" if there is none."""
        self.mark = b""
        self._waiting: dict[Hashable, list[Any]] = {}
        """By place. That of a call is its session and request."""
        self._is_closed = False
        self.is_reserved: Callable[[], bool] | None = None
        """Tells whether a durable turn is open; None if the agent can have none."""
        self.repeats_turn: Callable[[AgentCall], bool] = lambda _: False
        """Tells whether a call repeats a durable turn, and so need not wait."""

    def acquire(self, turn: RunAction) -> None:
        """An event has asked for this turn. A retry on another host has the same mark."""
        assert not self.action, "an event that starts a turn waits for the open one"
        self.action = turn.action
        id_ = encode((self._agent.name, turn.call_id or os.urandom(16)))
        self.mark = hashlib.blake2b(id_, digest_size=8).digest()

    def release(self, action: str) -> None:
        """An `async` action has ended, or never starts. It need not be the turn."""
        if action == self.action:
            self.action = ""

    def cycle(self, call: AgentCall) -> Refused | None:
        """The refusal of a call that would wait for the turn which waits for it."""
        if not (self.action and self.mark in call.above and self._may_write(call)):
            return None
        what = f"{self._agent.name} {call.action} would wait for the turn {self.action}"
        return Refused("circle", f"{what}: a turn can call only read_only actions of its own agent")

    def _may_write(self, call: AgentCall) -> bool:
        return call.action in (RESET, MIGRATE) or may_write(self._agent, call.action)

    # --- waiting events -----------------------------------------------------------------------

    def blocks(self, event: Any) -> bool:
        """Whether this event has to wait."""
        if not (self.action or (self.is_reserved is not None and self.is_reserved())):
            return False
        if isinstance(event, Saved | NotSaved | Alone):
            return False
        if not isinstance(event, Called):
            return conflicts(self._agent, event)
        call = event.call
        if not self._may_write(call) or self._calls.is_open(call) or self.cycle(call):
            return False
        if self.holds(call):
            return True
        if self.repeats_turn(call):
            return False
        return self._look_up(CallId(call.session, call.request, call.since)) is None

    def hold(self, event: Any) -> None:
        """Let an event wait. Signals are best effort: one without a place is lost."""
        is_full = len(self._waiting) >= CALLS_MAX
        if isinstance(event, Called):
            place = event.call.session, event.call.request
            if self._is_closed:
                event.caller(NotHere(0))
            elif is_full and place not in self._waiting:
                event.caller(CallReply(0, encode(OVERLOADED)))
            else:
                call = replace(event.call, defer_after_s=DEFER_FACTOR * event.call.defer_after_s)
                self._waiting.setdefault(place, []).append(Called(call, event.caller))
        elif isinstance(event, DeadlineReached):
            self._waiting[_TIMERS] = [event]
        elif not is_full or isinstance(event, ActionSucceeded | ActionFailed):
            self._waiting[object()] = [event]

    def holds(self, call: AgentCall) -> bool:
        """Whether this call has a place."""
        return (call.session, call.request) in self._waiting

    @property
    def holds_timers(self) -> bool:
        """Due timers have their place already."""
        return _TIMERS in self._waiting

    def pop(self) -> list[Any]:
        """The events of the first place; none while a turn is open."""
        if self.action or not self._waiting or (self.is_reserved and self.is_reserved()):
            return []
        if self._is_closed:
            self._waiting.pop(_TIMERS, None)  # the next host runs them
        return self._waiting.pop(next(iter(self._waiting), None), [])

    def pop_repeats(self) -> list[Any]:
        """The waiting calls that repeat the turn which has just begun, and so can join it."""
        places = [
            place
            for place, (first, *_) in self._waiting.items()
            if isinstance(first, Called) and self.repeats_turn(first.call)
        ]
        return [called for place in places for called in self._waiting.pop(place)]

    def drop(self, session: str, request: int) -> bool:
        """Drop a waiting call. Returns False if there is no such call."""
        attempts = self._waiting.pop((session, request), [])
        for called in attempts:
            called.caller(NotHere(0))
        return bool(attempts)

    def close(self) -> None:
        """The agent stops. The waiting callers look for its next host."""
        self._is_closed = True
        for place in list(self._waiting):
            if isinstance(place, tuple):
                self.drop(*place)
