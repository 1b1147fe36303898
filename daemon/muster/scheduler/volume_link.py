"""Connects this host's worker with those of other hosts, to replicate volumes.

    worker ── DataStreamWanted ─▶ daemon ── DataStream ─▶ other daemon ── the same ─▶ its worker
                                         ◀── the same ──               ◀── the same ──
    worker ◀── the socket ─────── daemon                  other daemon ── the socket ─▶ its worker

The daemons agree inside TLS, and then give the TCP socket away. So a large volume passes through
no daemon, and needs no other port. The other daemon speaks last, and the next bytes come from the
process that sends the snapshots. So none of them can be read by a daemon.
"""

from __future__ import annotations

import contextlib
import secrets
from typing import TYPE_CHECKING, Final

import msgspec
import trio
from msgspec.structs import replace

from muster.base.net.tcp import SocketStream
from muster.base.net.tls import TlsStream
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.errors import RemoteError
from muster_protocol.programs.exchange import DataStreamWanted
from muster_protocol.types import NodeId
from muster_protocol.worker.messages import DATA_STREAMS, DataStream, WorkerHello

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from muster.base.net.frames import FrameStream
    from muster.base.net.peers import PeerConnection, PeerStreams
    from muster.base.world import Clock
    from muster_protocol.types import Address

WORKER_TIMEOUT_S: Final = 3.0
"""How long a worker may take to answer."""

CONNECT_TIMEOUT_S: Final = 10.0
"""How long a connection may take: to dial, to greet, and to ask the other worker."""

KEY_BYTES: Final = 32

NO_WORKER: Final = "its service muster-worker is not running"
OLD_DAEMON: Final = "its musterd is older, or is just starting"


class VolumeLink(msgspec.Struct, eq=False):
    """A part of the component `hosting`."""

    clock: Clock
    streams: PeerStreams
    addresses: Callable[[], Mapping[NodeId, Address]]
    """The other members that are alive or suspect."""
    greet_worker: Callable[[WorkerHello], Awaitable[FrameStream]]
    """Opens a stream to this host's worker."""

    async def connect(self, wanted: DataStreamWanted) -> None:
        """Give the worker a connection to that node's worker, or the reason why there is none."""
        stream = DataStream(
            wanted.node, wanted.name, secrets.token_bytes(KEY_BYTES), is_sender=True
        )
        connection = None
        reason = f"no connection within {CONNECT_TIMEOUT_S:.0f} s"
        try:
            with self.clock.move_on_after(CONNECT_TIMEOUT_S):
                connection = await self._dial(stream)
        except RemoteError as error:
            reason = OLD_DAEMON if error.cause == "purpose" else str(error)
        except OSError as error:
            reason = f"no connection: {error.strerror or error}"
        except trio.BrokenResourceError:
            reason = "the connection was lost"
        try:
            with contextlib.suppress(RemoteError):  # the worker has ended, or needs it no more
                if connection is None:
                    await self._offer(replace(stream, why_not=reason))
                else:
                    await _hand_over(connection, await self._offer(stream))
        finally:
            if connection is not None:
                await connection.aclose()

    async def accept(self, connection: PeerConnection) -> None:
        """Give the worker a connection from another node's worker, if it takes it. Errors:
        RemoteError, trio.BrokenResourceError."""
        wanted = DATA_STREAMS.decode(await connection.receive())
        stream = replace(wanted, node=NodeId(connection.peer.node_id), is_sender=False)
        try:
            worker = await self._offer(stream)
        except RemoteError as error:
            await connection.send(encode(replace(stream, why_not=str(error))))
        else:
            await connection.send(encode(stream))
            await _hand_over(connection, worker)

    async def _dial(self, stream: DataStream) -> PeerConnection:
        """A connection that the other worker takes. Errors: RemoteError, OSError,
        trio.BrokenResourceError."""
        address = self.addresses().get(stream.node)
        if address is None:
            raise ConnectionError("it is down, or no member")
        connection = await self.streams.dial(stream.node, address, Purpose.PROGRAM_DATA)
        try:
            await connection.send(encode(stream))
            if reason := DATA_STREAMS.decode(await connection.receive()).why_not:
                raise RemoteError("refused", reason)
        except BaseException:
            await connection.aclose()
            raise
        return connection

    async def _offer(self, stream: DataStream) -> FrameStream:
        """Offer a connection to this host's worker. It then waits for the socket. Errors:
        RemoteError with the reason if it does not take it."""
        reason = NO_WORKER
        worker = None
        try:
            with self.clock.move_on_after(WORKER_TIMEOUT_S):
                worker = await self.greet_worker(WorkerHello("data"))
                await worker.send(encode(stream))
                if reply := await worker.receive():
                    reason = DATA_STREAMS.decode(reply).why_not
        except (OSError, trio.BrokenResourceError):
            pass
        if worker is not None and reason:
            await worker.aclose()
        if worker is None or reason:
            raise RemoteError("refused", reason)
        return worker


async def _hand_over(connection: PeerConnection, worker: FrameStream) -> None:
    """Give the worker the socket of this connection, without TLS. Closes the one to the worker."""
    stream = connection.detach()
    worker_socket = worker.detach()
    if isinstance(stream, TlsStream):
        stream = stream.detach()
    assert isinstance(stream, SocketStream)
    assert isinstance(worker_socket, SocketStream)
    try:
        await worker_socket.send_socket(stream)
    except OSError:
        pass  # the worker has just ended
    finally:
        await worker.aclose()
