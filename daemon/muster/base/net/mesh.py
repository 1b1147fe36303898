"""Keeps one stream to each live member. Signals and shared data are channels on that stream.

**Who dials.** The member with the lower id does. It may not notice that it has to: if the other
host lost power, the old stream looks healthy. So the other member dials, too, after
`SECOND_DIAL_DELAY_S`, and the newer stream replaces the older one.

**No storms.** After a start or a partition, every host needs a stream to every other one, and each
stream costs both a TLS handshake. So a node dials `DIALS_MAX` members at a time, lets a slow
handshake finish, and retries with exponential backoff and jitter.

**Channels.** A frame begins with two bytes: its `Kind`, and its channel's index in `CHANNELS`.
`member_streams` opens and closes the channels. A release before `features.MESH` knows no channels,
and gets one stream for each purpose.
"""

from __future__ import annotations

import collections
import contextlib
import enum
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final, Protocol

import msgspec
import trio

from muster.base.net.peers import CONNECTION_ERRORS, serving
from muster.base.polling import next_poll
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.base import features
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.errors import RemoteError
from muster_protocol.types import Address, NodeId

if TYPE_CHECKING:
    from muster.base.net.peers import PeerConnection, PeerStreams
    from muster.base.world import World
    from muster_protocol.membership.member import MemberView

CHANNELS: Final = (Purpose.SIGNALS, Purpose.SHARED)

POLL_INTERVAL_S: Final = 2.0
"""How often a node checks for missing streams and channels. Messages that a member misses meanwhile
are sent again."""

DIALS_MAX: Final = 3
"""Dials at a time. Thirty hosts then have at most 90 handshakes in flight, not 435."""

BACKOFF: Final = ExponentialBackoff(first_s=POLL_INTERVAL_S, max_s=16.0)
"""Between dials. It begins again when a member comes back."""

SECOND_DIAL_DELAY_S: Final = 10.0
"""How long the member with the higher id waits before it dials, too. This gives the other member
time for a few dials, one of which usually succeeds."""

QUEUE_MESSAGES_MAX: Final = 256 * len(CHANNELS)
"""Messages that may wait for one peer. If it does not read, its stream is closed."""

_Key = tuple[NodeId, Purpose]
"""A member, and the purpose of the stream to it."""


class Kind(enum.IntEnum):
    """The first byte of a frame. Each `OPEN` gets one `ACCEPT` or one `REFUSE`."""

    DATA = 0
    OPEN = 1
    ACCEPT = 2
    REFUSE = 3
    CLOSE = 4


class Stream(msgspec.Struct, eq=False):
    """The stream to one member.

    `heard_at`: when the last frame came. `away_at`: since when the member was not alive, if nothing
    has come since. After a partition, TCP is silent for up to 17 s more, so such a stream needs
    another one. Behind a slow link that is full, messages come while the acks of probes are
    late."""

    node: NodeId
    purpose: Purpose
    heard_at: float
    away_at: float = 0.0
    opening: dict[Purpose, None] = {}
    """The channels whose `OPEN` has no reply yet."""
    scope: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)
    queue: collections.deque[bytes] = msgspec.field(default_factory=collections.deque)
    wake: trio.Event = msgspec.field(default_factory=trio.Event)

    @property
    def has_channels(self) -> bool:
        """False for the stream of an older release."""
        return self.purpose is Purpose.MESH

    def send(self, kind: Kind, channel: Purpose, data: bytes = b"") -> None:
        """Queue a frame. Without channels, all but `DATA` closes the stream."""
        is_full = len(self.queue) >= QUEUE_MESSAGES_MAX
        if is_full or not (self.has_channels or kind is Kind.DATA):
            self.scope.cancel()  # a new stream continues where this one stops
            return
        header = bytes((kind, CHANNELS.index(channel))) if self.has_channels else b""
        self.queue.append(header + data)
        self.wake.set()

    def decode(self, frame: bytes) -> tuple[Kind, Purpose, bytes]:
        """The kind, the channel and the payload. Errors: RemoteError("garbage")."""
        if not self.has_channels:
            return Kind.DATA, self.purpose, frame
        try:
            return Kind(frame[0]), CHANNELS[frame[1]], frame[2:]
        except (IndexError, ValueError) as error:
            raise RemoteError("garbage", "a frame of an unknown kind or channel") from error


class ChannelUser(Protocol):
    """The channels of one purpose. `member_streams.MemberStreams` describes the methods."""

    purpose: Purpose

    @property
    def live_members(self) -> Callable[[], Mapping[NodeId, Address]]: ...

    def open(self, stream: Stream) -> None: ...

    def receive(self, stream: Stream, kind: Kind, payload: bytes) -> None: ...

    def closed(self, stream: Stream) -> None: ...


class _Missing(msgspec.Struct):
    """A stream that is wanted, and not there."""

    since: float
    dial_at: float
    backoff_s: float = BACKOFF.first_s


