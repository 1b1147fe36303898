"""Forwards the requests of a node that does not lead to the leader.

A put comes from `requests`, and goes to `forward_server` on the leader.

`Forwarder` runs on every node. It keeps one stream (`forward_stream`) to the node that it takes for
the leader, and one timer for all deadlines. A voter knows who leads. A node without a journal (Raft
log) asks any voter that it can reach, and a voter that does not lead answers who does.

Renewals of clients' leases have a second stream. Behind large writes, they would come too late.

If a request fails before it was handed to the stream, a retry is harmless. After that, the
leader may have proposed it, so its outcome is unknown.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from muster.runtime.timer import DeadlineTimer
from muster.store.forward_stream import ForwardCall, ForwardChannel
from muster.store.proposals import OnAttemptDone, PendingChange, ResultOrError, attempt
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.base.wire.raft import SeatRequest
from muster_protocol.errors import OutcomeUnknown, Refused, RemoteError, UsageError
from muster_protocol.limits import WAITING_BYTES_MAX, WAITING_COMMANDS_MAX
from muster_protocol.store import commands
from muster_protocol.types import NodeId

if TYPE_CHECKING:
    from muster.store.ports import Ports

RETRY_INTERVAL_S: Final = 0.05
"""Time between two attempts while there is no leader: a fraction of a failover (1.3 s)."""

DIAL_TIMEOUT_S: Final = 1.0
LEADER_CHECK_INTERVAL_S: Final = 0.25
"""How often a waiting request checks whether another node leads by now. A leader sends heartbeats
as often. The old leader may have died without closing the stream. The request can then be sent to
the new one: it carries the same number, and takes effect only once."""


class _Route(NamedTuple):
    """The voter to which a stream leads, and whether it is the one for renewals."""

    voter: NodeId
    is_for_renewals: bool = False


class Forwarder:
    """Forwards this node's requests to the leader."""

    def __init__(
        self,
        ports: Ports,
        *,
        leader: Callable[[], NodeId | None],
        on_leader_hint: Callable[[NodeId], None],
    ) -> None:
        """`leader` returns the leader that this node knows. `on_leader_hint` is called with the
        leader that another node has named."""
        self._ports = ports
        self._me = ports.me
        self._clock = ports.world.clock
        self._leader = leader
        self._on_leader_hint = on_leader_hint
        self._channels: dict[_Route, ForwardChannel] = {}
        self._draining: list[tuple[_Route, ForwardChannel]] = []
        """Unresponsive streams on which calls still wait."""
        self._dialling = trio.Lock()
        self._leader_hint: NodeId | None = None
        self._unreachable: NodeId | None = None
        """The target of the last attempt, if it could not be reached."""
        self._nursery: trio.Nursery | None = None
        self._timer = DeadlineTimer(self._clock, self._end_overdue)
        self.forwarded = 0
        self.waiting = 0
        self.waiting_bytes = 0

    async def run(self) -> None:
        """Run the streams, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                await self._timer.run()
            finally:
                self._nursery = None  # before the nursery refuses new tasks

    def forward(
        self, changes: Sequence[PendingChange], on_attempt_done: OnAttemptDone
    ) -> Sequence[PendingChange]:
        """Make one attempt for each of these changes. They are sent in one frame. Without a stream
        to the leader, this returns the changes unsent: use `attempt`, which dials.

        Outcomes that are errors: OutcomeUnknown; UsageError; Refused if a retry does not help,
        with "overload" if too many requests wait here already.
        """
        target = self._target()
        channel = self._channels.get(_Route(target)) if target is not None else None
        if channel is None or not channel.is_open or channel.is_unresponsive:
            return changes
        self._send(channel, changes, on_attempt_done)
        return ()

    async def attempt(
        self, command: commands.Command, *, deadline: float
    ) -> commands.StoreResult | None:
        """Make one attempt for a change or a read, and dial first if need be. None: nothing was
        proposed, and it can be retried. Errors: those that `forward` gives as outcomes.

        The caller's task dials. So a cancelled request no longer waits for its turn
        to dial, and does not keep others waiting.
        """
        target = self._target()
        if target is None:
            return None
        command, data = commands.checked_command(command)
        route = _Route(target, isinstance(command.operation, commands.Renew))
        channel: ForwardChannel | None = None
        self._reserve(len(data))
        try:
            with self._clock.move_on_at(deadline):
                channel = await self._channel(route)
        finally:
            self._release(len(data))
        self._unreachable = target if channel is None else None
        if channel is None:
            self._leader_hint = None
            return None
        return await attempt(functools.partial(self._send, channel), command, deadline=deadline)

    def _send(
        self,
        channel: ForwardChannel,
        changes: Sequence[PendingChange],
        on_attempt_done: OnAttemptDone,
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

    def _call(self, channel: ForwardChannel, change: PendingChange) -> None:
        def on_reply(reply: commands.ForwardMessage | None) -> None:
            self._release(len(change.encoded))
            on_done = change.on_attempt_done
            change.on_attempt_done = None
            if on_done is not None:
                on_done(change, self._outcome(reply, change.command))

        self.forwarded += 1
        timeout_s = change.deadline - self._clock.now()
        call = ForwardCall(on_reply, change.deadline, ends_with_leader=True)
        channel.call(
            lambda number: commands.encode_forward(number, timeout_s, change.encoded), call
        )
        self._timer.at(min(change.deadline, self._clock.now() + LEADER_CHECK_INTERVAL_S))

    def _reserve(self, size_bytes: int) -> None:
        """Count a request that waits. Errors: Refused("overload")."""
        is_full = self.waiting_bytes + size_bytes > WAITING_BYTES_MAX
        if is_full or self.waiting >= WAITING_COMMANDS_MAX:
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
        self._draining = [
            (route, channel) for route, channel in self._draining if channel.has_pending_calls
        ]
        for route, channel in [*self._channels.items(), *self._draining]:
            is_outdated = leader not in (route.voter, None)
            earliest = min(earliest, channel.end_overdue(now, is_outdated=is_outdated))
        return min(earliest, now + LEADER_CHECK_INTERVAL_S) if earliest < math.inf else math.inf

    @property
    def channels(self) -> int:
        """Streams to voters, open or just closed."""
        return len(self._channels)

    async def ask_configuration(self, voter: NodeId) -> commands.ConfigurationIs | None:
        """The electorate as `voter` knows it; None if it does not answer in time."""
        deadline = self._clock.now() + 2 * DIAL_TIMEOUT_S
        reply = await self._ask(
            voter, lambda number: encode(commands.AskConfiguration(number)), deadline
        )
        return reply if isinstance(reply, commands.ConfigurationIs) else None

    async def change_seats(self, request: SeatRequest, *, deadline: float) -> bool | None:
        """Make one attempt at the leader to change the Raft configuration. None: nothing was done.
        False: it is not known whether anything was done.

        Errors: Refused; UsageError.
        """
        target = self._target()
        if target is None:
            return None
        timeout_s = deadline - self._clock.now()
        reply = await self._ask(
            target,
            lambda number: encode(commands.ChangeSeats(number, timeout_s, request)),
            deadline,
            ends_with_leader=True,
        )
        self._unreachable = target if reply is None else None
        if isinstance(reply, commands.Declined):
            if reply.reason == "usage":
                raise UsageError(reply.message)
            raise Refused(reply.reason, reply.message)
        if isinstance(reply, commands.NotLeader):
            self._redirected(reply)
            return None
        if reply is None:  # the hint may be outdated: ask another voter next
            self._leader_hint = None
        return isinstance(reply, commands.SeatsChanged)

    async def _ask(
        self,
        voter: NodeId,
        encode_request: Callable[[int], bytes],
        deadline: float,
        *,
        ends_with_leader: bool = False,
    ) -> commands.ForwardMessage | None:
        """Send one request to `voter` and wait for the reply. None if no reply comes in time or,
        for `ends_with_leader`, before another node leads."""
        done = trio.Event()
        replies: list[commands.ForwardMessage | None] = []

        def on_reply(reply: commands.ForwardMessage | None) -> None:
            replies.append(reply)
            done.set()

        with self._clock.move_on_at(deadline):
            channel = await self._channel(_Route(voter))
            if channel is None:
                return None
            channel.call(encode_request, ForwardCall(on_reply, deadline, ends_with_leader))
            channel.send()
            self._timer.at(min(deadline, self._clock.now() + LEADER_CHECK_INTERVAL_S))
            await done.wait()
        return replies[0] if replies else None

    def _outcome(
        self, reply: commands.ForwardMessage | None, command: commands.Command
    ) -> ResultOrError | None:
        if isinstance(reply, commands.Committed) and commands.is_result_of(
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
        self._leader_hint = NodeId(reply.leader) if reply.leader else None
        if self._leader_hint is not None:
            self._on_leader_hint(self._leader_hint)

    def _target(self) -> NodeId | None:
        """The node that gets the next request: the leader, or another voter if the leader is
        unknown or could not be reached. That voter may know who leads."""
        leader = self._leader() or self._leader_hint
        if leader not in (None, self._me, self._unreachable):
            return leader
        if self._leader() == self._me:
            return None  # this node has just been elected, so the next attempt stays here
        others = [voter for voter in self._ports.live_replicas() if voter != self._me]
        others.sort(key=lambda voter: voter == self._unreachable)
        return others[0] if others else self._unreachable

    async def _channel(self, route: _Route) -> ForwardChannel | None:
        """A stream, dialled if need be; None if its voter cannot be reached."""
        target = route.voter
        async with self._dialling:
            channel = self._channels.get(route)
            if channel is not None and channel.is_open:
                if not channel.is_unresponsive:
                    return channel
                # The node may be isolated. Dial it again, but let the old stream's calls wait on.
                channel.drain()
                self._draining.append((route, channel))
            address = self._ports.address_of(target)
            if address is None or self._nursery is None:
                return None
            try:
                with self._clock.move_on_after(DIAL_TIMEOUT_S) as scope:
                    connection = await self._ports.streams.dial(target, address, Purpose.PROPOSE)
                if scope.cancelled_caught:
                    return None
            except (RemoteError, OSError, trio.BrokenResourceError):
                return None  # the streams count refusals
            self._channels = {
                each: other for each, other in self._channels.items() if other.is_open
            }
            channel = ForwardChannel(connection, self._clock)
            if not self._start_reading(channel):
                await connection.aclose()
                return None
            self._channels[route] = channel
            return channel

    def _start_reading(self, channel: ForwardChannel) -> bool:
        """False if the forwarder ended while the stream was dialled."""
        if self._nursery is None:
            return False
        self._nursery.start_soon(channel.run)
        return True
