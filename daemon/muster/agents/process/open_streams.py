"""Connects the `StreamBuffer`s of a process with callers, actions and time (`agents.streams`)."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Sequence
from typing import Final

import trio

from muster.agents.process.admission import call_id
from muster.agents.process.large_values import FETCHED_POLL_INTERVAL_S, LargeValues
from muster.agents.process.open_calls import Respond
from muster.agents.process.turn_feed import Reader
from muster.base.world import Clock, TrioClock
from muster.runtime.generators import Outlet
from muster.runtime.timer import DeadlineTimer
from muster_protocol.agents import chunks, streams
from muster_protocol.agents.link import AgentCall, CallOutcome, CallReply, CancelCall, Ending
from muster_protocol.agents.payloads import Payload
from muster_protocol.agents.streams import Pull, StreamBuffer
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import RemoteError
from muster_protocol.limits import BLOB_BYTES_MAX
from muster_protocol.programs.agent_names import called_name, holder_of

SWEEP_INTERVAL_S: Final = 1.0

ENDED_BYTES_MAX: Final = 64 * 1024 * 1024
OVERHEAD_BYTES: Final = 4 * 1024
"""The memory of all ended streams, and what each counts besides its items. `async_actions_max`
bounds the running ones. One with a large item stays for as long as it has a caller."""

_PULLS: Final[Decoder[Pull]] = Decoder(Pull)
_TRANSFERS: Final[Decoder[chunks.Transfer]] = Decoder(chunks.Transfer)


class _Stream(Outlet):
    """A buffer, with the callers and the action that wait for it."""

    def __init__(
        self, call: AgentCall, clock: Clock, waiting: dict[CancelCall, _Stream], large: LargeValues
    ) -> None:
        self.call = _name_of(call)
        self.key = _key_of(call)
        self.buffer = StreamBuffer(os.urandom(16).hex(), call.agent, now=clock.now())
        self.pulls: list[tuple[CancelCall, int, Respond]] = []
        self.item_bytes_max = BLOB_BYTES_MAX if call.takes_blobs else streams.ITEM_BYTES_MAX
        self._action = call.action
        self._large = large
        self.ticket_id = ""
        """The id of the large item that was offered last."""
        self._clock = clock
        self._waiting = waiting
        self._paused = trio.lowlevel.ParkingLot()

    async def begin_try(self) -> bool:
        return self.buffer.begin_try()

    async def put(self, item: bytes | Payload, /) -> None:
        while not self.buffer.put(item):
            await self._paused.park()
        self._answer_pulls()

    def extend(self, items: Sequence[bytes]) -> None:
        self.buffer.extend(items)
        self._answer_pulls()

    def end(self, ending: Ending) -> None:
        self.buffer.end(ending)
        self._answer_pulls()

    def pull(self, call: AgentCall, after: int, caller: Respond) -> None:
        self.pulls.append((_name_of(call), after, caller))
        self._answer_pulls()
        self._paused.unpark_all()

    def leave(self) -> None:
        for _, _, caller in self._take_pulls():
            caller(streams.broken("its caller has left"))  # a daemon on the way still waits
        self.buffer.leave()
        self._discard_large()
        self._paused.unpark_all()

    def _take_pulls(self) -> list[tuple[CancelCall, int, Respond]]:
        pulls = self.pulls
        self.pulls = []
        for name, _, _ in pulls:
            self._waiting.pop(name, None)
        return pulls

    def _answer_pulls(self) -> None:
        for name, after, caller in self._take_pulls():
            if (ending := self.buffer.pull(after, now=self._clock.now())) is not None:
                caller(self._offer(name, after, ending) if isinstance(ending, Payload) else ending)
            else:
                self.pulls.append((name, after, caller))
                self._waiting[name] = self
        if not self.buffer.has_large_item:
            self._discard_large()

    def _offer(self, pull: CancelCall, after: int, item: Payload) -> CallReply:
        """A repeated pull gets the same ticket, so that a late duplicate ends no transfer."""
        if pull == self.call:
            return self.buffer.batch()
        self._discard_large()
        self.ticket_id = f"{self.buffer.id[:16]}{after:016x}"
        outcome = self._large.item((self.call.agent, self.ticket_id), self._action, item)
        return CallReply(0, encode(outcome))

    def _discard_large(self) -> None:
        self._large.discard((self.call.agent, self.ticket_id))


class OpenStreams:
    """The streams of one process."""

    def __init__(
        self,
        clock: Clock | None = None,
        abandon: Callable[[CancelCall], None] = lambda _: None,
        large: LargeValues | None = None,
    ) -> None:
        """`abandon` notifies an agent that the caller of this call has left."""
        self._clock = clock or TrioClock()
        self._abandon = abandon
        self._large = large or LargeValues(self._clock)
        self._by_id: dict[str, _Stream] = {}
        self._by_call: dict[tuple[str, str, str], _Stream] = {}
        self._waiting: dict[CancelCall, _Stream] = {}
        self.expiry = DeadlineTimer(self._clock, self._sweep)

    def open(
        self, call: AgentCall, caller: Respond, deliver: Callable[[AgentCall, Respond], None]
    ) -> None:
        """Take an opening call, which has the action's own name. `deliver`: to the mailbox."""
        stream = self._by_call.get(_key_of(call))
        if stream is not None and stream.buffer.takes_retry:
            stream.pull(call, 0, caller)
            return
        stream = _Stream(call, self._clock, self._waiting, self._large)
        self._by_id[stream.buffer.id] = self._by_call[stream.key] = stream
        self.expiry.at(self._clock.now() + SWEEP_INTERVAL_S)
        stream.pull(call, 0, caller)
        deliver(call, stream.end)

    def outlet(self, agent: str, action: str, id_: str) -> Outlet | None:
        """The stream of a running action. `agent`, `id_`: as in its `ActionContext`."""
        stream = self._by_call.get((agent, action, id_))
        return None if stream is None or stream.buffer.has_ended else stream

    def reader_of(self, call: AgentCall) -> Reader | None:
        """The stream that this call of a durable turn has opened."""
        stream = self._by_call.get(_key_of(call))
        return None if stream is None or stream.buffer.has_ended else stream

    def pull(self, call: AgentCall, caller: Respond) -> None:
        """Take a call of `streams.PULL`."""
        try:
            pull = _PULLS.decode(call.params)
        except RemoteError as error:
            caller(CallReply(0, encode(CallOutcome(refusal="usage", why=str(error)))))
            return
        stream = self._by_id.get(pull.id)
        if stream is None or stream.call.agent != call.agent:
            caller(streams.GONE)
        elif pull.leaves:
            self._leave(stream)
            caller(CallReply(0, encode(CallOutcome())))
        else:
            stream.pull(call, pull.after, caller)

    def note_transfer(self, call: AgentCall) -> None:
        """A caller that has its large item, or reads it in chunks, needs no extra time for it."""
        if call.action not in (chunks.RELEASE, chunks.DOWNLOAD):
            return
        try:
            ticket_id = _TRANSFERS.decode(call.params).id
        except RemoteError:  # `LargeValues.serve` refuses the call
            return
        for stream in self._by_id.values():
            if (stream.call.agent, stream.ticket_id) == (call.agent, ticket_id):
                stream.buffer.idle_since = self._clock.now()

    def caller_left(self, cancel: CancelCall) -> bool:
        """Returns whether this call has waited for a stream."""
        if (stream := self._waiting.get(cancel)) is not None:
            self._leave(stream)
        return stream is not None

    async def wait_until_read(self, holder: str) -> None:
        """Wait until no stream of this agent or shard expects a pull."""
        own = [each for each in self._by_id.values() if holder_of(each.call.agent) == holder]
        for stream in own:
            while stream.buffer.has_caller:
                await self._clock.sleep(FETCHED_POLL_INTERVAL_S)

    def _leave(self, stream: _Stream) -> None:
        stream.leave()
        if not stream.buffer.has_ended:
            self._abandon(stream.call)

    def _sweep(self, now: float) -> float:
        """Give up silent callers, and delete ended streams: first those that nobody reads."""
        size = 0
        newest_first = reversed(self._by_id.values())
        for stream in sorted(newest_first, key=lambda each: not each.buffer.has_caller):
            buffer = stream.buffer
            idle_s = 0.0 if stream.pulls else now - buffer.idle_since
            if buffer.has_caller and idle_s >= streams.IDLE_TIMEOUT_S:
                self._leave(stream)
            if buffer.has_ended and not (buffer.has_caller and buffer.has_large_item):
                size += buffer.size + OVERHEAD_BYTES
                if size > ENDED_BYTES_MAX or idle_s >= streams.RETENTION_S:
                    size -= buffer.size + OVERHEAD_BYTES
                    del self._by_id[buffer.id]
                    if self._by_call.get(stream.key) is stream:
                        del self._by_call[stream.key]
        return now + SWEEP_INTERVAL_S if self._by_id else math.inf


def _name_of(call: AgentCall) -> CancelCall:
    return CancelCall(call.agent, call.session, call.request)


def _key_of(call: AgentCall) -> tuple[str, str, str]:
    return called_name(call.agent), call.action, call_id(call)
