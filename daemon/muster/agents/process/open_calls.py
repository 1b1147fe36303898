"""The calls to one agent that have no reply yet, and their callers.

A call is known by the session and the request number of its caller. While it is open, it has one
*request* here, whose number the agent sees. A retry of the call joins that request, and each of the
callers gets the one answer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

import msgspec

from muster_protocol.agents.gate import CallId
from muster_protocol.agents.link import (
    AgentCall,
    CallLost,
    CallOutcome,
    CallReply,
    CancelCall,
    Ending,
)
from muster_protocol.effects import Effect
from muster_protocol.limits import BLOB_BYTES_MAX, CALL_BYTES_MAX, LARGE_CALL_BYTES_MAX

CALLS_MAX: Final = 1_024
"""Calls that wait for their reply. One more is deferred."""

OVERLOADED: Final = CallOutcome(
    refusal="overload", why="too many events wait for this agent", is_forgotten=True
)

WITH_SAVE_BYTES_MAX: Final = 256 * 1024
"""The replies that travel with one save, which has to fit a frame. The others follow it."""

Respond = Callable[[Ending], object]
"""Sends a caller the end of its attempt."""


class Called(msgspec.Struct, frozen=True, eq=False):
    """An event: a call has come. `has_waited`: it comes from the head of the `SlotQueue`."""

    call: AgentCall
    caller: Respond
    has_waited: bool = False


class SendAnswer(Effect, msgspec.Struct, frozen=True):
    """Send the reply to a request. The gate returns this effect when the state is saved."""

    request: int
    outcome: bytes


class _OpenCall(msgspec.Struct):
    id: CallId
    callers: list[Respond]
    agent: str
    action: str
    above: tuple[bytes, ...]
    takes_chunks: bool
    """These four as in `AgentCall`."""
    is_abandoned: bool = False
    """The caller waits no longer."""
    is_done: bool = False
    """An action with side effects has ended. A save that fails after that cannot undo them."""
    takes_blobs: bool = False


class OpenCalls:
    """The open calls of one agent, by the numbers of their requests."""

    def __init__(self) -> None:
        self._calls: dict[int, _OpenCall] = {}
        self._requests: dict[tuple[str, int], int] = {}
        """The number of each request, by the session and request of its caller."""
        self.of_steps: dict[int, tuple[str, str]] = {}
        """The request id and the place of each request that a saved step has made."""
        self.opened = 0
        """How many requests there were so far. This is the number of the newest one."""

    def __contains__(self, request: object) -> bool:
        return request in self._calls

    def __len__(self) -> int:
        return len(self._calls)

    def is_open(self, call: AgentCall) -> bool:
        """Whether an earlier attempt of this call waits for its reply."""
        return (call.session, call.request) in self._requests

    def join(self, call: AgentCall, caller: Respond) -> bool:
        """If the same call is open, let this caller wait for its reply, and return True."""
        request = self._requests.get((call.session, call.request))
        if request is None:
            return False
        self._calls[request].callers.append(caller)
        self._calls[request].is_abandoned = False
        return True

    def open(self, id_: CallId, caller: Respond, call: AgentCall) -> int:
        """Add a call that is not open. Returns the number of its request."""
        self.opened += 1
        self._calls[self.opened] = _OpenCall(
            id_,
            [caller],
            call.agent,
            call.action,
            call.above,
            call.takes_chunks,
            takes_blobs=call.takes_blobs,
        )
        if call.step is not None:
            self.of_steps[self.opened] = call.request_id, call.step.place
        self._requests[id_.session, id_.request] = self.opened
        return self.opened

    def id_of(self, request: int) -> CallId:
        """The call of an open request."""
        return self._calls[request].id

    def target_of(self, request: int) -> tuple[str, str]:
        """The agent's full name and the action of an open request."""
        call = self._calls[request]
        return call.agent, call.action

    def reply_bytes_max(self, request: int) -> int:
        """The largest reply that the caller of this request can get. It need not be open."""
        call = self._calls.get(request)
        if call is not None and not call.takes_chunks:
            return CALL_BYTES_MAX
        return BLOB_BYTES_MAX if call is None or call.takes_blobs else LARGE_CALL_BYTES_MAX

    def takes_blobs(self, request: int) -> bool:
        """Whether the caller of an open request takes its reply as a blob."""
        return self._calls[request].takes_blobs

    def above(self, request: int | None) -> tuple[bytes, ...]:
        """The calls between agents that wait for this request (`AgentCall.above`)."""
        call = self._calls.get(request or 0)
        return call.above if call is not None else ()

    def mark_done(self, request: int | None) -> None:
        """An `async` action has ended for this request, which need not be open."""
        if request in self._calls:
            self._calls[request].is_done = True

    def is_done(self, request: int) -> bool:
        """Whether an `async` action has ended for this open request."""
        return self._calls[request].is_done

    def abandon(self, cancel: CancelCall) -> int | None:
        """The caller waits no longer. Returns the number of its request; None if it is not open."""
        request = self._requests.get((cancel.session, cancel.request))
        if request is not None:
            self._calls[request].is_abandoned = True
        return request

    def is_awaited(self, request: int) -> bool:
        """Whether the caller of this request still waits."""
        return request in self._calls and not self._calls[request].is_abandoned

    def answer(self, effect: SendAnswer) -> None:
        """Close a request, and send its reply to all its callers."""
        call = self._calls.pop(effect.request)
        del self._requests[call.id.session, call.id.request]
        if self.of_steps:
            self.of_steps.pop(effect.request, None)
        for caller in call.callers:
            caller(CallReply(0, effect.outcome))

    def leading_answers(self, effects: Iterable[Effect]) -> Iterator[tuple[Respond, bytes]]:
        """The replies with which these effects begin, for each caller. A reply behind another
        effect, such as a signal, must not overtake that."""
        size = 0
        for effect in effects:
            if not isinstance(effect, SendAnswer):
                return
            for caller in self._calls[effect.request].callers:
                size += len(effect.outcome)
                if size > WITH_SAVE_BYTES_MAX:
                    return
                yield caller, effect.outcome

    def drop_all(self) -> None:
        """Notify all callers that their calls may or may not have been done."""
        calls = self._calls
        self._calls = {}
        self.of_steps = {}
        for call in calls.values():
            for caller in call.callers:
                caller(CallLost(0))
