"""Questions that members ask each other: one request and one reply on a stream of their own. Each
kind of question has its own purpose of streams."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Final, Generic, TypeVar

import trio

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import RemoteError

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection, PeerStreams
    from muster.base.world import Clock
    from muster_protocol.base.wire.hello import Purpose
    from muster_protocol.types import Address, NodeId

REPLY_TIMEOUT_S: Final = 4.0
"""Time for the replies of all members. If a firewall drops a connection, that takes 3 s."""

UNKNOWN: Final = "it does not know this question"
"""The member has refused the purpose: its release is older, or what answers is switched off."""

T = TypeVar("T")


class Question(Generic[T]):
    """One kind of question. A node that makes this object also answers the question of others."""

    def __init__(
        self,
        purpose: Purpose,
        replies: type[T],
        reply: Callable[[PeerConnection], Awaitable[T]],
        *,
        streams: PeerStreams,
        clock: Clock,
        within_s: float = REPLY_TIMEOUT_S,
    ) -> None:
        """`replies`: the type of a reply, a struct. `answer(asker)` gives this node's own, within
        this time. If the question has a payload, it reads that first."""
        self._answer = reply
        self._timeout_s = within_s
        self._purpose = purpose
        self._decoder = Decoder[T](replies)
        self._streams = streams
        self._clock = clock
        streams.handlers[purpose] = self._serve

    async def _serve(self, connection: PeerConnection) -> None:
        """Errors: the end of the stream."""
        with self._clock.move_on_after(self._timeout_s):
            await connection.send(encode(await self._answer(connection)))
            await connection.receive()  # the asker must close: if we did, it could lose the reply

    async def ask(
        self, members: Mapping[NodeId, Address], *, within_s: float = REPLY_TIMEOUT_S
    ) -> dict[NodeId, T | str]:
        """Ask other members at the same time. Returns the reply of each, or why it has none."""
        replies: dict[NodeId, T | str] = dict.fromkeys(
            members, f"no answer within {within_s:.0f} s"
        )

        async def ask(node: NodeId, address: Address) -> None:
            replies[node] = await self.ask_one(node, address)

        with self._clock.move_on_after(within_s):
            async with trio.open_nursery() as nursery:
                for node, address in members.items():
                    nursery.start_soon(ask, node, address)
        return replies

    async def ask_one(self, node: NodeId, address: Address, payload: bytes = b"") -> T | str:
        """Ask one member, without a time limit. Returns its reply, or why it has none."""
        try:
            reply = await self._streams.ask(node, address, self._purpose, payload)
            return self._decoder.decode(reply)
        except RemoteError as error:
            return UNKNOWN if error.cause == "purpose" else str(error)
        except OSError as error:
            return f"no connection: {error.strerror}" if error.strerror else str(error)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return "it closed the connection"
