"""Requests between nodes: on their way to the leader, and answered there.

A put comes from `requests` on a node that does not lead, and goes to `voter` on the leader.

**`Forwarder`** runs on every node. It keeps one stream to the node that it takes for the leader,
and matches replies to requests by number. A voter knows who leads. A node without a journal asks
any voter that it can reach, and a voter that does not lead answers who does.

If a request fails before it was handed to the stream, trying again is harmless. After that, the
leader may have proposed it, so its outcome is unknown.

**`ForwardServer`** runs on every voter. It hands requests on to the voter if that leads, and
otherwise answers who leads.

A frame costs more than the requests in it. So requests that are made in one turn of the event loop
leave in one frame, and so do replies. A waiting request is not a task either: its reply arrives by
a function call, and one timer looks after all deadlines.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from muster.runtime.timer import DeadlineTimer
from muster.store.proposals import (
    ChangeOutcome,
    OnAttemptDone,
    PendingChange,
    ResultOrError,
    attempt,
)
from muster_protocol.errors import OutcomeUnknown, Refused, RemoteError, UsageError
from muster_protocol.ground.wire.framing import encode
from muster_protocol.ground.wire.hello import Purpose
from muster_protocol.ground.wire.raft import SeatRequest
from muster_protocol.limits import WAITING_BYTES_MAX, WAITING_COMMANDS_MAX
from muster_protocol.store import commands
from muster_protocol.types import NodeId

if TYPE_CHECKING:
    from muster.ground.net.peers import PeerConnection
    from muster.ground.world import Clock
    from muster.store.agent import ConsistencyManager
    from muster.store.voter import Voter
    from muster.store.wiring import Ports

RETRY_S: Final = 0.05
"""Time between two attempts while there is no leader: a fraction of a failover (1.3 s)."""

DIAL_S: Final = 1.0
SILENCE_S: Final = 3.0
"""After this time without any reply, new requests go over a new stream. Links between voters use
the same time (`links`). No error reports a cut cable or a leader that lost its power, and data that
was sent into such a stream arrives minutes later, if at all."""

CHECK_LEADER_S: Final = 0.25
"""How often a waiting request checks whether another node leads by now. A leader sends heartbeats
as often. The old leader may have died without closing the stream. The request can then be sent to
the new one: it carries the same number, and takes effect only once."""

SERVED_AT_ONCE_MAX: Final = 256
"""The most requests of one stream that this voter handles at a time, until their replies have left.
It reads no further ones meanwhile."""

UNREAD_S: Final = 10.0
"""How long a reply may stay unread before the stream is closed."""

WITHIN_S_MAX: Final = 300.0
"""The most time that a forwarded request may wait, even if its sender asks for more."""

IDLE_S: Final = 600.0
"""A stream without requests for this time is closed; a node that still needs it dials again. A host
that lost its power never closes its streams, and each of its starts would leave another one
behind."""


class _Outbox(msgspec.Struct, eq=False):
    """Encoded messages that wait for a stream. Those of one turn of the loop share a frame."""

    connection: PeerConnection
    clock: Clock
    waiting: list[bytes] = []

    def send_at_once(self) -> bool:
        """Send the messages without a task, which saves two turns of the loop. False: a task has to
        call `send`, for the messages that still wait or for the rest of their frame."""
        first, *others = commands.frames_of(self.waiting)
        try:
            if others or not self.connection.send_nowait(first):
                return False
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return False  # `send` meets the same error, and ends the stream
        self.waiting = []
        return not self.connection.has_unsent

    async def send(self, *, within_s: float, unread: str) -> None:
        """Send the messages. Errors: as `PeerConnection.send`; RemoteError(`unread`) if the other
        side does not read a frame in time."""
        connection, frames, self.waiting = self.connection, commands.frames_of(self.waiting), []
        while frames or connection.has_unsent:
            with self.clock.move_on_after(within_s) as sending:
                await (connection.send(frames.pop(0)) if frames else connection.flush())
            if sending.cancelled_caught:
                raise RemoteError("forward", unread)


# --- on any node: towards the leader --------------------------------------------------------------


class _Call(msgspec.Struct, eq=False):
    """A request that waits for its reply."""

    answered: Callable[[commands.ForwardMessage | None], None]
    """Called once with the reply, or with None if there will be none."""
    deadline: float
    ends_with_leader: bool
    """Stop waiting as soon as another node leads."""


class _Channel:
    """One open stream to a voter, with the calls that wait on it."""

    def __init__(self, connection: PeerConnection, clock: Clock) -> None:
        self._connection = connection
        self._clock = clock
        self._calls: dict[int, _Call] = {}
        self._number = 0
        self._unanswered_since: float | None = None
        self._outbox = _Outbox(connection, clock)
        self._wake = trio.Event()
        self.is_open = True

    @property
    def is_silent(self) -> bool:
        """Whether a request has waited for `SILENCE_S` without any reply on this stream."""
        since = self._unanswered_since
        return since is not None and self._clock.now() >= since + SILENCE_S

    @property
    def is_waited_for(self) -> bool:
        """Whether there is a call without a reply."""
        return bool(self._calls)

    def retire(self) -> None:
        """Accept no more calls. The waiting ones may still get their replies; the stream closes
        after the last one."""
        self.is_open = False
        self._wake.set()

    async def run(self) -> None:
        """Send calls and match replies to them, until the stream ends, or until a retired one has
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
            calls, self._calls = self._calls, {}
            for call in calls.values():
                call.answered(None)
            with trio.CancelScope(shield=True):
                await self._connection.aclose()

    async def _read(self) -> None:
        while data := await self._connection.receive():
            for reply in commands.decode_forward(data):
                self._unanswered_since = None
                call = self._calls.pop(reply.number, None)
                if call is not None:
                    call.answered(reply)
            if not self.is_open:
                self._wake.set()

    async def _write(self, scope: trio.CancelScope) -> None:
        """Send the calls. Errors: as `PeerConnection.send`; RemoteError if the other side does not
        read."""
        while self.is_open or self._calls:
            await self._outbox.send(within_s=SILENCE_S, unread="requests are not read")
            has_more = self._outbox.waiting or self._connection.has_unsent
            if not has_more and (self.is_open or self._calls):
                self._wake = trio.Event()
                await self._wake.wait()
                await self._clock.sleep(0)  # requests of the same turn join the frame
        scope.cancel()

    def call(self, make: Callable[[int], bytes], call: _Call) -> None:
        """Add the request `make(number)`. Call `send` after the last one."""
        self._number += 1
        self._calls[self._number] = call
        if self._unanswered_since is None:
            self._unanswered_since = self._clock.now()
        self._outbox.waiting.append(make(self._number))

    def send(self) -> None:
        """Send the added requests: at once, unless earlier ones wait for their replies. Under such
        a load, more will come in this turn."""
        waiting = len(self._outbox.waiting)
        if waiting and not (waiting == len(self._calls) and self._outbox.send_at_once()):
            self._wake.set()

    def end_overdue(self, now: float, *, is_outdated: bool) -> float:
        """End the calls whose deadline has passed and, if another node leads (`is_outdated`), those
        that only a leader can answer. Returns the earliest deadline of the others."""
        earliest = math.inf
        over = []
        for number, call in self._calls.items():
            if call.deadline <= now or (is_outdated and call.ends_with_leader):
                over.append(number)
            else:
                earliest = min(earliest, call.deadline)
        for number in over:
            self._calls.pop(number).answered(None)
        if over and not self.is_open:
            self._wake.set()
        return earliest


