"""Client-side flow control. It queues calls, in order, so that a burst neither floods an agent nor
is refused by it.

Each action of an agent has a *window*: the number of calls that may be in flight. Other actions
have their own, so calls that wait by design, such as a job queue's `take`, never hold up a `put`.
All agents of a keyed class share a second, wider window. Other requests, such as puts, have a
window for each method.

An agent without capacity lets a call wait for a second at most. Then it *defers* the call: it
answers that the call has not begun (`CallOutcome.progress`). The call returns to its place in the
queue, and the window shrinks to the calls that the agent has taken. It grows again by one call for
each round of replies, and by one every `PROBE_S`, because other clients may have left. A call that
is sent again carries its `Age`, which gives it its place among the calls of all clients.

An agent may keep its callers waiting by design, as in a long poll or a barrier. So a window in
which hardly a call ends is widened, if the agent answers a ping. It must stay narrow if the agent
is unreachable: more sessions would push out the replies that the retries need.

A call's timeout restarts whenever the agent makes progress. So a queued call times out only if the
agent is unreachable, or finishes nothing.

Rejected: a longer wait in the agent. Its calls would use up their timeouts there, and nobody could
tell their callers that they have not begun.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol, TypeVar

from muster.client._backends.base import Backend, Waiter
from muster.client.calls import Progress, no_answer, not_begun
from muster.client.errors import Conflict, NotFound
from muster_protocol.agents import chunks
from muster_protocol.agents.link import PING
from muster_protocol.errors import MusterError

AGENT_CALLS_MAX: Final = 256
"""The calls of one action that are in flight to one agent. The agent retains as many replies, so
their retries after a failover find theirs, unless it has other callers, too."""

WAITS: Final = frozenset({"take", "result"})
WAITS_MAX: Final = 1_000
"""The calls in flight for a widened window, and for the actions of a job queue that wait by design.
It leaves some of the agent's capacity to other actions."""

CHUNKS_MAX: Final = 4
"""The chunks of large calls in flight. More would fill the connections that all calls share."""

_WINDOWS: Final = {
    **dict.fromkeys(WAITS, WAITS_MAX),
    chunks.UPLOAD: CHUNKS_MAX,
    chunks.DOWNLOAD: CHUNKS_MAX,
}

STALL_S: Final = 0.25
STALL_ANSWERS: Final = 16
STALL_PINGS: Final = 2
"""A window is stalled if fewer calls end in this time. So many pings in a row widen it, because the
first may arrive just before the retries after a failover."""

CLASS_CALLS_MAX: Final = 2_048
"""The calls of one action that are in flight to all agents of a keyed class. A cluster answers so
many within seconds, long before their timeout."""

REQUESTS_MAX: Final = 1_024
"""The other requests of one method that are in flight. That fills many Raft entries, and leaves
most of the store's capacity and sessions to other clients."""

PROBE_S: Final = 0.05
"""The interval between probes of an agent that has deferred a call."""


class Answer(Protocol):
    """A `CallResult` or a `CallOutcome`."""

    @property
    def value(self) -> Any: ...

    @property
    def refusal(self) -> str: ...

    @property
    def progress(self) -> int | None: ...


A = TypeVar("A", bound=Answer)
A_co = TypeVar("A_co", bound=Answer, covariant=True)


class Send(Protocol[A_co]):
    """Makes one attempt of a call."""

    def __call__(self, action: str, within_s: float, /, *, may_defer: bool) -> Awaitable[A_co]:
        """`action`: that of the call, or `PING`. `may_defer`: as in `AgentCallParams`."""


class Age:
    """The time since the first attempt of a call. The wait before that does not count: a burst
    would otherwise be ahead of all later calls of other clients."""

    __slots__ = ("_first_sent_at",)

    def __init__(self) -> None:
        self._first_sent_at = math.inf

    def at(self, now: float) -> float:
        """The age with which an attempt is sent now."""
        self._first_sent_at = min(self._first_sent_at, now)
        return now - self._first_sent_at


