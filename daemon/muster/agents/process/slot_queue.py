"""The calls that wait for a slot of an `async` or an inference action, in order of arrival.

A call waits in front of `Admission`. Nothing is recorded, so it can be dropped if its caller
leaves, or sent to the agent's next host.

**A call waits for a second at most.** Then it is deferred, so that its caller learns that it has
not begun, and that the agent makes progress. The caller sends it again with its age
(`AgentCall.waited_s`), by which it gets its place back, also in another instance. Callers of an
earlier release send no age. Their calls inherit the places of each other's deferred calls.

**A call that may have been done** before a failover goes first, and is never deferred: its caller's
daemon could not pass that on.

**Planned actions** poll for a slot. While they wait, they hold one place among the calls, and the
slot that becomes free for that place is kept for them.

**A call of an inference action** also waits in the one queue that all keys in the process share
(`SharedSlots`). When it is its turn, later calls to its agent go along if they fit into its batch.
"""

from __future__ import annotations

import bisect
import collections
import math
from collections.abc import Callable
from typing import Final

import msgspec
from msgspec.structs import replace

from muster.agents.process.in_flight import InFlightActions
from muster.agents.process.open_calls import CALLS_MAX, Called
from muster.agents.process.shared_slots import Waiter
from muster_protocol.agents.link import CALL_S, AgentCall, CallReply, NotHere, defer_after_s
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import Effect

WAIT_S_MAX: Final = 1.0
"""After this time, a call is deferred. The wait counts towards its timeout, so it is short."""

CHECK_INTERVAL_S: Final = 0.05
"""How often the queue checks for calls to defer, and for threads that have given up their slots."""

RESERVATION_S: Final = 0.25
"""Planned actions lose their place if they have not polled for so long."""

INHERITANCE_S: Final = 2.0
"""How long a deferred call without an age leaves its place to another one. Its caller comes back
within half a second."""

_Key = tuple[str, int]
"""The session and the request of a call. Planned actions have their slot group and -1."""


class QueueCheck(Effect, msgspec.Struct, frozen=True):
    """A timer. At this time, pass it to the agent as an event."""

    at: float


class _Place(Waiter, eq=False):
    key: _Key
    group: str
    expires_at: float
    attempts: list[Called]
    """Those of one call. The place of planned actions has none."""


def _arrival(place: _Place) -> float:
    return place.arrived_at


