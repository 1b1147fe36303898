"""Streams between nodes: secured, introduced by a hello, and given to the handler of their purpose.

A stream becomes a `PeerConnection` in three steps, each with its own time-out, before anything else
is read: security (`tls`), the dialler's hello, and the acceptor's hello or refusal
(`base.wire.hello`). If TLS has proved a node id, the hello must name the same one.

Until then the stream is pending. There are few slots for pending streams, and each host gets only a
quota. If they are full, the pending stream that has waited longest is dropped: one of the same host
if that has used up its quota, otherwise one of the host with the most. Members need a slot only for
milliseconds. So neither unauthenticated peers that connect from many addresses and wait, nor
another user on a member's host, can keep members out. A connection that breaks the protocol is
dropped alone, and counted by cause.

After a refusal, the refusing side waits a moment until the other side closes the stream. Closing
with unread input resets the connection, and the refusal could be lost.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Awaitable, Callable, Iterator, Mapping
from types import SimpleNamespace
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from muster.base.net.detours import DIRECT_TIMEOUT_S, Detours
from muster.base.net.frames import READ_BYTES, FrameStream
from muster.base.net.reachability import Reachability
from muster.base.net.tls import SecuredStream, StreamSecurity, explain
from muster.base.notices import Refusals
from muster_protocol.base.wire.hello import (
    DIRECT,
    RECOVERED,
    Hello,
    HelloRefused,
    Purpose,
    check_ancestry,
    check_hello,
    decode_hello,
    encode_hello,
    refusal,
)
from muster_protocol.effects import Notify
from muster_protocol.errors import RemoteError, first_of
from muster_protocol.limits import FRAME_BYTES_MAX, HELLO_FRAME_BYTES_MAX
from muster_protocol.types import Address, ClusterId, NodeId

if TYPE_CHECKING:
    from muster.base.endpoints import ByteStream, Network, StreamListener
    from muster.base.world import Clock
    from muster_protocol.base.crypto.keyring import KeyId

DIAL_TIMEOUT_S: Final = 3.0
"""The timeout for connecting. TCP repeats a lost SYN after 1 s, and a second one after 3 s."""

HELLO_TIMEOUT_S: Final = 5.0
"""The timeout from the end of the handshake to the other side's hello."""

LINGER_S: Final = 1.0
LINGER_BYTES_MAX: Final = 256 * 1024
"""How long, and for how many bytes, the refusing side waits for the other side to close."""


class PeerLimits(msgspec.Struct, frozen=True):
    """Limits of accepted streams at one time."""

    total: int = 896
    """Eight purposes for each of a hundred members. It is below the listener's own limit."""
    pending: int = 128
    """Streams before their hello. A hundred members that return at once need that many."""
    per_host: int = 256
    """Streams from one address, which half a dozen nodes of a development cluster may share."""
    pending_per_host: int = 32


class PeerConnection(msgspec.Struct, eq=False):
    """A stream to a known peer. `epoch` is unique in this process."""

    frames: FrameStream
    peer: Hello
    remote: Address
    epoch: int
    key_id: KeyId | None
    on_close: Callable[[PeerConnection], None]
    is_direct: bool = True
    """False if this node dialled it over another member (`base.net.detours`)."""

    @property
    def is_cut(self) -> bool:
        return self.frames.is_cut

    async def send(self, payload: bytes) -> None:
        """Send one frame of at most `FRAME_BYTES_MAX`; see `FrameStream.send`."""
        await self.frames.send(payload)

    def send_nowait(self, payload: bytes) -> bool:
        """Send one frame at once; see `FrameStream.send_nowait`."""
        return self.frames.send_nowait(payload)

    @property
    def has_unsent(self) -> bool:
        """Whether `flush` would send anything."""
        return self.frames.has_unsent

    async def flush(self) -> None:
        """Send the rest that `send_nowait` kept; see `FrameStream.flush`."""
        await self.frames.flush()

    async def receive(self) -> bytes:
        """The next frame, or b"" at the end of the stream; see `FrameStream.receive`."""
        return await self.frames.receive()

    def detach(self) -> ByteStream:
        """The stream below, which the caller then closes; see `FrameStream.detach`."""
        self.on_close(self)
        return self.frames.detach()

    async def aclose(self) -> None:
        """Close at once. A task that waits in `receive` gets trio.ClosedResourceError."""
        self.on_close(self)
        await self.frames.aclose()