class Bursts:
    """The calls of one caller, in one event loop."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._windows: dict[tuple[str, str], _Window] = {}
        """Those that have calls, by agent and action. A class is named "cart/", the daemon "".
        """
        self._numbers = itertools.count()

    async def call(self, agent: str, action: str, timeout_s: float, send: Send[A]) -> A:
        """Make a call when it is its turn, and again while the agent defers it.

        Errors: those of `send`; TimedOut if the call has not begun.
        """
        program, has_key, _ = agent.partition("/")
        agent_window = self._window((agent, action), _WINDOWS.get(action, AGENT_CALLS_MAX))
        class_window = self._window((f"{program}/", action), CLASS_CALLS_MAX) if has_key else None
        ticket = _Ticket(next(self._numbers), agent, self._backend.now(), timeout_s)
        try:
            while True:
                if not agent_window.try_enter(ticket):
                    agent_window.watch()
                    await agent_window.wait(ticket)
                if agent_window.pinger is ticket:
                    await agent_window.ping(send)
                    continue
                try:
                    reply = await self._send(ticket, agent_window, class_window, send)
                except BaseException as error:
                    if isinstance(error, NotFound):  # the others would only find the same
                        agent_window.fail_queued(error)
                    agent_window.leave()
                    raise
                if reply.progress is None:
                    agent_window.leave(is_progress=_is_progress(reply))
                    return reply
                agent_window.deferred(reply.progress)
                ticket.was_held = True
        finally:
            self._drop(agent_window)
            if class_window is not None:
                self._drop(class_window)

    async def request(
        self, method: str, timeout_s: float, send: Callable[[float], Awaitable[Any]]
    ) -> Any:
        """Send a request that the daemon answers itself, when it is its turn."""
        window = self._window(("", method), REQUESTS_MAX)
        ticket = _Ticket(next(self._numbers), "", self._backend.now(), timeout_s)
        try:
            if not window.try_enter(ticket):
                await window.wait(ticket)
            try:
                result = await send(ticket.left_s(window.replied_at, self._backend))
            except BaseException as error:
                window.leave(is_progress=isinstance(error, Conflict | NotFound))
                raise
            window.leave(is_progress=True)
            return result
        finally:
            self._drop(window)

    async def _send(
        self, ticket: _Ticket, agent_window: _Window, class_window: _Window | None, send: Send[A]
    ) -> A:
        _, action = agent_window.key
        if class_window is None:
            left_s = ticket.left_s(agent_window.replied_at, self._backend)
            return await send(action, left_s, may_defer=agent_window.users > 1)
        replied_at = agent_window.replied_at
        if not class_window.try_enter(ticket):
            agent_window.blocked_on.append(class_window)
            try:
                await class_window.wait(ticket)
            finally:
                agent_window.blocked_on.pop()
                agent_window.progress_at = max(agent_window.progress_at, class_window.progress_at)
            replied_at = max(agent_window.replied_at, class_window.replied_at)
        reply = None
        try:
            left_s = ticket.left_s(replied_at, self._backend)
            reply = await send(action, left_s, may_defer=class_window.users > 1)
        except NotFound as error:
            class_window.fail_queued(error)  # before `leave` admits the next one
            raise
        finally:
            agent_window.progress_at = max(agent_window.progress_at, class_window.progress_at)
            class_window.leave(is_progress=reply is not None and _is_progress(reply))
        return reply

    def _window(self, key: tuple[str, str], calls_max: int) -> _Window:
        if (window := self._windows.get(key)) is None:
            window = self._windows[key] = _Window(self._backend, key, calls_max)
        window.users += 1
        return window

    def _drop(self, window: _Window) -> None:
        window.users -= 1
        if not window.users:
            del self._windows[window.key]


def _is_progress(reply: Answer) -> bool:
    if reply.refusal == "unknown-outcome":
        return chunks.is_large_reply(reply.refusal, reply.value)
    return reply.progress is None


class _Ticket:
    """One call. `number`: its place in the queue. `agent`: "" for another request."""

    __slots__ = ("agent", "began", "is_admitted", "number", "timeout_s", "waiter", "was_held")

    def __init__(self, number: int, agent: str, began: float, timeout_s: float) -> None:
        self.number = number
        self.agent = agent
        self.began = began
        self.timeout_s = timeout_s
        self.was_held = False
        self.is_admitted = False
        self.waiter: Waiter | None = None
        """None unless the call waits in a queue."""

    def left_s(self, since: float, backend: Backend) -> float:
        """The time that is left if the timeout restarted at `since`. Errors: TimedOut."""
        if not self.was_held:
            return self.timeout_s
        left_s = self.timeout_s - (backend.now() - max(self.began, since))
        if left_s <= 0:
            raise not_begun(self.agent, self.timeout_s) if self.agent else no_answer(self.timeout_s)
        return left_s


class _Window:
    """The calls that are in flight, and the queue of those that wait."""

    def __init__(self, backend: Backend, key: tuple[str, str], calls_max: int) -> None:
        self.key = key
        self.users = 0
        self.progress_at = -math.inf
        """When the agent has last finished a call, of any caller."""
        self.replied_at = -math.inf
        """When it has last answered or deferred one."""
        self.blocked_on: list[_Window] = []
        """The window of the class, once for each admitted call that waits there."""
        self._backend = backend
        self._calls_max = calls_max
        self._limit: float = calls_max
        self._in_flight = 0
        self._queue: list[tuple[int, _Ticket]] = []
        """A heap. Cancelled calls stay in it until it is their turn."""
        self._progress: Progress | None = None
        self._is_probing = self._is_watching = False
        self.pinger: _Ticket | None = None
        """The queued call that pings the agent."""
        self._replies = self._pings = 0
        """The replies since the last check for a stall, and the pings since the last progress."""
        self._failures = 0
        self._not_found: NotFound
        """The error of the last failure."""

    def try_enter(self, ticket: _Ticket) -> bool:
        """Count a call as in flight, or else put it into the queue."""
        if not self._queue and self._in_flight + 1 <= self._limit:
            self._in_flight += 1
            return True
        ticket.was_held = True
        ticket.is_admitted = False
        heapq.heappush(self._queue, (ticket.number, ticket))
        return False

    async def wait(self, ticket: _Ticket) -> None:
        """Wait until a call in the queue counts as in flight. Errors: TimedOut, NotFound."""
        failures = self._failures
        try:
            while not ticket.is_admitted:
                if self._failures != failures:
                    raise NotFound(str(self._not_found), self._not_found.hint)
                since = max(window.progress_at for window in (self, *self.blocked_on[:1]))
                left_s = ticket.left_s(since, self._backend)
                ticket.waiter = self._backend.waiter()
                await ticket.waiter.wait(left_s)
        except BaseException:
            if self.pinger is ticket:
                self.pinger = None
            elif ticket.is_admitted:
                self.leave()
            raise
        finally:
            ticket.waiter = None

    def leave(self, *, is_progress: bool = False) -> None:
        """A call is no longer in flight. `is_progress`: it has a final answer."""
        self._in_flight -= 1
        if is_progress:
            self._replies += 1
            self.progress_at = self.replied_at = self._backend.now()
            self._limit = min(self._limit + 1 / max(self._limit, 1), self._calls_max)
        self._admit()

    def deferred(self, progress: int) -> None:
        """The agent has no capacity for a call that was in flight."""
        self._in_flight -= 1
        self._limit = self._in_flight
        self.replied_at = self._backend.now()
        self._progress = self._progress or Progress()
        if self._progress.is_new(progress):
            self.progress_at = self.replied_at
        self._probe_later()

    def fail_queued(self, error: NotFound) -> None:
        """End all calls in the queue, because there is no such agent."""
        self._failures += 1
        self._not_found = error
        queue = self._queue
        self._queue = []
        for _, ticket in queue:
            if ticket.waiter is not None:
                ticket.waiter.wake()

    def watch(self) -> None:
        """Check for a stall, as long as calls are queued."""
        may_widen = CHUNKS_MAX < self._calls_max < WAITS_MAX
        if not self._is_watching and self.users and self._queue and may_widen:
            self._is_watching = True
            self._replies = 0
            self._backend.call_later(STALL_S, self._check_stall)

    def _check_stall(self) -> None:
        if self._replies >= STALL_ANSWERS or self._limit < self._calls_max:
            self._pings = 0
        elif self.pinger is None:
            self.pinger = self._wake_next()
        self._is_watching = False
        self.watch()

    async def ping(self, send: Send[Answer]) -> None:
        """Widen the window if the agent keeps its callers waiting. The pinger calls this."""
        try:
            reply = await send(PING, STALL_S, may_defer=False)
            is_alive = reply.refusal in ("", "usage")  # an earlier release knows no ping
        except MusterError:
            is_alive = False
        finally:
            self.pinger = None
        self._pings = self._pings + 1 if is_alive else 0
        if self._pings >= STALL_PINGS:
            self._limit = self._calls_max = WAITS_MAX
        self._backend.call_soon(self._admit)  # the pinger is back in the queue by then

    def _admit(self) -> None:
        while self._queue and self._in_flight + 1 <= self._limit and self._wake_next():
            self._in_flight += 1

    def _wake_next(self) -> _Ticket | None:
        """Admit the first call of the queue that still waits."""
        while self._queue:
            _, ticket = heapq.heappop(self._queue)
            if ticket.waiter is not None:
                ticket.is_admitted = True
                ticket.waiter.wake()
                return ticket
        return None

    def _probe_later(self) -> None:
        if not self._is_probing and self.users and self._limit < self._calls_max:
            self._is_probing = True
            self._backend.call_later(PROBE_S, self._probe)

    def _probe(self) -> None:
        self._is_probing = False
        self._limit = min(self._limit + 1, self._calls_max)
        self._admit()
        self._probe_later()
