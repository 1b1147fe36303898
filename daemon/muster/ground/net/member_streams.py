"""Keeps one stream to each live member, for an agent that sends messages to all of them.

The member with the lower id opens the stream. It may not notice that it has to: if the other host
lost power, the old stream looks sound. So the other member opens one, too, after `PATIENCE_S`, and
the newer stream replaces the older one. If a peer does not read, its stream is closed.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from muster.ground.looks import until_look
from muster.ground.net.peers import GONE, serving
from muster_protocol.errors import RemoteError
from muster_protocol.types import Address, NodeId

if TYPE_CHECKING:
    from muster.ground.net.peers import PeerConnection
    from muster.node.node import Node
    from muster_protocol.ground.wire.framing import Decoder
    from muster_protocol.ground.wire.hello import Purpose

REDIAL_S: Final = 2.0
"""How often a node looks for members to dial. What they miss meanwhile is repeated."""

REFUSED_MAX_S: Final = 60.0
"""If a member refuses the purpose, the pause doubles up to this time. Its agent may be restarting,
or its release may not know the purpose."""

DIAL_S: Final = 2.0
PATIENCE_S: Final = 10.0
"""How long the member with the higher id waits before it dials, too. This gives the other member
time for a few dials, one of which usually succeeds."""

QUEUE_MESSAGES_MAX: Final = 256
"""Messages that may wait for one peer."""


class MemberEvents(msgspec.Struct, frozen=True):
    """`post` gives the agent an event. It returns False if the mailbox is full."""

    post: Callable[[Any], bool]
    up: Callable[[NodeId], Any]
    down: Callable[[NodeId], Any]
    received: Callable[[NodeId, Any], Any]


class _Stream(msgspec.Struct):
    """`heard_at`: when the last message came. `away_at`: since when the member was not alive, if
    nothing has come since. After a cut, TCP is silent for up to 17 s more, so such a stream needs
    another one. Behind a slow line that is full, messages come while signs of life are late."""

    connection: PeerConnection
    scope: trio.CancelScope
    queue: collections.deque[bytes]
    wake: trio.Event
    heard_at: float
    away_at: float = 0.0


class MemberStreams(msgspec.Struct, eq=False):
    """The streams of one purpose. `run` it in the agent's `serve`."""

    node: Node
    purpose: Purpose
    decoder: Decoder[Any]
    events: MemberEvents
    live_members: Callable[[], Mapping[NodeId, Address]]
    _streams: dict[NodeId, _Stream] = {}
    _pauses_s: dict[NodeId, float] = {}

    def queued(self) -> Iterator[tuple[NodeId, int]]:
        """For each stream, the peer and the number of messages that wait."""
        for node, stream in self._streams.items():
            yield node, len(stream.queue)

    def send(self, node: NodeId, data: bytes) -> None:
        """Send a message, in order. Without a stream, it is lost."""
        stream = self._streams.get(node)
        if stream is None:
            return
        if len(stream.queue) >= QUEUE_MESSAGES_MAX:
            stream.scope.cancel()  # the peer does not read; a new stream continues where it stopped
            return
        stream.queue.append(data)
        stream.wake.set()

    def close(self, node: NodeId) -> None:
        """Close the stream to a member. If it is alive after all, it gets a new one."""
        if (stream := self._streams.get(node)) is not None:
            stream.scope.cancel()

    async def run(self) -> None:
        """Keep a stream to every live member, until cancelled."""
        async with trio.open_nursery() as nursery:
            with serving(self.node.running.streams, {self.purpose: self._accept}, nursery):
                dialling: dict[NodeId, None] = {}
                missing_since: dict[NodeId, float] = {}
                me = self.node.running.me
                while True:
                    missing, now = self._missing(), self.node.world.clock.now()
                    missing_since = {node: missing_since.get(node, now) for node in missing}
                    for node, address in missing.items():
                        # The member with the lower id dials at once, the other one later.
                        is_ours = node > me or now - missing_since[node] >= PATIENCE_S
                        if is_ours and node not in dialling:
                            dialling[node] = None
                            nursery.start_soon(self._dial, node, address, dialling)
                    await until_look(self.node.world.clock, REDIAL_S)

    def _missing(self) -> dict[NodeId, Address]:
        """The live members to which there is no stream that works."""
        live, now = self.live_members(), self.node.world.clock.now()
        for node, stream in self._streams.items():
            if node not in live and stream.away_at <= stream.heard_at:
                stream.away_at = now
        sound = {node for node, each in self._streams.items() if each.away_at <= each.heard_at}
        return {node: address for node, address in live.items() if node not in sound}

    async def _dial(self, node: NodeId, address: Address, dialling: dict[NodeId, None]) -> None:
        try:
            with self.node.world.clock.move_on_after(DIAL_S) as scope:
                connection = await self.node.running.streams.dial(node, address, self.purpose)
        except RemoteError as error:  # the streams count refusals
            if error.cause == "purpose":
                pause_s = self._pauses_s.get(node, REDIAL_S)
                self._pauses_s[node] = min(2 * pause_s, REFUSED_MAX_S)
                await self.node.world.clock.sleep(pause_s)
            return
        except OSError:
            return
        finally:
            dialling.pop(node, None)
        if scope.cancelled_caught:
            return
        self._pauses_s.pop(node, None)
        try:
            await self._serve(node, connection)
        except* GONE:
            pass
        finally:
            await connection.aclose()

    async def _accept(self, connection: PeerConnection) -> None:
        """Errors, in groups: `GONE`."""
        await self._serve(NodeId(connection.peer.node_id), connection)

    async def _serve(self, node: NodeId, connection: PeerConnection) -> None:
        previous = self._streams.get(node)
        if previous is not None:
            previous.scope.cancel()  # the peer has lost the old stream, or both nodes have dialled
        with trio.CancelScope() as scope:
            now = self.node.world.clock.now()
            stream = _Stream(connection, scope, collections.deque(), trio.Event(), heard_at=now)
            self._streams[node] = stream
            if not self.events.post(self.events.up(node)):
                scope.cancel()  # overloaded: the machine would ignore this stream's messages
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._write, stream)
                    await self._read(node, stream)
                    nursery.cancel_scope.cancel()
            finally:
                if self._streams.get(node) is stream:
                    del self._streams[node]
                    self.events.post(self.events.down(node))

    async def _read(self, node: NodeId, stream: _Stream) -> None:
        while data := await stream.connection.receive():
            stream.heard_at = self.node.world.clock.now()
            if not self.events.post(self.events.received(node, self.decoder.decode(data))):
                return  # this node is overloaded; the next stream continues where this one stops

    async def _write(self, stream: _Stream) -> None:
        while True:
            if not stream.queue:
                stream.wake = trio.Event()
                await stream.wake.wait()
            await stream.connection.send(stream.queue.popleft())