class Mesh:
    """The streams of one node to all members. `others`: the members that are alive or suspect."""

    def __init__(
        self,
        me: NodeId,
        streams: PeerStreams,
        world: World,
        others: Callable[[], Sequence[MemberView]],
    ) -> None:
        self._me = me
        self._peers = streams
        self._clock = world.clock
        self._rng = world.entropy.stream("mesh")
        self._others = others
        self._users: dict[Purpose, ChannelUser] = {}
        self._streams: dict[_Key, Stream] = {}
        self._missing: dict[_Key, _Missing] = {}
        self._dialling: dict[_Key, None] = {}
        self._changed = trio.Event()

    @contextlib.contextmanager
    def attached(self, user: ChannelUser) -> Iterator[None]:
        """In a block, keep the channels of this user open."""
        self._users[user.purpose] = user
        self._changed.set()
        try:
            with serving(self._peers, {user.purpose: self._accept}):
                yield
        finally:
            del self._users[user.purpose]

    def missing_for(self) -> dict[NodeId, float]:
        """For each live member without a stream, for how many seconds it has had none."""
        now = self._clock.now()
        return {node: now - missing.since for (node, _), missing in self._missing.items()}

    async def run(self) -> None:
        """Keep a stream to every live member, until cancelled."""
        async with trio.open_nursery() as nursery:
            with serving(self._peers, {Purpose.MESH: self._accept}):
                while True:
                    self._changed = trio.Event()
                    for key, address in self._due()[: DIALS_MAX - len(self._dialling)]:
                        self._dialling[key] = None
                        nursery.start_soon(self._dial, key, address)
                    self._offer(list(self._streams.values()))
                    with self._clock.move_on_at(next_poll(self._clock.now(), POLL_INTERVAL_S)):
                        await self._changed.wait()

    # --- dialling -----------------------------------------------------------------------------

    def _wanted(self) -> dict[_Key, Address]:
        """The streams that the users need."""
        newer = {
            member.id
            for member in self._others()
            if features.MESH.in_peer(member.meta.protocol_max)
        }
        # The hello of a stream is newer than what gossip says of a member that has just upgraded.
        newer |= {stream.node for stream in self._streams.values() if stream.has_channels}
        return {
            (node, Purpose.MESH if node in newer else purpose): address
            for purpose, user in self._users.items()
            for node, address in user.live_members().items()
        }

    def _due(self) -> list[tuple[_Key, Address]]:
        """The streams to dial now, in random order, so that not all nodes begin with one member."""
        wanted = self._wanted()
        now = self._clock.now()
        for key, stream in self._streams.items():
            if key not in wanted and stream.away_at <= stream.heard_at:
                stream.away_at = now
        healthy = {key for key, each in self._streams.items() if each.away_at <= each.heard_at}
        self._missing = {
            key: self._missing.get(key) or _Missing(now, now + self._dial_delay_s(key[0]))
            for key in wanted
            if key not in healthy
        }
        due = [
            (key, wanted[key])
            for key, missing in self._missing.items()
            if missing.dial_at <= now and key not in self._dialling
        ]
        self._rng.shuffle(due)
        return due

    def _dial_delay_s(self, node: NodeId) -> float:
        """The member with the lower id dials first."""
        return SECOND_DIAL_DELAY_S if node < self._me else 0.0

    async def _dial(self, key: _Key, address: Address) -> None:
        node, purpose = key
        try:
            connection = await self._peers.dial(node, address, purpose)
        except CONNECTION_ERRORS:  # the streams count refusals
            if (missing := self._missing.get(key)) is not None:
                delay_s = missing.backoff_s * self._rng.uniform(0.5, 1.0)
                missing.dial_at = self._clock.now() + delay_s
                missing.backoff_s = BACKOFF.after(missing.backoff_s)
            return
        finally:
            del self._dialling[key]
            self._changed.set()
        try:
            await self._accept(connection)
        except* CONNECTION_ERRORS:
            pass  # the next poll finds the stream missing
        finally:
            await connection.aclose()

    # --- one stream ---------------------------------------------------------------------------

    async def _accept(self, connection: PeerConnection) -> None:
        """Use a stream until it ends. Errors, in groups: `CONNECTION_ERRORS`."""
        node = NodeId(connection.peer.node_id)
        purpose = Purpose(connection.peer.purpose)
        key = (node, purpose)
        stream = Stream(node, purpose, heard_at=self._clock.now())
        for older in self._streams.values():
            # The peer has lost the old stream, or both nodes have dialled.
            is_same = older.purpose is purpose or older.has_channels or stream.has_channels
            if older.node == node and is_same:
                older.scope.cancel()
        self._streams[key] = stream
        try:
            with stream.scope:
                self._offer([stream])
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(_write, stream, connection)
                    while frame := await connection.receive():
                        stream.heard_at = self._clock.now()
                        self._receive(stream, *stream.decode(frame))
                    nursery.cancel_scope.cancel()
        finally:
            if self._streams.get(key) is stream:
                del self._streams[key]
            for user in self._users.values():
                user.closed(stream)

    def _offer(self, streams: list[Stream]) -> None:
        """Let each user open its channel on these streams."""
        for purpose, user in self._users.items():
            live = user.live_members()
            for stream in streams:
                is_wanted = (
                    stream.node in live if stream.has_channels else stream.purpose is purpose
                )
                if is_wanted and not stream.scope.cancel_called:
                    user.open(stream)

    def _receive(self, stream: Stream, kind: Kind, channel: Purpose, payload: bytes) -> None:
        """Errors: RemoteError."""
        if kind in (Kind.ACCEPT, Kind.REFUSE):
            stream.opening.pop(channel, None)
        if (user := self._users.get(channel)) is not None:
            user.receive(stream, kind, payload)
        elif kind is Kind.OPEN:  # its component restarts, or is switched off
            stream.send(Kind.REFUSE, channel)
        elif kind is Kind.ACCEPT:  # the component that asked has ended since
            stream.send(Kind.CLOSE, channel)


async def _write(stream: Stream, connection: PeerConnection) -> None:
    while True:
        if not stream.queue:
            stream.wake = trio.Event()
            await stream.wake.wait()
        await connection.send(stream.queue.popleft())