class Forwarder:
    """Brings this node's requests to the leader."""

    def __init__(
        self,
        ports: Ports,
        *,
        leader: Callable[[], NodeId | None],
        learned: Callable[[NodeId], None],
    ) -> None:
        """`leader` returns the leader that this node knows. `learned` is called with the leader
        that another node has named."""
        self._ports = ports
        self._me, self._clock = ports.me, ports.world.clock
        self._leader = leader
        self._learned = learned
        self._channels: dict[NodeId, _Channel] = {}
        self._retired: list[tuple[NodeId, _Channel]] = []
        """Silent streams on which calls still wait."""
        self._dialling = trio.Lock()
        self._hint: NodeId | None = None
        self._unreached: NodeId | None = None
        """The node to which the last wanted stream could not be made."""
        self._nursery: trio.Nursery | None = None
        self._alarm = DeadlineTimer(self._clock, self._end_overdue)
        self.forwarded = self.waiting = self.waiting_bytes = 0

    async def run(self) -> None:
        """Run the streams, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                await self._alarm.run()
            finally:
                self._nursery = None  # before the nursery refuses new tasks

    def forward(
        self, changes: Sequence[PendingChange], on_attempt_done: OnAttemptDone
    ) -> Sequence[PendingChange]:
        """Make one attempt for each of these changes. They leave in one frame. Without a stream to
        the leader, this returns the changes unsent: use `attempt`, which dials.

        Outcomes that are errors: OutcomeUnknown; UsageError; Refused if trying again does not help,
        with "overload" if too many requests wait here already.
        """
        target = self._target()
        channel = self._channels.get(target) if target is not None else None
        if channel is None or not channel.is_open or channel.is_silent:
            return changes
        self._send(channel, changes, on_attempt_done)
        return ()

    async def attempt(
        self, command: commands.Command, *, deadline: float
    ) -> commands.StoreResult | None:
        """Make one attempt for a change or a read, and dial first if need be. None: nothing was
        proposed, and it can be tried again. Errors: those that `forward` gives as outcomes.

        The caller's task dials. So a request that its caller gives up no longer waits for its turn
        to dial, and does not keep others waiting.
        """
        target = self._target()
        if target is None:
            return None
        command, data = commands.checked_command(command)
        channel: _Channel | None = None
        self._reserve(len(data))
        try:
            with self._clock.move_on_at(deadline):
                channel = await self._channel(target)
        finally:
            self._release(len(data))
        self._unreached = target if channel is None else None
        if channel is None:
            self._hint = None
            return None
        return await attempt(functools.partial(self._send, channel), command, deadline=deadline)

    def _send(
        self, channel: _Channel, changes: Sequence[PendingChange], on_attempt_done: OnAttemptDone
    ) -> None:
        for change in changes:
            try:
                change.command, change.encoded = commands.checked_command(change.command)
                self._reserve(len(change.encoded))
            except (Refused, UsageError) as error:
                on_attempt_done(change, error)
            else:
                change.on_attempt_done = on_attempt_done
                self._call(channel, change)
        channel.send()

    def _call(self, channel: _Channel, change: PendingChange) -> None:
        def answered(reply: commands.ForwardMessage | None) -> None:
            self._release(len(change.encoded))
            on_done, change.on_attempt_done = change.on_attempt_done, None
            if on_done is not None:
                on_done(change, self._outcome(reply, change.command))

        self.forwarded += 1
        within_s = change.deadline - self._clock.now()
        call = _Call(answered, change.deadline, ends_with_leader=True)
        channel.call(lambda number: commands.encode_forward(number, within_s, change.encoded), call)
        self._alarm.at(min(change.deadline, self._clock.now() + CHECK_LEADER_S))

    def _reserve(self, size_bytes: int) -> None:
        """Count a request that waits. Errors: Refused("overload")."""
        full = self.waiting_bytes + size_bytes > WAITING_BYTES_MAX
        if full or self.waiting >= WAITING_COMMANDS_MAX:
            raise Refused("overload", "too many requests wait for an answer from the leader")
        self.waiting += 1
        self.waiting_bytes += size_bytes

    def _release(self, size_bytes: int) -> None:
        self.waiting -= 1
        self.waiting_bytes -= size_bytes

    def _end_overdue(self, now: float) -> float:
        """End calls whose deadline has passed or whose leader has changed. Returns when to call
        this again."""
        leader = self._leader()
        earliest = math.inf
        self._retired = [
            (node, channel) for node, channel in self._retired if channel.is_waited_for
        ]
        for node, channel in [*self._channels.items(), *self._retired]:
            is_outdated = leader not in (node, None)
            earliest = min(earliest, channel.end_overdue(now, is_outdated=is_outdated))
        return min(earliest, now + CHECK_LEADER_S) if earliest < math.inf else math.inf

    @property
    def channels(self) -> int:
        """Streams to voters, open or just closed."""
        return len(self._channels)

    async def ask_configuration(self, voter: NodeId) -> commands.ConfigurationIs | None:
        """The electorate as `voter` knows it; None if it does not answer in time."""
        deadline = self._clock.now() + 2 * DIAL_S
        reply = await self._ask(
            voter, lambda number: encode(commands.AskConfiguration(number)), deadline
        )
        return reply if isinstance(reply, commands.ConfigurationIs) else None

    async def change_seats(self, request: SeatRequest, *, deadline: float) -> bool | None:
        """Make one attempt at the leader. None: nothing was done. False: it is not known whether
        anything was done.

        Errors: Refused; UsageError.
        """
        target = self._target()
        if target is None:
            return None
        within_s = deadline - self._clock.now()
        reply = await self._ask(
            target,
            lambda number: encode(commands.ChangeSeats(number, within_s, request)),
            deadline,
            ends_with_leader=True,
        )
        self._unreached = target if reply is None else None
        if isinstance(reply, commands.Declined):
            error = UsageError(reply.message) if reply.reason == "usage" else None
            raise error or Refused(reply.reason, reply.message)
        if isinstance(reply, commands.NotLeader):
            self._redirected(reply)
            return None
        if reply is None:  # the hint may be outdated: ask another voter next
            self._hint = None
        return isinstance(reply, commands.SeatsChanged)

    async def _ask(
        self,
        voter: NodeId,
        make: Callable[[int], bytes],
        deadline: float,
        *,
        ends_with_leader: bool = False,
    ) -> commands.ForwardMessage | None:
        """Send one question to `voter` and wait for the reply. None if no reply comes in time or,
        for `ends_with_leader`, before another node leads."""
        done = trio.Event()
        heard: list[commands.ForwardMessage | None] = []

        def answered(reply: commands.ForwardMessage | None) -> None:
            heard.append(reply)
            done.set()

        with self._clock.move_on_at(deadline):
            channel = await self._channel(voter)
            if channel is None:
                return None
            channel.call(make, _Call(answered, deadline, ends_with_leader))
            channel.send()
            self._alarm.at(min(deadline, self._clock.now() + CHECK_LEADER_S))
            await done.wait()
        return heard[0] if heard else None

    def _outcome(
        self, reply: commands.ForwardMessage | None, command: commands.Command
    ) -> ResultOrError | None:
        if isinstance(reply, commands.Committed) and commands.answers(
            reply.result, command.operation
        ):
            return reply.result
        if isinstance(reply, commands.NotLeader):
            self._redirected(reply)
            return None
        if isinstance(reply, commands.Declined):
            return Refused(reply.reason, reply.message)
        # No reply, `NotConfirmed`, or a result that does not fit the command.
        if commands.is_read(command.operation):
            return None
        return OutcomeUnknown(
            "the leader was lost before it answered; a retry with the same id shows the outcome"
        )

    def _redirected(self, reply: commands.NotLeader) -> None:
        self._hint = NodeId(reply.leader) if reply.leader else None
        if self._hint is not None:
            self._learned(self._hint)

    def _target(self) -> NodeId | None:
        """The node that gets the next request: the leader, or another voter if the leader is
        unknown or could not be reached. That voter may know who leads."""
        leader = self._leader() or self._hint
        if leader not in (None, self._me, self._unreached):
            return leader
        if self._leader() == self._me:
            return None  # this node has just been elected, so the next attempt stays here
        others = [voter for voter in self._ports.live_replicas() if voter != self._me]
        others.sort(key=lambda voter: voter == self._unreached)
        return others[0] if others else self._unreached

    async def _channel(self, target: NodeId) -> _Channel | None:
        """The stream to `target`, dialled if need be; None if it cannot be reached."""
        async with self._dialling:
            channel = self._channels.get(target)
            if channel is not None and channel.is_open:
                if not channel.is_silent:
                    return channel
                # The node may be cut off. Dial it again, but let the old stream's calls wait on.
                channel.retire()
                self._retired.append((target, channel))
            address = self._ports.address_of(target)
            if address is None or self._nursery is None:
                return None
            try:
                with self._clock.move_on_after(DIAL_S) as scope:
                    connection = await self._ports.streams.dial(target, address, Purpose.PROPOSE)
                if scope.cancelled_caught:
                    return None
            except (RemoteError, OSError, trio.BrokenResourceError):
                return None  # the streams count refusals
            self._channels = {node: held for node, held in self._channels.items() if held.is_open}
            channel = _Channel(connection, self._clock)
            if not self._start_reading(channel):
                await connection.aclose()
                return None
            self._channels[target] = channel
            return channel

    def _start_reading(self, channel: _Channel) -> bool:
        """False if the forwarder ended while the stream was dialled."""
        if self._nursery is None:
            return False
        self._nursery.start_soon(channel.run)
        return True


# --- on a voter: requests of other nodes ----------------------------------------------------------


class ForwardServer(msgspec.Struct, eq=False):
    """Answers the requests that other nodes forward to this voter."""

    manager: ConsistencyManager
    voter: Voter
    clock: Clock

    async def serve(self, connection: PeerConnection) -> None:
        """Answer one stream until it ends. Errors: RemoteError for an invalid request."""
        replies = _Replies(_Outbox(connection, self.clock))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(replies.run)
            nursery.start_soon(self._close_when_idle, replies, nursery.cancel_scope)
            while data := await connection.receive():
                changes = []
                for message in commands.decode_forward(data):
                    replies.taken += 1
                    replies.expected += 1
                    if isinstance(message, commands.AskConfiguration):
                        replies.add(self._electorate(message.number))
                    elif isinstance(message, commands.ChangeSeats):
                        nursery.start_soon(self._answer_seats, replies, message)
                    elif not isinstance(message, commands.Forward):
                        raise RemoteError("forward", "a reply where a request was expected")
                    elif commands.is_read(_checked(message).operation):
                        nursery.start_soon(self._answer_read, replies, message)
                    else:  # a change: those of one frame are proposed together
                        changes.append(self._change(replies, message))
                if changes:
                    self.manager.propose_forwarded(changes)
                await replies.wait_for_room()
            nursery.cancel_scope.cancel()

    def _electorate(self, number: int) -> commands.ConfigurationIs:
        electorate, leader = self.voter.committed_configuration, self.manager.leader()
        return commands.ConfigurationIs(number, electorate, leader or "")

    async def _close_when_idle(self, replies: _Replies, scope: trio.CancelScope) -> None:
        heard = -1
        while replies.taken != heard or replies.expected:
            heard = replies.taken
            await self.clock.sleep(IDLE_S)
        scope.cancel()

    async def _answer_seats(self, replies: _Replies, message: commands.ChangeSeats) -> None:
        try:
            deadline = self._deadline(message.within_s)
            await self.manager.change_seats_here(message.request, deadline=deadline)
        except (Refused, UsageError, OutcomeUnknown) as error:
            replies.add(self._reply(message.number, error))
        else:
            replies.add(commands.SeatsChanged(message.number))

    def _change(self, replies: _Replies, message: commands.Forward) -> PendingChange:
        def settle(_: PendingChange, outcome: ChangeOutcome) -> None:
            assert not callable(outcome), "a forwarded request is not forwarded again"
            replies.add(self._reply(message.number, outcome))

        return PendingChange(message.command, self._deadline(message.within_s), settle)

    def _deadline(self, within_s: float) -> float:
        """When to give up a request. `within_s` may be any number. NaN counts as 0, because `max`
        keeps its first argument unless the second one is greater."""
        return self.clock.now() + min(max(0.0, within_s), WITHIN_S_MAX)

    async def _answer_read(self, replies: _Replies, message: commands.Forward) -> None:
        outcome: ResultOrError
        try:
            operation, deadline = message.command.operation, self._deadline(message.within_s)
            outcome = await self.manager.read_forwarded(operation, deadline=deadline)
        except (Refused, UsageError) as error:
            outcome = error
        replies.add(self._reply(message.number, outcome))

    def _reply(self, number: int, outcome: ResultOrError) -> commands.ForwardMessage:
        if isinstance(outcome, Refused):
            if outcome.reason != "not-leader":
                return commands.Declined(number, outcome.reason, str(outcome))
            return commands.NotLeader(number, self.manager.leader() or "")
        if isinstance(outcome, UsageError):
            return commands.Declined(number, "usage", str(outcome))
        if isinstance(outcome, Exception):
            assert isinstance(outcome, OutcomeUnknown), outcome
            return commands.NotConfirmed(number)
        return commands.Committed(number, outcome)


class _Replies(msgspec.Struct, eq=False):
    """The replies that must still be sent on one stream."""

    outbox: _Outbox
    _filled: trio.Event = msgspec.field(default_factory=trio.Event)
    _sent: trio.lowlevel.ParkingLot = msgspec.field(default_factory=trio.lowlevel.ParkingLot)
    taken: int = 0
    """Requests since the stream began."""
    expected: int = 0
    """Requests whose replies have not left yet."""

    def add(self, reply: commands.ForwardMessage) -> None:
        """Send a reply: at once if no other one can join it."""
        self.outbox.waiting.append(encode(reply))
        count = len(self.outbox.waiting)
        if not (count == self.expected and self.outbox.send_at_once()):
            self._filled.set()
        if not self.outbox.waiting:  # the connection has taken them, if only into its buffer
            self._have_left(count)

    async def wait_for_room(self) -> None:
        while self.expected >= SERVED_AT_ONCE_MAX:
            await self._sent.park()

    async def run(self) -> None:
        """Send the replies that are added, until cancelled. Replies of one turn of the loop leave
        together. Errors: RemoteError if the other side does not read; as `PeerConnection.send` if
        it is gone."""
        while True:
            await self._filled.wait()
            self._filled = trio.Event()
            count = len(self.outbox.waiting)
            await self.outbox.send(within_s=UNREAD_S, unread="replies are not read")
            self._have_left(count)

    def _have_left(self, count: int) -> None:
        self.expected -= count
        self._sent.unpark_all()


def _checked(message: commands.Forward) -> commands.Command:
    """The command of a request. Errors: RemoteError if our own forwarder never sends such a
    request."""
    try:
        commands.check_operation(message.command.operation)
    except UsageError as error:
        raise RemoteError("forward", str(error)) from error
    return message.command
