"""The stream on which a node sends its requests to a voter.

A frame costs more than the requests in it. So requests that are made in one iteration of the event
loop are sent in one frame, and so do replies. A waiting request is not a task either: its reply
arrives by a callback.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from muster_protocol.errors import RemoteError
from muster_protocol.store import commands

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection
    from muster.base.world import Clock

REPLY_TIMEOUT_S: Final = 3.0
"""After this time without any reply, new requests go over a new stream. Links between voters use
the same timeout (`links`). No error reports a cut cable or a leader that lost its power, and data
that was sent into such a stream arrives minutes later, if at all."""


class Outbox(msgspec.Struct, eq=False):
    """Encoded messages that wait for a stream. Those of one loop iteration share a frame."""

    connection: PeerConnection
    clock: Clock
    waiting: list[bytes] = []

    def send_at_once(self) -> bool:
        """Send the messages without a task, which saves two loop iterations. False: a task has to
        call `send`, for the messages that still wait or for the rest of their frame."""
        first, *others = commands.frames_of(self.waiting)
        try:
            if others or not self.connection.send_nowait(first):
                return False
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return False  # `send` meets the same error, and ends the stream
        self.waiting = []
        return not self.connection.has_unsent

    async def send(self, *, timeout_s: float, timeout_message: str) -> None:
        """Send the messages. Errors: as `PeerConnection.send`; RemoteError(`timeout_message`) if
        the other side does not read a frame in time."""
        if self.waiting and self.send_at_once():  # that saves a timeout, two locks and a turn
            return
        connection = self.connection
        frames = commands.frames_of(self.waiting)
        self.waiting = []
        while frames or connection.has_unsent:
            with self.clock.move_on_after(timeout_s) as sending:
                await (connection.send(frames.pop(0)) if frames else connection.flush())
            if sending.cancelled_caught:
                raise RemoteError("forward", timeout_message)


class ForwardCall(msgspec.Struct, eq=False):
    """A request that waits for its reply."""

    on_reply: Callable[[commands.ForwardMessage | None], None]
    """Called once with the reply, or with None if there will be none."""
    deadline: float
    ends_with_leader: bool
    """Stop waiting as soon as another node leads."""


class ForwardChannel:
    """One open stream to a voter, with the calls that wait on it."""

    def __init__(self, connection: PeerConnection, clock: Clock) -> None:
        self._connection = connection
        self._clock = clock
        self._calls: dict[int, ForwardCall] = {}
        self._number = 0
        self._unanswered_since: float | None = None
        self._outbox = Outbox(connection, clock)
        self._wake = trio.Event()
        self.is_open = True

    @property
    def is_unresponsive(self) -> bool:
        """Whether a request has waited for `REPLY_TIMEOUT_S` without any reply on this stream."""
        since = self._unanswered_since
        return since is not None and self._clock.now() >= since + REPLY_TIMEOUT_S

    @property
    def has_pending_calls(self) -> bool:
        """Whether there is a call without a reply."""
        return bool(self._calls)

    def drain(self) -> None:
        """Accept no more calls. The waiting ones may still get their replies; the stream closes
        after the last one."""
        self.is_open = False
        self._wake.set()

    async def run(self) -> None:
        """Send calls and match replies to them, until the stream ends, or until a draining one has
        no calls left. Calls that still wait then end without a reply."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write, nursery.cancel_scope)
                await self._read()
                nursery.cancel_scope.cancel()
        except* (RemoteError, trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # the waiting calls end below
        finally:
            self.is_open = False
            calls = self._calls
            self._calls = {}
            for call in calls.values():
                call.on_reply(None)
            with trio.CancelScope(shield=True):
                await self._connection.aclose()

    async def _read(self) -> None:
        while data := await self._connection.receive():
            for reply in commands.decode_forward(data):
                self._unanswered_since = None
                call = self._calls.pop(reply.number, None)
                if call is not None:
                    call.on_reply(reply)
            if not self.is_open:
                self._wake.set()

    async def _write(self, scope: trio.CancelScope) -> None:
        """Send the calls. Errors: as `PeerConnection.send`; RemoteError if the other side does not
        read."""
        while self.is_open or self._calls:
            await self._outbox.send(
                timeout_s=REPLY_TIMEOUT_S, timeout_message="requests are not read"
            )
            has_more = self._outbox.waiting or self._connection.has_unsent
            if not has_more and (self.is_open or self._calls):
                self._wake = trio.Event()
                await self._wake.wait()
                await self._clock.sleep(0)  # requests of the same iteration join the frame
        scope.cancel()

    def call(self, encode_request: Callable[[int], bytes], call: ForwardCall) -> None:
        """Add the request `encode_request(number)`. Call `send` after the last one."""
        self._number += 1
        self._calls[self._number] = call
        if self._unanswered_since is None:
            self._unanswered_since = self._clock.now()
        self._outbox.waiting.append(encode_request(self._number))

    def send(self) -> None:
        """Send the added requests: at once, unless earlier ones wait for their replies. Under such
        a load, more will come in this iteration."""
        if not self._outbox.waiting:
            return
        are_alone = len(self._outbox.waiting) == len(self._calls)
        if are_alone and self._outbox.send_at_once():
            return
        self._wake.set()

    def end_overdue(self, now: float, *, is_outdated: bool) -> float:
        """End the calls whose deadline has passed and, if another node leads (`is_outdated`), those
        that only a leader can answer. Returns the earliest deadline of the others."""
        earliest = math.inf
        overdue = []
        for number, call in self._calls.items():
            if call.deadline <= now or (is_outdated and call.ends_with_leader):
                overdue.append(number)
            else:
                earliest = min(earliest, call.deadline)
        for number in overdue:
            self._calls.pop(number).on_reply(None)
        if overdue and not self.is_open:
            self._wake.set()
        return earliest