Handler = Callable[[PeerConnection], Awaitable[None]]
"""Serves one accepted connection until it returns; the connection is then closed."""


CONNECTION_ERRORS: Final = (
    RemoteError,
    OSError,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
)
"""The peer of a stream cannot be reached, has ended, or sends something else than expected."""


async def end_with(connection: PeerConnection, scope: trio.CancelScope) -> None:
    """Cancel `scope` when the peer closes the connection."""
    while await connection.receive():
        pass
    scope.cancel()


@contextlib.contextmanager
def serving(
    streams: PeerStreams, handlers: Mapping[Purpose, Handler], nursery: trio.Nursery | None = None
) -> Iterator[None]:
    """In a block, let a component serve the streams that others open for these purposes. `nursery`:
    runs the handlers, as `serve_in_nursery` does."""
    for purpose, serve in handlers.items():
        if nursery is not None:
            serve = functools.partial(serve_in_nursery, nursery, serve, cause=purpose.value)
        streams.handlers[purpose] = serve
    try:
        yield
    finally:
        for purpose in handlers:
            streams.handlers.pop(purpose, None)


async def serve_in_nursery(
    nursery: trio.Nursery | None,
    serve: Callable[[PeerConnection], Awaitable[None]],
    connection: PeerConnection,
    *,
    cause: str,
) -> None:
    """Run `serve(connection)` as a task of the component that answers the stream, and return when
    it is over. As a task of the listener, it would outlive the component whose state it uses, and a
    bug in it would end the whole node instead of the component. `nursery`: the component's; None if
    that has ended.

    Errors: RemoteError(cause).
    """
    done = trio.Event()
    refused = list[RemoteError]()

    async def task() -> None:
        try:
            await serve(connection)
        except* RemoteError as group:
            refused.append(RemoteError(cause, str(first_of(group))))
        except* (trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # the peer has closed the connection
        finally:
            done.set()

    if nursery is None:
        return
    nursery.start_soon(task)
    await done.wait()
    if refused:
        raise refused[0]


class PeerStreams:
    """Dials and accepts streams between nodes. Run `serve` in a nursery; call `dial` from any task.

    `handlers` maps a purpose to its handler. A stream with another purpose is refused. If a handler
    raises RemoteError or the stream's end, only its connection ends. `serve` raises all other
    exceptions of a handler.
    """

    def __init__(
        self,
        *,
        network: Network,
        clock: Clock,
        security: StreamSecurity,
        hello: Callable[[Purpose], Hello],
        notify: Callable[[Notify], None],
        members: Callable[[], Mapping[NodeId, Address]] = dict,
        limits: PeerLimits | None = None,
    ) -> None:
        """`hello` returns this node's present hello for a stream of the given purpose. `members`:
        the others that are alive, for detours."""
        self.reachability = Reachability(
            network=network,
            clock=clock,
            probe=self.probe,
            members=members,
            is_connected=self._is_connected,
        )
        self._connect = self.reachability.connect
        self._detours = Detours(connect=self._connect, clock=clock, members=members, dial=self.dial)
        self.handlers: dict[Purpose, Handler] = {Purpose.DETOUR: self._detours.serve}
        self.ancestors: tuple[ClusterId, ...] = ()
        """Clusters from which ours was recovered. If one of their nodes connects, it gets this as
        the reason of the refusal."""
        self.superseded = ""
        """Another node's refusal, if it said that our cluster was recovered without this node; else
        ""."""
        self.security = security
        self._clock = clock
        self._hello = hello
        self._limits = limits or PeerLimits()
        self.refusals = Refusals("streams.refused", clock=clock, notify=notify)
        self._epochs = itertools.count(1)
        self._connections: dict[int, PeerConnection] = {}
        self._slots = _Slots(self._limits)
        self._accepted = 0
        self._dialled = 0

    @property
    def limits(self) -> PeerLimits:
        return self._limits

    def statistics(self) -> SimpleNamespace:
        """Counts of streams, now and since the start. `slots`: the used ones of
        `PeerLimits.total`, for accepted streams, with or without a hello. `refused`: (cause,
        count), both directions."""
        return SimpleNamespace(
            open=len(self._connections),
            slots=self._slots.total,
            pending=self._slots.pending,
            accepted=self._accepted,
            dialled=self._dialled,
            turned_away=self._slots.turned_away,
            refused=self.refusals.totals(),
        )

    async def close_distrusted(self) -> None:
        """Close the streams of peers that used a secret which has been removed."""
        for connection in list(self._connections.values()):
            if not self.security.trusts(connection.key_id):
                await connection.aclose()

    # --- dialling --------------------------------------------------------------------------

    async def dial(self, peer: NodeId | None, to: Address, purpose: Purpose) -> PeerConnection:
        """Connect to `peer` at `to`, or to any node there if `peer` is None. If `peer` is alive and
        nothing answers at `to`, go over another member, unless the purpose is in `DIRECT`.

        Errors: OSError if nobody answers; RemoteError if the node that answers is no member, is not
        `peer`, or refuses us (with its reason as the cause). `refusals` counts the RemoteErrors.
        The caller closes the connection.
        """
        stream, is_direct = await self._reach(peer, to, purpose)
        try:
            connection = await self._handshake_as_dialler(stream, peer, purpose)
            connection.is_direct = is_direct
            if is_direct:
                # The direct route works again. The users of detours dial anew, and get it.
                for detour in self.detours(connection.peer.node_id):
                    await detour.aclose()
            return connection
        except RemoteError as error:
            await stream.aclose()
            self.refusals.count(error, to)
            if error.cause == RECOVERED:
                self.superseded = str(error)
            raise
        except BaseException:
            await stream.aclose()
            raise

    async def ask(
        self, peer: NodeId | None, to: Address | None, purpose: Purpose, question: bytes = b""
    ) -> bytes:
        """Ask one question on a stream of its own. Returns the reply. Errors:
        `CONNECTION_ERRORS`."""
        if to is None:
            raise ConnectionError("its address is not known")
        connection = await self.dial(peer, to, purpose)
        try:
            if question:
                await connection.send(question)
            reply = await connection.receive()
            if not reply:
                raise trio.BrokenResourceError
            return reply
        finally:
            await connection.aclose()

    async def probe(self, peer: NodeId | None, to: Address) -> None:
        """Dial directly, and close again. `reachability` and `refusals` record the outcome."""
        with contextlib.suppress(*CONNECTION_ERRORS):
            connection = await self.dial(peer, to, Purpose.PROBE)
            await connection.aclose()

    async def _reach(
        self, peer: NodeId | None, to: Address, purpose: Purpose
    ) -> tuple[ByteStream, bool]:
        """A stream to `peer`, and whether it is direct. Errors: OSError."""
        if peer is not None and purpose not in DIRECT:
            if not self.detours(peer):
                try:
                    return await self._connect(peer, to, DIRECT_TIMEOUT_S), True
                except ConnectionRefusedError:
                    raise  # the host answers, so the route to it works: the node itself is down
                except OSError:
                    pass  # no reply: the route is broken, or the host is down
            me = NodeId(self._hello(purpose).node_id)
            if (detour := await self._detours.find(me, peer)) is not None:
                return detour, False
        # No detour is allowed, or none was found. Give the direct route its full time.
        return await self._connect(peer, to, DIAL_TIMEOUT_S), True

    def detours(self, node: str) -> list[PeerConnection]:
        """The detours to a node that are in use."""
        used = self._connections.values()
        return [
            connection
            for connection in used
            if connection.peer.node_id == node and not connection.is_direct
        ]

    def _is_connected(self, node: NodeId) -> bool:
        return any(connection.peer.node_id == node for connection in self._connections.values())

    async def _handshake_as_dialler(
        self, stream: ByteStream, peer: NodeId | None, purpose: Purpose
    ) -> PeerConnection:
        secured = await self.security.secure(stream, is_server=False)
        mine = msgspec.structs.replace(self._hello(purpose), expects=peer or "")
        frames = FrameStream(secured.stream, bytes_max=HELLO_FRAME_BYTES_MAX)
        with self._clock.move_on_after(HELLO_TIMEOUT_S) as scope:
            try:
                await frames.send(encode_hello(mine))
                theirs = await _receive_hello(frames)
            except trio.BrokenResourceError as error:
                raise explain(error) from error
        if scope.cancelled_caught:
            raise RemoteError("timeout", f"no hello within {HELLO_TIMEOUT_S:.0f} s")
        if isinstance(theirs, HelloRefused):
            raise RemoteError(theirs.reason, f"the other node refused: {theirs.message}")
        _check_identity(secured, theirs)
        check_hello(mine, theirs)
        if peer is not None and theirs.node_id != peer:
            raise RemoteError("wrong-peer", f"node {theirs.node_id} answered instead of {peer}")
        self._dialled += 1
        return self._connection(frames, secured, theirs)

    # --- accepting -------------------------------------------------------------------------

    async def serve(
        self,
        listener: StreamListener,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Accept streams until cancelled, or until `listener` is closed and all of them have
        ended."""
        async with trio.open_nursery() as nursery:
            task_status.started()
            while True:
                try:
                    stream = await listener.accept()
                except trio.ClosedResourceError:
                    return
                slot = self._slots.take(stream.remote.host)
                if slot is None:  # the limits allow no more streams
                    await stream.aclose()
                else:
                    nursery.start_soon(self._serve_stream, stream, slot)

    async def _serve_stream(self, stream: ByteStream, slot: _Slot) -> None:
        try:
            connection = None
            try:
                with slot.waiting:
                    connection = await self._handshake_as_acceptor(stream)
            finally:
                self._slots.end_pending(slot)
            if connection is None:
                return  # another stream needed the slot, so `slot.waiting` was cancelled
            self._accepted += 1
            try:
                await self._handler(connection)(connection)
            finally:
                await connection.aclose()
        except* RemoteError as group:
            self.refusals.count(first_of(group), stream.remote)
        except* (trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # the stream has ended, by either side
        finally:
            self._slots.release(slot)
            await stream.aclose()

    def _handler(self, connection: PeerConnection) -> Handler:
        """Errors: RemoteError if the handler's component ended during the exchange of hellos."""
        handler = self.handlers.get(Purpose(connection.peer.purpose))
        if handler is None:
            raise RemoteError("purpose", f"{connection.peer.purpose} is no longer served here")
        return handler

    async def _handshake_as_acceptor(self, stream: ByteStream) -> PeerConnection:
        """Secure the stream and exchange hellos. Errors: RemoteError, also sent to the peer."""
        try:
            secured = await self.security.secure(stream, is_server=True)
        except RemoteError:
            await self._linger(stream)  # TLS has sent its alert, which the peer must still read
            raise
        frames = FrameStream(secured.stream, bytes_max=HELLO_FRAME_BYTES_MAX)
        try:
            with self._clock.move_on_after(HELLO_TIMEOUT_S) as scope:
                theirs = await self._exchange_hellos(frames, secured)
            if scope.cancelled_caught:
                raise RemoteError("timeout", f"no hello within {HELLO_TIMEOUT_S:.0f} s")
        except RemoteError as error:
            await self._refuse(frames, secured.stream, error)
            raise
        return self._connection(frames, secured, theirs)

    async def _exchange_hellos(self, frames: FrameStream, secured: SecuredStream) -> Hello:
        try:
            theirs = await _receive_hello(frames)
        except trio.BrokenResourceError as error:
            raise explain(error) from error
        if isinstance(theirs, HelloRefused):
            raise RemoteError("garbage", "a refusal where a hello was expected")
        _check_identity(secured, theirs)
        if theirs.purpose not in self.handlers:
            raise RemoteError("purpose", f"no streams for {theirs.purpose!r} here")
        mine = self._hello(Purpose(theirs.purpose))
        check_ancestry(mine, theirs, self.ancestors)
        check_hello(mine, theirs)
        await frames.send(encode_hello(mine))
        return theirs

    async def _refuse(self, frames: FrameStream, stream: ByteStream, error: RemoteError) -> None:
        with self._clock.move_on_after(LINGER_S):
            try:
                await frames.send(encode_hello(refusal(error)))
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                return
        await self._linger(stream)

    async def _linger(self, stream: ByteStream) -> None:
        """Give the other side a moment to read the refusal and to close."""
        with self._clock.move_on_after(LINGER_S):
            for _ in range(LINGER_BYTES_MAX // READ_BYTES):
                try:
                    if not await stream.receive_some(READ_BYTES):
                        return
                except (trio.BrokenResourceError, trio.ClosedResourceError):
                    return

    def _connection(
        self, frames: FrameStream, secured: SecuredStream, peer: Hello
    ) -> PeerConnection:
        """Errors: RemoteError if the peer's secret was removed during the exchange of hellos.
        Without this check, a peer could wait there and outlast the removal."""
        if not self.security.trusts(secured.key_id):
            raise RemoteError("wrong-secret", "the other node's secret was removed from this node")
        frames.raise_limit(FRAME_BYTES_MAX)
        connection = PeerConnection(
            frames,
            peer=peer,
            remote=secured.stream.remote,
            epoch=next(self._epochs),
            key_id=secured.key_id,
            on_close=self._forget,
        )
        self._connections[connection.epoch] = connection
        return connection

    def _forget(self, connection: PeerConnection) -> None:
        self._connections.pop(connection.epoch, None)


class _Slot(msgspec.Struct, frozen=True, eq=False):
    """The slot of an accepted stream. If another stream needs the slot before the hello, `waiting`
    is cancelled."""

    host: str
    waiting: trio.CancelScope = msgspec.field(default_factory=trio.CancelScope)


class _Slots:
    """Counts accepted streams, in total and by host."""

    def __init__(self, limits: PeerLimits) -> None:
        self._limits = limits
        self.total = 0
        self._of_host: dict[str, int] = {}
        self._pending: dict[str, dict[_Slot, None]] = {}
        """The pending streams of each host, the oldest first."""
        self.pending = 0
        self.turned_away = 0

    def take(self, host: str) -> _Slot | None:
        """Take a slot for a new stream. None if the limits allow no more; this is counted."""
        limits = self._limits
        if self.total >= limits.total or self._of_host.get(host, 0) >= limits.per_host:
            self.turned_away += 1
            return None
        self._evict_pending(self._pending.get(host, {}))
        slot = _Slot(host)
        self.total += 1
        self.pending += 1
        self._of_host[host] = self._of_host.get(host, 0) + 1
        self._pending.setdefault(host, {})[slot] = None
        return slot

    def _evict_pending(self, of_host: dict[_Slot, None]) -> None:
        """If there are too many pending streams, evict one for a new one. `of_host`:
        the pending streams of the new one's host."""
        is_over_quota = len(of_host) >= self._limits.pending_per_host
        if not is_over_quota and self.pending < self._limits.pending:
            return
        # If the new stream's host has used up its quota, that host loses a stream. Otherwise the
        # host with the most pending streams does.
        busiest = max(self._pending.values(), key=len)
        evicts_own = is_over_quota or len(of_host) == len(busiest)
        oldest = next(iter(of_host if evicts_own else busiest))
        self.end_pending(oldest)
        oldest.waiting.cancel()
        self.turned_away += 1

    def end_pending(self, slot: _Slot) -> None:
        """Count the stream as no longer pending, whether or not its hello was accepted."""
        of_host = self._pending.get(slot.host, {})
        if slot not in of_host:
            return  # another stream has taken it
        del of_host[slot]
        if not of_host:
            del self._pending[slot.host]
        self.pending -= 1

    def release(self, slot: _Slot) -> None:
        """Free the slot, because the stream has ended."""
        self.total -= 1
        _decrement(self._of_host, slot.host)


def _decrement(counts: dict[str, int], host: str) -> None:
    counts[host] -= 1
    if not counts[host]:
        del counts[host]


async def _receive_hello(frames: FrameStream) -> Hello | HelloRefused:
    data = await frames.receive()
    if not data:
        raise RemoteError("broken", "the stream ended before a hello came")
    return decode_hello(data)


def _check_identity(secured: SecuredStream, hello: Hello) -> None:
    if secured.node_id is not None and secured.node_id != hello.node_id:
        raise RemoteError(
            "identity", f"certificate of {secured.node_id}, but a hello of {hello.node_id}"
        )
