"""The links between nodes that have a seat, a place in the Raft configuration (electorate).

They carry Raft frames from the core of one node to that of the other, strictly in order: between
voters, and between voters and learners. They decide nothing.

- There is one connection for each pair of nodes. The node with the lower id dials, and redials with
  backoff. An older connection may still deliver frames after it was replaced; its epoch
  distinguishes them.
- The other node dials, too, after `INBOUND_TIMEOUT_S` without a link: the lower one may not know
  yet that it has a seat. A witness dials nobody.
- A voter dials the nodes in its electorate. It accepts any node of the cluster that has a journal,
  because its own electorate may be the older one (`electorate.Peers`).
- The frames that wait for a link are bounded. If a peer does not read and the queue is full, the
  link is closed. The engine then sees a disconnected node, which is the only back-pressure it knows
  (D31 in docs/trust/consistency.md).
- Over an idle link, a frame is sent in the same iteration of the event loop in which it was made,
  and no task has to wake for it.
- An idle link sends an empty frame once in `KEEP_ALIVE_INTERVAL_S`. After `LINK_TIMEOUT_S` without
  anything from the peer, it is closed. Otherwise, after a partition, the kernel would retransmit
  with exponential backoff, and would find out only minutes later that the path is back.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from muster.base.polling import next_poll
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.base.wire.raft import Configuration, RaftFrame, decode_frame
from muster_protocol.errors import RemoteError, first_of
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.store.raft.events import FrameReceived, PeerDown, PeerUp
from muster_protocol.store.versions import MemberVersion
from muster_protocol.types import Address, NodeId

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection
    from muster.store.ports import Ports

KEEP_ALIVE_INTERVAL_S: Final = 1.0
RECENT_SEND_S: Final = 0.3
"""Keep-alives are sent at the node's poll times, except on a link that has sent within this time.
It is a little longer than the period of heartbeats, so a link that carries them needs no
keep-alives."""

LINK_TIMEOUT_S: Final = 3.0
"""At least two keep-alives fit into this. It is longer than any tolerable stall of the other side's
event loop, and shorter than two failovers."""

REDIAL: Final = ExponentialBackoff(first_s=0.1, max_s=1.0)
"""A refused connection on a LAN costs nothing; a restarted voter should be back within a second."""

INBOUND_TIMEOUT_S: Final = 3.0
"""How long a node waits to be dialled by one with a lower id before it dials itself. This is longer
than a restart, so two nodes seldom dial each other at once."""

DIAL_TIMEOUT_S: Final = 2.0
QUEUE_BYTES_MAX: Final = 16 * FRAME_BYTES_MAX
QUEUE_FRAMES_MAX: Final = 4_096
"""One second of the highest rate that was measured. With more, the peer counts as disconnected."""

KEEP_ALIVE: Final = b"\xc0"
"""MessagePack nil: no Raft frame looks like it."""

UNREACHED: Final = b"\xc2"
"""MessagePack false, to a peer with `features.UNREACHED`: the sender cannot connect to it."""


class _Link(msgspec.Struct):
    connection: PeerConnection
    scope: trio.CancelScope
    queue: collections.deque[bytes]
    queued_bytes: int
    wake: trio.Event
    ended: trio.Event
    heard_at: float
    sent_at: float


class VoterLinks:
    """The links of one node to the others."""

    def __init__(
        self,
        ports: Ports,
        *,
        configuration: Callable[[], Configuration],
        on_event: Callable[[Any], object],
        on_unreached: Callable[[NodeId], object] = lambda _peer: None,
    ) -> None:
        """`configuration` returns the electorate in force; call `reconfigured` when it changes.
        `on_event` handles each frame, and each start and end of a link, before it returns. So a
        link never reads faster than its frames are handled. `on_unreached` gets each peer that
        calls `report_unreached`."""
        self._ports = ports
        self._me = ports.me
        self._clock = ports.world.clock
        self._rng = ports.world.entropy.stream("raft links")
        self._configuration = configuration
        self._on_event = on_event
        self._on_unreached = on_unreached
        self._links: dict[NodeId, _Link] = {}
        self._redial: dict[NodeId, trio.Event] = {}
        self._dialling: dict[NodeId, trio.CancelScope] = {}
        self._changed = trio.Event()
        self._version_min = 0
        """The cluster's version. Nodes that do not know it get no link."""
        self.lost_at: dict[NodeId, float] = {}
        """When the last link to a voter ended. Voters without any link so far are missing."""

    async def run(self) -> None:
        """Keep links to all nodes in `_wanted`, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                wanted = self._wanted()
                for peer in [peer for peer in self._dialling if peer not in wanted]:
                    if peer not in self._links:  # an open link may end by itself
                        self._dialling.pop(peer).cancel()
                for peer in wanted:
                    if peer not in self._dialling:
                        scope = trio.CancelScope()
                        self._dialling[peer] = scope
                        nursery.start_soon(self._keep_dialling, peer, scope)
                self._changed = trio.Event()
                await self._changed.wait()

    def reconfigured(self) -> None:
        """Dial the nodes of the electorate that is in force now. Open links stay, even to nodes
        without a seat. The replies of such a node do not count any more, and it closes the link
        when it has nothing to say."""
        self._changed.set()

    def _wanted(self) -> tuple[NodeId, ...]:
        """The nodes to dial: a voter dials all others, a learner only the voters. Learners have
        nothing to say to each other."""
        configuration = self._configuration()
        is_voter = configuration.is_voter(self._me)
        wanted = configuration.seats if is_voter else configuration.voters
        return tuple(NodeId(seat.node) for seat in wanted if seat.node != self._me)

    async def accept(self, connection: PeerConnection) -> None:
        """Use the stream of a node that has dialled this one, as long as it lives.

        Errors: RemoteError if it has no journal (D23), or is connected from another process.
        """
        await self._serve(_checked_peer(connection), connection)

    def send(self, peer: NodeId, frame: RaftFrame) -> None:
        """Send a frame, or queue it. Closes the link if the peer does not read."""
        self._send(peer, encode(frame))

    def report_unreached(self, peer: NodeId) -> None:
        """Notify a peer that it accepts no connections from this node, if its release
        understands."""
        if peer in self.peers_with(features.UNREACHED):
            self._send(peer, UNREACHED)

    def _send(self, peer: NodeId, data: bytes) -> None:
        link = self._links.get(peer)
        if link is None:
            return
        if not link.queue and self._send_at_once(link, data):
            return
        link.queue.append(data)
        link.queued_bytes += len(data)
        link.wake.set()
        if len(link.queue) > QUEUE_FRAMES_MAX or link.queued_bytes > QUEUE_BYTES_MAX:
            self._drop(peer, link)

    def peers_with(self, feature: features.Feature) -> list[NodeId]:
        """The connected nodes whose release knows this feature."""
        links = self._links.items()
        return [peer for peer, link in links if feature.in_peer(link.connection.peer.minor_max)]

    def _send_at_once(self, link: _Link, data: bytes) -> bool:
        try:
            is_sent = link.connection.send_nowait(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return False  # the link's writing task sees it too, and ends the link
        if is_sent:
            link.sent_at = self._clock.now()
            if link.connection.has_unsent:
                link.wake.set()
        return is_sent

    def queued(self) -> Iterator[tuple[NodeId, int, int]]:
        """For each link: the peer, and how many frames and bytes wait for it."""
        for peer, link in self._links.items():
            yield peer, len(link.queue), link.queued_bytes

    def speakers(self) -> tuple[MemberVersion, ...]:
        """The connected nodes, each with the newest version that its hello names. Gossip may
        not have spread yet that a node came back with an older release."""
        hellos = [link.connection.peer for link in self._links.values()]
        return tuple(MemberVersion(hello.name, hello.minor_max) for hello in hellos)

    def close_older(self, version: int) -> None:
        """End the links to nodes that do not know this version. `base.wire.hello` prevents new
        ones."""
        self._version_min = version
        for link in self._links.values():
            if link.connection.peer.minor_max < version:
                link.scope.cancel()

    def redial_now(self, peer: NodeId) -> None:
        """Dial this peer now, without the rest of the backoff, because it was just seen alive."""
        event = self._redial.get(peer)
        if event is not None:
            event.set()

    # --- one link ---------------------------------------------------------------------------

    async def _keep_dialling(self, peer: NodeId, scope: trio.CancelScope) -> None:
        with scope:
            backoff_s = REDIAL.first_s
            while True:
                if peer < self._me and peer != self._configuration().witness:  # the peer dials
                    await self._wait_for_inbound(peer)
                elif peer in self._links:  # the peer dialled us first: use that link while it lives
                    await self._links[peer].ended.wait()
                if peer not in self._wanted():
                    self._dialling.pop(peer, None)
                    return
                address = self._ports.address_of(peer)
                if address is not None and await self._dial_once(peer, address):
                    backoff_s = REDIAL.first_s
                self._redial[peer] = trio.Event()
                with self._clock.move_on_after(backoff_s * self._rng.uniform(0.7, 1.3)):
                    await self._redial[peer].wait()
                backoff_s = REDIAL.after(backoff_s)

    async def _wait_for_inbound(self, peer: NodeId) -> None:
        """Wait until there has been no link to `peer` for `INBOUND_TIMEOUT_S`."""
        while True:
            await self._clock.sleep(INBOUND_TIMEOUT_S)
            if peer not in self._links:
                return
            await self._links[peer].ended.wait()

    async def _dial_once(self, peer: NodeId, address: Address) -> bool:
        """Dial, and use the link while it lives. False if no link was established."""
        try:
            with self._clock.move_on_after(DIAL_TIMEOUT_S) as scope:
                connection = await self._ports.streams.dial(peer, address, Purpose.RAFT)
            if scope.cancelled_caught:
                return False
        except (RemoteError, OSError, trio.BrokenResourceError):
            return False  # the streams count refusals
        try:
            _checked_peer(connection)
            await self._serve(peer, connection)
        except RemoteError:
            return False
        finally:
            await connection.aclose()
        return True

    async def _serve(self, peer: NodeId, connection: PeerConnection) -> None:
        # The cluster version may have risen since the peer's hello.
        if connection.peer.minor_max < self._version_min:
            raise RemoteError(
                "version", f"{connection.peer.name} does not know {self._version_min}"
            )
        previous = self._links.get(peer)
        if previous is not None:
            if previous.connection.peer.boot != connection.peer.boot:
                # A process that ends closes its streams. The first stream is still open, so this is
                # a second process with the same identity, and the first one stays. If the first
                # one's host is gone instead, its link will time out.
                raise RemoteError("duplicate-id", f"{peer} is connected from another process")
            self._drop(peer, previous)
        refused: list[RemoteError] = []
        with trio.CancelScope() as scope:
            link = _Link(
                connection=connection,
                scope=scope,
                queue=collections.deque(),
                queued_bytes=0,
                wake=trio.Event(),
                ended=trio.Event(),
                heard_at=self._clock.now(),
                sent_at=self._clock.now(),
            )
            self._links[peer] = link
            self._on_event(PeerUp(peer, connection.epoch, connection.peer.generation))
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._write, link)
                    nursery.start_soon(self._watch, link)
                    await self._read(peer, link)
                    nursery.cancel_scope.cancel()
            except* RemoteError as group:
                refused.append(RemoteError("raft-frame", str(first_of(group))))
            except* (trio.BrokenResourceError, trio.ClosedResourceError):
                pass  # the peer went away; `_drop` reports it
            finally:
                self._drop(peer, link)
        if refused:
            raise refused[0]

    async def _read(self, peer: NodeId, link: _Link) -> None:
        while True:
            data = await link.connection.receive()
            if not data:
                return
            link.heard_at = self._clock.now()
            if data == UNREACHED:
                self._on_unreached(peer)
            elif data != KEEP_ALIVE:
                self._on_event(FrameReceived(peer, link.connection.epoch, decode_frame(data)))

    async def _write(self, link: _Link) -> None:
        while True:
            link.wake = trio.Event()
            if link.queue:
                data = link.queue.popleft()
                link.queued_bytes -= len(data)
                await link.connection.send(data)
            elif link.connection.has_unsent:
                await link.connection.flush()
            elif self._clock.now() >= (
                due := next_poll(link.sent_at + RECENT_SEND_S, KEEP_ALIVE_INTERVAL_S)
            ):
                await link.connection.send(KEEP_ALIVE)
            else:
                with self._clock.move_on_at(due):
                    await link.wake.wait()
                continue
            link.sent_at = self._clock.now()

    async def _watch(self, link: _Link) -> None:
        """Close the link if it receives nothing for `LINK_TIMEOUT_S`."""
        # Compare and sleep with the same sum. With `now - heard_at` in the comparison, rounding
        # made the sleep end a little too early, again and again, without end.
        while (expires_at := link.heard_at + LINK_TIMEOUT_S) > (now := self._clock.now()):
            # On a healthy link, a poll comes first and moves the deadline. That saves a wake-up.
            await self._clock.sleep_until(
                min(expires_at, next_poll(now, LINK_TIMEOUT_S - KEEP_ALIVE_INTERVAL_S))
            )
        link.scope.cancel()

    def _drop(self, peer: NodeId, link: _Link) -> None:
        link.scope.cancel()
        link.ended.set()
        if self._links.get(peer) is link:
            del self._links[peer]
            self.lost_at[peer] = self._clock.now()
            self._on_event(PeerDown(peer, link.connection.epoch))


def _checked_peer(connection: PeerConnection) -> NodeId:
    """The peer's id. Errors: RemoteError if it has no journal: then it cannot have voted or
    acknowledged anything."""
    hello = connection.peer
    if not hello.generation:
        raise RemoteError("not-a-voter", f"{hello.name} has no journal")
    return NodeId(hello.node_id)
