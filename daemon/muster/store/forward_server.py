"""Answers the requests that other nodes forward to this voter.

A put comes from `forwarding` on another node. It goes to `voter` if this node leads. Otherwise, the
reply says who leads.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

import msgspec
import trio

from muster.store.forward_stream import Outbox
from muster.store.proposals import ChangeOutcome, PendingChange, ResultOrError
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import OutcomeUnknown, Refused, RemoteError, UsageError
from muster_protocol.store import commands

if TYPE_CHECKING:
    from collections.abc import Sequence

    from muster.base.net.peers import PeerConnection
    from muster.base.world import Clock
    from muster.store.voter import Voter
    from muster_protocol.base.wire.raft import SeatRequest
    from muster_protocol.types import NodeId

REQUESTS_IN_FLIGHT_MAX: Final = 256
"""The most requests of one stream that this voter handles at a time, until their replies are sent.
It reads no further ones meanwhile."""

SEND_TIMEOUT_S: Final = 10.0
"""How long a reply may stay unread before the stream is closed."""

TIMEOUT_MAX_S: Final = 300.0
"""The most time that a forwarded request may wait, even if its sender asks for more."""

IDLE_TIMEOUT_S: Final = 600.0
"""A stream without requests for this time is closed; a node that still needs it dials again. A host
that lost its power never closes its streams, and each of its starts would leave another one
behind."""


class LocalStore(Protocol):
    """The component that executes forwarded requests. `ConsistencyManager` documents the
    methods."""

    def leader(self) -> NodeId | None: ...

    def propose_forwarded(self, changes: Sequence[PendingChange]) -> None: ...

    async def read_forwarded(
        self, operation: commands.Operation, *, deadline: float
    ) -> commands.StoreResult: ...

    async def change_seats_here(self, request: SeatRequest, *, deadline: float) -> None: ...


class ForwardServer(msgspec.Struct, eq=False):
    """Answers the requests that other nodes forward to this voter."""

    manager: LocalStore
    voter: Voter
    clock: Clock

    async def serve(self, connection: PeerConnection) -> None:
        """Answer one stream until it ends. Errors: RemoteError for an invalid request."""
        replies = _Replies(Outbox(connection, self.clock))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(replies.run)
            nursery.start_soon(self._close_when_idle, replies, nursery.cancel_scope)
            while data := await connection.receive():
                changes = []
                for message in commands.decode_forward(data):
                    replies.received += 1
                    replies.in_flight += 1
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
                await replies.wait_for_capacity()
            nursery.cancel_scope.cancel()

    def _electorate(self, number: int) -> commands.ConfigurationIs:
        electorate = self.voter.committed_configuration
        leader = self.manager.leader()
        return commands.ConfigurationIs(number, electorate, leader or "")

    async def _close_when_idle(self, replies: _Replies, scope: trio.CancelScope) -> None:
        last_received = -1
        while replies.received != last_received or replies.in_flight:
            last_received = replies.received
            await self.clock.sleep(IDLE_TIMEOUT_S)
        scope.cancel()

    async def _answer_seats(self, replies: _Replies, message: commands.ChangeSeats) -> None:
        try:
            deadline = self._deadline(message.timeout_s)
            await self.manager.change_seats_here(message.request, deadline=deadline)
        except (Refused, UsageError, OutcomeUnknown) as error:
            replies.add(self._reply(message.number, error))
        else:
            replies.add(commands.SeatsChanged(message.number))

    def _change(self, replies: _Replies, message: commands.Forward) -> PendingChange:
        def complete(_: PendingChange, outcome: ChangeOutcome) -> None:
            assert not callable(outcome), "a forwarded request is not forwarded again"
            replies.add(self._reply(message.number, outcome))

        return PendingChange(message.command, self._deadline(message.timeout_s), complete)

    def _deadline(self, timeout_s: float) -> float:
        """The deadline of a request. `timeout_s` may be any number. NaN counts as 0, because `max`
        keeps its first argument unless the second one is greater."""
        return self.clock.now() + min(max(0.0, timeout_s), TIMEOUT_MAX_S)

    async def _answer_read(self, replies: _Replies, message: commands.Forward) -> None:
        outcome: ResultOrError
        try:
            operation = message.command.operation
            deadline = self._deadline(message.timeout_s)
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

    outbox: Outbox
    _has_replies: trio.Event = msgspec.field(default_factory=trio.Event)
    _sent: trio.lowlevel.ParkingLot = msgspec.field(default_factory=trio.lowlevel.ParkingLot)
    received: int = 0
    """Requests since the stream began."""
    in_flight: int = 0
    """Requests whose replies are not sent yet."""

    def add(self, reply: commands.ForwardMessage) -> None:
        """Send a reply: at once if no other one can join it."""
        self.outbox.waiting.append(encode(reply))
        count = len(self.outbox.waiting)
        is_sent = count == self.in_flight and self.outbox.send_at_once()
        if not is_sent:
            self._has_replies.set()
        if not self.outbox.waiting:  # the connection has taken them, if only into its buffer
            self._note_sent(count)

    async def wait_for_capacity(self) -> None:
        while self.in_flight >= REQUESTS_IN_FLIGHT_MAX:
            await self._sent.park()

    async def run(self) -> None:
        """Send the replies that are added, until cancelled. Replies of one loop iteration are sent
        together. Errors: RemoteError if the other side does not read; as `PeerConnection.send` if
        it is gone."""
        while True:
            await self._has_replies.wait()
            self._has_replies = trio.Event()
            count = len(self.outbox.waiting)
            await self.outbox.send(timeout_s=SEND_TIMEOUT_S, timeout_message="replies are not read")
            self._note_sent(count)

    def _note_sent(self, count: int) -> None:
        self.in_flight -= count
        self._sent.unpark_all()


def _checked(message: commands.Forward) -> commands.Command:
    """The command of a request. Errors: RemoteError if our own forwarder never sends such a
    request."""
    try:
        commands.check_operation(message.command.operation)
    except UsageError as error:
        raise RemoteError("forward", str(error)) from error
    return message.command
