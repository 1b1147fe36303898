"""A channel to each live member, for a component that sends messages to all of them.

A channel is a part of the one stream that `mesh` keeps to that member. To its component it is a
stream of its own: while it is open, messages arrive in order and none is lost. If a component
restarts or is overloaded, only its channels close. They open again at the next poll.

Either side may send `OPEN`. A side that waits for the reply to its own `OPEN` takes no data, so no
message of an earlier channel reaches a later one, and two that open at once agree.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

import msgspec
import trio

from muster.base.net.mesh import Kind, Mesh, Stream
from muster_protocol.types import Address, NodeId

if TYPE_CHECKING:
    from muster_protocol.base.wire.framing import Decoder
    from muster_protocol.base.wire.hello import Purpose


class MemberEvents(msgspec.Struct, frozen=True):
    """`post` gives the component an event. It returns False if the mailbox is full."""

    post: Callable[[Any], bool]
    up: Callable[[NodeId], Any]
    down: Callable[[NodeId], Any]
    received: Callable[[NodeId, Any], Any]


class MemberStreams(msgspec.Struct, eq=False):
    """The channels of one purpose. `run` it in the component's `serve`."""

    mesh: Mesh
    purpose: Purpose
    decoder: Decoder[Any]
    events: MemberEvents
    live_members: Callable[[], Mapping[NodeId, Address]]
    _streams: dict[NodeId, Stream] = {}
    """The streams on which the channel is open."""

    def queued(self) -> Iterator[tuple[NodeId, int]]:
        """For each open channel, the peer and the number of messages that wait for its stream."""
        for node, stream in self._streams.items():
            yield node, len(stream.queue)

    def send(self, node: NodeId, data: bytes) -> None:
        """Send a message, in order. Without an open channel, it is lost."""
        if (stream := self._streams.get(node)) is not None:
            stream.send(Kind.DATA, self.purpose, data)

    def close(self, node: NodeId) -> None:
        """Close the channel to a member. If it is alive after all, it gets a new one."""
        if (stream := self._streams.get(node)) is not None:
            stream.send(Kind.CLOSE, self.purpose)
            self.closed(stream)

    async def run(self) -> None:
        """Keep a channel to every live member, until cancelled."""
        with self.mesh.attached(self):
            try:
                await trio.sleep_forever()
            finally:
                for node in list(self._streams):
                    self.close(node)

    # --- for the mesh -------------------------------------------------------------------------

    def open(self, stream: Stream) -> None:
        """Open the channel on this stream, unless that is done or under way."""
        if self._streams.get(stream.node) is stream or self.purpose in stream.opening:
            return
        if not stream.has_channels:
            self._opened(stream)
            return
        stream.opening[self.purpose] = None
        stream.send(Kind.OPEN, self.purpose)

    def receive(self, stream: Stream, kind: Kind, payload: bytes) -> None:
        """Handle a frame of this channel. Errors: RemoteError for a message that is not valid."""
        node = stream.node
        match kind:
            case Kind.DATA if self._streams.get(node) is stream:
                if not self.events.post(self.events.received(node, self.decoder.decode(payload))):
                    self.close(node)  # overloaded: the next channel continues where this one stops
            case Kind.OPEN:
                stream.send(Kind.ACCEPT, self.purpose)
                if self.purpose not in stream.opening:
                    self._opened(stream)
            case Kind.ACCEPT:
                self._opened(stream)
            case Kind.CLOSE:
                self.closed(stream)

    def closed(self, stream: Stream) -> None:
        """The channel on this stream has ended."""
        if self._streams.get(stream.node) is stream:
            del self._streams[stream.node]
            self.events.post(self.events.down(stream.node))

    def _opened(self, stream: Stream) -> None:
        self._streams[stream.node] = stream
        if not self.events.post(self.events.up(stream.node)):
            self.close(stream.node)  # overloaded: the machine would ignore this channel's messages
