"""Connections between the processes of one host: whole frames, and calls that wait for replies."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from typing import Final, cast

import msgspec
import trio

from muster.base.endpoints import ByteStream
from muster.base.net.frames import FrameStream
from muster.runtime._frame_batcher import FrameBatcher
from muster_protocol.agents.link import AgentCall, CallLost, CallReply, CancelCall, Ending
from muster_protocol.errors import RemoteError
from muster_protocol.limits import FRAME_BYTES_MAX, HELLO_FRAME_BYTES_MAX

LOST: Final = CallLost(0)

TurnSender = FrameBatcher  # its released name


class Line:
    """The caller's end of one connection: it matches answers with calls."""

    def __init__(self, sender: FrameBatcher) -> None:
        self.sender = sender
        self._has_ended = False
        self._numbers = itertools.count(1)
        self._waiting: dict[int, tuple[Callable[[Ending], object], float, AgentCall]] = {}
        """For each call by its number: the function that gets the reply, and the deadline."""
        self.supports_cancel = False
        """The other end understands `CancelCall`."""
        self.busy_percent = 0
        """How busy the process at the other end is, by its last answer (`link.CallReply`)."""

    @property
    def hears_ends(self) -> bool:
        """The released name of `supports_cancel`."""
        return self.supports_cancel

    @hears_ends.setter
    def hears_ends(self, value: bool) -> None:
        self.supports_cancel = value

    def begin(
        self, call: AgentCall, done: Callable[[Ending], object], *, deadline: float = math.inf
    ) -> int:
        """Send a call. `done` gets its reply, or `CallLost` if the connection ends or `expire` is
        called after the `deadline`. Returns the number of the call, for `leave`."""
        if self._has_ended:
            done(LOST)
            return 0
        number = next(self._numbers)
        self._waiting[number] = done, deadline, call
        self.sender.add(msgspec.structs.replace(call, number=number))
        return number

    async def ask(self, call: AgentCall) -> Ending:
        """Send a call, and wait for its reply. Cancellation: as `leave`."""
        replies: list[Ending] = []
        done = trio.Event()

        def take(answer: Ending) -> None:
            replies.append(answer)
            done.set()

        number = self.begin(call, take)
        try:
            await done.wait()
        finally:
            self.leave(number)
        return replies[0]

    def answered(self, answer: Ending) -> None:
        """Give a reply to the call with its number. If nobody waits for it any more, drop it."""
        if isinstance(answer, CallReply) and answer.busy_percent:
            self.busy_percent = answer.busy_percent
        waiting = self._waiting.pop(answer.number, None)
        if waiting is not None:
            done, _, _ = waiting
            done(answer)

    def leave(self, number: int) -> None:
        """Cancel a call. If this call has no reply yet, it ends with `CallLost`, and
        the agent is notified."""
        if number in self._waiting:
            _, _, call = self._waiting[number]
            if self.supports_cancel:
                self.sender.add(CancelCall(call.agent, call.session, call.request))
            self.answered(CallLost(number))

    def expire(self, now: float) -> float:
        """End all calls whose deadline has passed, as `leave`. Returns the next deadline."""
        late = [number for number, (_, deadline, _) in self._waiting.items() if deadline <= now]
        for number in late:
            self.leave(number)
        return min((deadline for _, deadline, _ in self._waiting.values()), default=math.inf)

    def end(self) -> None:
        """The connection has ended. Each call that waits gets `CallLost`: it may have been carried
        out."""
        self._has_ended = True
        waiting = self._waiting
        self._waiting = {}
        for done, _, _ in waiting.values():
            done(LOST)


class Frames:
    """A `FrameStream` on a socket of trio, with the interface that releases have promised. The
    first frame that it receives must be short."""

    def __init__(self, stream: trio.SocketStream) -> None:
        self.stream = stream
        self._frames = FrameStream(
            cast("ByteStream", stream),  # it has all that `send` and `receive` use
            bytes_max=FRAME_BYTES_MAX,
            hello_bytes_max=HELLO_FRAME_BYTES_MAX,
        )

    async def receive(self) -> bytes | None:
        """The next frame; None if the stream has ended, even inside one. Errors: RemoteError."""
        try:
            payload = await self._frames.receive()
        except RemoteError as error:
            if error.cause != "truncated":
                raise
            return None
        self.raise_limit()
        return payload or None

    def raise_limit(self) -> None:
        """Take frames of any usual size from now on."""
        self._frames.raise_limit(FRAME_BYTES_MAX)

    async def send(self, payload: bytes) -> None:
        """Send one frame. Errors: trio.BrokenResourceError."""
        await self._frames.send(payload)