class SlotQueue:
    """The waiting calls of one agent. After `pop` has returned nothing, each free slot is either
    kept for planned actions or for another key, or wanted by nobody."""

    def __init__(self, in_flight: InFlightActions) -> None:
        self._in_flight = in_flight
        self._places: dict[_Key, _Place] = {}
        self._groups: dict[str, list[_Place]] = {}
        """The same places, the oldest first, for each slot group that has any."""
        self._vacated: dict[str, collections.deque[tuple[float, float]]] = {}
        """The places of deferred calls without an age: their arrival, and when they were left."""
        self.is_empty = True
        """Each event of the agent asks, and a method would cost a call a third of a percent."""
        self.set_timer: Callable[[QueueCheck], object] = lambda _: None
        """Sets a timer of this agent while another agent handles an event."""
        self._timer_at = math.inf
        self._filling: str | None = None
        """The slot group of the call that `pop` has just returned."""
        self._is_closed = False

    def holds(self, call: AgentCall) -> bool:
        """Whether this call has a place."""
        return (call.session, call.request) in self._places

    def must_wait(self, called: Called) -> bool:
        """Whether this new call needs a slot, and cannot have one yet."""
        if (group := self._in_flight.group_of(called.call.action)) is None:
            return False
        has_others = group in self._groups
        if (shared := self._in_flight.shared(group)) is not None:
            if not shared.has_slot(self._in_flight):
                return True
            has_others = has_others or shared.first is not None
        return (has_others and not called.has_waited) or self._in_flight.free_slots(group) <= 0

    def hold(self, called: Called, *, received_at: float) -> None:
        """Let a call wait that `must_wait`. `received_at`: when it has reached this process."""
        call = called.call
        key = call.session, call.request
        group = self._in_flight.group_of(call.action)
        assert group is not None
        if self._is_closed:
            called.caller(NotHere(0))
            return
        if key in self._places:
            self._places[key].attempts.append(called)
            return
        if call.since is not None or call.if_repeatable:
            self._add(key, group, [called], arrived_at=-math.inf, expires_at=math.inf)
        else:
            wait_s = min(WAIT_S_MAX, defer_after_s(call.within_s or CALL_S, may_defer=True))
            arrived_at = self._arrived_at(call, group, received_at)
            self._add(key, group, [called], arrived_at=arrived_at, expires_at=received_at + wait_s)
        if len(self._places) > CALLS_MAX:
            self._expire(self._groups[group][-1], received_at)

    def _arrived_at(self, call: AgentCall, group: str, now: float) -> float:
        if call.waited_s is not None:
            return now - call.waited_s
        vacated = self._vacated.get(group)
        while vacated:
            arrived_at, left_at = vacated.popleft()
            if now < left_at + INHERITANCE_S:
                return arrived_at
        return now

    def planned_must_wait(self, action: str, now: float) -> bool:
        """Whether this planned action gets no slot now. Then it keeps a place for its next poll."""
        if (group := self._in_flight.group_of(action)) is None:
            return False
        place = self._places.get((group, -1))
        places = self._groups.get(group, [])
        ahead = len(places) if place is None else places.index(place)
        must_wait = self._in_flight.free_slots(group) <= ahead
        if place is None and must_wait:
            self._add((group, -1), group, [], arrived_at=now, expires_at=now + RESERVATION_S)
        elif place is not None and must_wait:
            place.expires_at = now + RESERVATION_S
        elif place is not None:
            self._remove(place)
        return must_wait

    def pop(self) -> list[Called]:
        """The attempts of the next call for which there is a slot, if there is such a call."""
        for group, places in self._groups.items():
            first = 0 if places[0].attempts else 1
            has_slot = first < min(len(places), self._in_flight.free_slots(group))
            if has_slot and self._is_next(place := places[first]):
                self._remove(place)
                self._filling = group
                return [
                    Called(replace(each.call, defer_after_s=0.0), each.caller, has_waited=True)
                    for each in place.attempts
                ]
        self._filling = None
        return []

    def _is_next(self, place: _Place) -> bool:
        """Whether the calls of other keys leave a slot to this one."""
        if (shared := self._in_flight.shared(place.group)) is None:
            return True
        goes_along = self._filling == place.group and shared.has_open_batch(place.owner)
        return (shared.first is place or goes_along) and shared.has_slot(place.owner)

    def timer(self, now: float) -> tuple[QueueCheck, ...]:
        """The timer for the next `check`, unless one is set that fires in time. Thousands of keys
        may wait, so those behind another key do not poll."""
        at = now + CHECK_INTERVAL_S
        if self._timer_at > at and all(map(self._is_behind_other_key, self._groups)):
            at = max(at, min(place.expires_at for place in self._places.values()))
        if self._timer_at <= at:
            return ()
        self._timer_at = at
        return (QueueCheck(at),)

    def _is_behind_other_key(self, group: str) -> bool:
        shared = self._in_flight.shared(group)
        first = shared.first if shared is not None else None
        return first is not None and first.owner is not self._in_flight

    def _wake(self) -> None:
        self.set_timer(QueueCheck(-math.inf))

    def check(self, timer: QueueCheck, now: float) -> None:
        """A timer has fired. Defer the calls that have waited for long enough."""
        if timer.at == self._timer_at:
            self._timer_at = math.inf
        for places in list(self._groups.values()):
            for place in [place for place in places if place.expires_at <= now]:
                self._expire(place, now)

    def drop(self, session: str, request: int) -> bool:
        """Drop a waiting call. Returns False if there is no such call."""
        if (place := self._places.get((session, request))) is None:
            return False
        self._remove(place)
        for called in place.attempts:
            called.caller(NotHere(0))
        return True

    def close(self) -> None:
        """The agent stops. The waiting callers look for its next host."""
        self._is_closed = True
        for key in list(self._places):
            self.drop(*key)

    def _expire(self, place: _Place, now: float) -> None:
        self._remove(place)
        for called in place.attempts:
            called.caller(CallReply(0, encode(self._in_flight.deferral(place.group))))
        if place.attempts and place.attempts[0].call.waited_s is None:
            vacated = self._vacated.setdefault(place.group, collections.deque(maxlen=CALLS_MAX))
            vacated.append((place.arrived_at, now))

    def _add(
        self, key: _Key, group: str, attempts: list[Called], *, arrived_at: float, expires_at: float
    ) -> None:
        place = _Place(arrived_at, self._in_flight, self._wake, key, group, expires_at, attempts)
        if attempts and (shared := self._in_flight.shared(group)) is not None:
            shared.add(place)
        self._filling = None
        self._places[place.key] = place
        self.is_empty = False
        bisect.insort(self._groups.setdefault(place.group, []), place, key=_arrival)

    def _remove(self, place: _Place) -> None:
        if place.attempts and (shared := self._in_flight.shared(place.group)) is not None:
            shared.remove(place)
        del self._places[place.key]
        self.is_empty = not self._places
        self._groups[place.group].remove(place)
        if not self._groups[place.group]:
            del self._groups[place.group]
