"""Carries the renewals of this host's worker to every voter, and the leader's replies back.

**A renewal must not wait for anything else**, or the lease ends and all programs with it. So each
voter has a stream of its own, which only ever sends the newest renewal. No error reports a cut
cable, and after a heal the kernel may wait for seconds before it sends again. So if a renewal has
waited for its reply for `RENEWAL_TIMEOUT_S`, each voter gets a new stream. The old one is used
until the new one is there. It is then still read for the length of a lease, because the leader may
only be slow, and replies on the stream that has brought the renewal.
"""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final, Protocol

import msgspec
import trio

from muster.base.net.frames import FrameStream, MessageOutbox
from muster.base.net.peers import CONNECTION_ERRORS
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.heartbeats import Heartbeat, HeartbeatAck
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.errors import RemoteError
from muster_protocol.programs.exchange import (
    LEASE_S,
    MESSAGES,
    CodeWanted,
    DataStreamWanted,
    Poke,
    RenewalReply,
    ToWorker,
    WorkerRenewal,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from muster.base.net.peers import PeerConnection, PeerStreams
    from muster.base.world import Clock
    from muster.scheduler.heartbeats import Heartbeats
    from muster.scheduler.volume_link import VolumeLink
    from muster_protocol.types import Address, NodeId

DIAL_TIMEOUT_S: Final = 2.0
RENEWAL_TIMEOUT_S: Final = 1.8
"""After this time without a reply, the voters get new streams. An election takes 1.3 s at most.
Only a renewal checks it, so it is no multiple of their interval: missing it by a hair would cost a
whole second, and then the lease."""

BACKOFF_MAX_S: Final = 4.0
"""Once the lease is over, the leader may be too busy for handshakes. So the delay between two
dials, and the time that each may take, grow with the silence by up to this much."""

REDIAL_INTERVAL_S: Final = 1.0
LAST_RENEWAL_LINGER_S: Final = 0.2
"""How long the daemon waits until a worker's last renewal has left. This renewal reports that all
instances have ended, so that they start elsewhere at once."""

REPLIES_MAX: Final = 16


class Link(Protocol):
    """The part of `WorkerLink` that the relay uses."""

    clock: Clock
    rng: random.Random
    streams: PeerStreams
    data: VolumeLink
    heartbeats: Heartbeats

    @property
    def host_address(self) -> str: ...

    @property
    def member_addresses(self) -> tuple[str, ...]: ...

    @property
    def send_code(self) -> Callable[[CodeWanted], Awaitable[None]]: ...

    def voters(self) -> Mapping[NodeId, Address]: ...

    def complete(self, renew: WorkerRenewal) -> WorkerRenewal: ...

    def is_clone(self) -> bool: ...

    def for_leader(self, renew: WorkerRenewal) -> WorkerRenewal | None: ...

    def refresh_names(self, reply: RenewalReply) -> None: ...

    def renew_locally(
        self, renew: WorkerRenewal, send: Callable[[RenewalReply | Poke], object]
    ) -> None: ...


class _Lane(msgspec.Struct, eq=False):
    """A stream to one voter, or the attempt to open it."""

    scope: trio.CancelScope
    renewed: trio.Event
    """Set when there is a newer renewal to send."""
    is_connected: bool = False


class RenewalRelay:
    """Carries the renewals of one connection to the worker, and their replies."""

    def __init__(self, worker: FrameStream, link: Link) -> None:
        self._worker = worker
        self._link = link
        self._clock = link.clock
        self._replies = MessageOutbox(worker.send, messages_max=REPLIES_MAX)
        self._renewal = b""
        self._unanswered_since: float | None = None
        self._lanes: dict[NodeId, list[_Lane]] = {}
        """For each voter, the newest lane last."""
        self._dialled_at: dict[NodeId, float] = {}
        """When each voter was last dialled, plus the backoff."""
        self._backoff_s = 0.0

    async def run(self) -> None:
        """Run until the worker closes the connection. Errors, in groups: RemoteError if it sends
        anything else than renewals; trio.BrokenResourceError."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._replies.run)
                while data := await self._worker.receive():
                    renew = MESSAGES.decode(data)
                    if isinstance(renew, Heartbeat):
                        self._link.heartbeats.send(renew)
                        continue
                    if isinstance(renew, DataStreamWanted):
                        nursery.start_soon(self._link.data.connect, renew)
                        continue
                    if isinstance(renew, CodeWanted):
                        nursery.start_soon(self._link.send_code, renew)
                        continue
                    if not isinstance(renew, WorkerRenewal):
                        raise RemoteError("programs", "the worker sent no renewal")
                    if passed := self._link.for_leader(self._link.complete(renew)):
                        self._renewal = encode(passed)
                        self._broadcast(nursery)
                        self._link.renew_locally(passed, self._answered)
                # The worker has ended: let its last renewal leave.
                await self._clock.sleep(LAST_RENEWAL_LINGER_S)
                nursery.cancel_scope.cancel()
        finally:
            await self._worker.aclose()

    def send(self, message: ToWorker) -> None:
        """Send a message to the worker. It never waits, and the message may get lost."""
        self._replies.add(encode(message))

    def send_ack(self, ack: HeartbeatAck) -> None:
        """Send at once if possible. To wake the outbox's task costs more than to send."""
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):  # see `run`
            if not self._worker.send_nowait(encode(ack)):
                self.send(ack)

    def _answered(self, reply: RenewalReply | Poke) -> None:
        if isinstance(reply, RenewalReply):
            self._unanswered_since = None
            if self._link.is_clone():
                return  # its worker would open one session after the other
            self._link.refresh_names(reply)
            reply = msgspec.structs.replace(
                reply, address=self._link.host_address, members=self._link.member_addresses
            )
        self.send(reply)

    def _broadcast(self, nursery: trio.Nursery) -> None:
        """Send the newest renewal to every voter."""
        now = self._clock.now()
        if self._unanswered_since is None:
            self._unanswered_since = now
        unanswered_s = now - self._unanswered_since
        is_overdue = unanswered_s >= RENEWAL_TIMEOUT_S
        self._backoff_s = min(max(0.0, unanswered_s - LEASE_S) / 4, BACKOFF_MAX_S)
        for voter, address in self._link.voters().items():
            lanes = self._lanes.setdefault(voter, [])
            dialled_s = now - self._dialled_at.get(voter, -math.inf)
            # There is no stream to this voter, or the leader's reply may be stuck in the old one.
            is_stuck = is_overdue and dialled_s >= RENEWAL_TIMEOUT_S
            needs_stream = is_stuck if lanes else dialled_s >= REDIAL_INTERVAL_S
            if needs_stream:
                self._dialled_at[voter] = now + self._backoff_s * self._link.rng.uniform(0.5, 1.0)
                lanes.append(_Lane(trio.CancelScope(), trio.Event()))
                nursery.start_soon(self._run_lane, nursery, lanes[-1], voter, address)
            for lane in lanes:
                lane.renewed.set()

    async def _run_lane(
        self, nursery: trio.Nursery, lane: _Lane, voter: NodeId, address: Address
    ) -> None:
        """Use one stream to a voter until it ends. The next renewal then opens another one."""
        lanes = self._lanes[voter]
        try:
            with lane.scope:
                connection = await self._dial(voter, address)
                if connection is not None:
                    lane.is_connected = True
                    while lane in lanes[1:]:  # the older streams carry no further renewals
                        nursery.start_soon(self._close_replaced, lanes.pop(0))
                    await self._exchange(lane, connection)
        except* CONNECTION_ERRORS:
            pass  # the streams count refusals
        finally:
            if lane in lanes:
                lanes.remove(lane)

    async def _close_replaced(self, lane: _Lane) -> None:
        """Close a stream once no reply on it could renew the lease any more."""
        if lane.is_connected:
            await self._clock.sleep(LEASE_S)
        lane.scope.cancel()

    async def _dial(self, voter: NodeId, address: Address) -> PeerConnection | None:
        """Errors: `CONNECTION_ERRORS`."""
        with self._clock.move_on_after(DIAL_TIMEOUT_S + self._backoff_s):
            return await self._link.streams.dial(voter, address, Purpose.PROGRAMS)
        return None

    async def _exchange(self, lane: _Lane, connection: PeerConnection) -> None:
        """Errors, in groups: `CONNECTION_ERRORS`."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send_renewals, lane, connection)
                while data := await connection.receive():
                    reply = MESSAGES.decode(data)
                    if not isinstance(reply, RenewalReply | Poke):
                        raise RemoteError("programs", "a renewal where an answer was expected")
                    self._answered(reply)
                nursery.cancel_scope.cancel()
        finally:
            await connection.aclose()

    async def _send_renewals(self, lane: _Lane, connection: PeerConnection) -> None:
        while True:
            lane.renewed = trio.Event()
            await connection.send(self._renewal)
            await lane.renewed.wait()
