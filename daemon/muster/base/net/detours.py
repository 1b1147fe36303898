"""Detours: streams relayed by a third member, for two members that cannot reach each other
directly.

    web1 ── x ── web2
      └─▶ web3 ─▶┘        web3 copies the bytes

`PeerStreams.dial` tries the direct route first. If nothing answers there, it asks other members for
a detour, one after the other. These dial only directly, so a detour has one member in between.

The two ends do their TLS handshake and exchange hellos through the detour, as on any other stream.
So each end knows the identity of the other, and the member in between cannot read the data.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final, Protocol

import msgspec
import trio

from muster.base.net.frames import READ_BYTES
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import ONWARD, Onward, Purpose
from muster_protocol.errors import RemoteError
from muster_protocol.types import Address, NodeId

if TYPE_CHECKING:
    from muster.base.endpoints import ByteStream
    from muster.base.world import Clock

DIRECT_TIMEOUT_S: Final = 0.5
"""How long `dial` waits for a reply on the direct route before it tries a detour. Its callers
wait for 1 s at least, and nearly all round trips on earth are shorter."""

RELAY_TIMEOUT_S: Final = 1.0
"""How long one member may take to reach the target. It dials for `DIRECT_TIMEOUT_S`; the rest is
for five round trips to this member."""

RELAYS_TRIED_MAX: Final = 4
"""Members that are asked for one stream. The next stream goes on with others."""

FOUND: Final = b"\xc3"
"""MessagePack true: from here on, all bytes are the other member's."""


class Connection(Protocol):
    """What a detour needs of a `peers.PeerConnection`."""

    async def send(self, payload: bytes) -> None: ...

    async def receive(self) -> bytes: ...

    def detach(self) -> ByteStream: ...

    async def aclose(self) -> None: ...


class Detours(msgspec.Struct, eq=False, kw_only=True):
    """Finds detours for this node, and serves as the member in between for others.

    `members`: the others that are alive. `connect`: see `Reachability.connect`. `dial`: see
    `PeerStreams.dial`."""

    connect: Callable[[NodeId, Address, float], Awaitable[ByteStream]]
    clock: Clock
    members: Callable[[], Mapping[NodeId, Address]]
    dial: Callable[[NodeId, Address, Purpose], Awaitable[Connection]]
    _next_index: int = 0
    """The index in `others` of the member to ask first: the one that found the last detour, or
    the one after those that found none."""

    async def find(self, me: NodeId, peer: NodeId) -> ByteStream | None:
        """A stream to `peer` over another member; None if no member that was asked reaches it."""
        members = self.members()
        if peer not in members:
            return None
        # Each node begins with another member, so that not all ask the same one.
        others = sorted(members.keys() - {peer}, key=lambda node: (node < me, node))
        first = self._next_index
        for index in range(first, first + min(len(others), RELAYS_TRIED_MAX)):
            self._next_index = index + 1  # now, because the caller may give up while we ask
            node = others[index % len(others)]
            with self.clock.move_on_after(RELAY_TIMEOUT_S):
                stream = await self._ask(node, members[node], peer)
                if stream is not None:
                    self._next_index = index
                    return stream
        return None

    async def _ask(self, node: NodeId, address: Address, peer: NodeId) -> ByteStream | None:
        try:
            connection = await self.dial(node, address, Purpose.DETOUR)
            try:
                await connection.send(encode(Onward(peer)))
                if await connection.receive():
                    return connection.detach()
            except BaseException:
                await connection.aclose()
                raise
            await connection.aclose()
        except (RemoteError, OSError, trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # `PeerStreams` counts the refusals; ask the next member
        return None

    async def serve(self, connection: Connection) -> None:
        """Connect this stream with another member, and copy the data both ways. Errors: the end of
        either stream, in groups."""
        peer = NodeId(ONWARD.decode(await connection.receive()).node)
        # On a return, the caller closes the connection. The dialler then asks another member.
        if (address := self.members().get(peer)) is None:
            return
        try:
            stream = await self.connect(peer, address, DIRECT_TIMEOUT_S)
        except OSError:
            return
        try:
            await connection.send(FOUND)
            here = connection.detach()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_copy, here, stream, nursery.cancel_scope)
                nursery.start_soon(_copy, stream, here, nursery.cancel_scope)
        finally:
            await stream.aclose()


async def _copy(source: ByteStream, target: ByteStream, scope: trio.CancelScope) -> None:
    """Copy all data, and cancel `scope` at its end."""
    while data := await source.receive_some(READ_BYTES):
        await target.send_all(data)
    scope.cancel()
