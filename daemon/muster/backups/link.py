"""Connects this daemon with the worker of any host, for the archive of a volume.

See `muster_protocol.volumes.archives` for the messages.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator
from typing import Final, Protocol

import msgspec
import trio

from muster.base.net.frames import FrameStream
from muster.base.net.peers import CONNECTION_ERRORS, PeerConnection
from muster.context import HostContext
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.errors import Refused, RemoteError
from muster_protocol.types import NodeId
from muster_protocol.volumes import archives as a
from muster_protocol.worker.messages import WorkerHello

CONNECT_TIMEOUT_S: Final = 10.0

NO_WORKER: Final = "its service muster-worker is not running"


class WorkerConnector(Protocol):
    """The component `hosting`, which knows this host's worker."""

    async def greet_worker(self, hello: WorkerHello) -> FrameStream: ...


class TransferContext(HostContext, Protocol):
    """The ports that a transfer needs."""

    def worker_link(self) -> WorkerConnector | None: ...


class Transfer(msgspec.Struct, eq=False):
    """One stream to a host. Errors of all methods: Refused, with the name of the host."""

    node: TransferContext
    host: str
    stream: FrameStream | PeerConnection
    why_ended: str = a.OLD_WORKER
    """An older worker closes a connection whose purpose it does not know."""

    async def send(self, message: a.Message | a.ArchiveWanted | a.StoreWanted) -> None:
        with (
            self.node.clock.move_on_after(a.TRANSFER_TIMEOUT_S),
            contextlib.suppress(*CONNECTION_ERRORS),
        ):
            await self.stream.send(encode(message))
            return
        raise self._failed(self.why_ended)

    async def receive(self) -> a.Message:
        """The next message, unless it is `Failed`."""
        message: a.Message = a.Failed(f"no answer for {a.TRANSFER_TIMEOUT_S:.0f} s")
        with self.node.clock.move_on_after(a.TRANSFER_TIMEOUT_S):
            try:
                message = a.MESSAGES.decode(await self.stream.receive())
            except CONNECTION_ERRORS:
                message = a.Failed(self.why_ended)
        if isinstance(message, a.Failed):
            raise self._failed(message.why)
        self.why_ended = a.BROKEN
        return message

    def _failed(self, reason: str) -> Refused:
        return Refused("failed", f"{self.host}: {reason}")


@contextlib.asynccontextmanager
async def transfer(
    node: TransferContext, to: NodeId, request: a.ArchiveWanted | a.StoreWanted
) -> AsyncGenerator[Transfer]:
    """Send a request to this host or another one. Errors: Refused."""
    host = node.names().get(to, to[:8])
    stream = None
    reason = f"no connection within {CONNECT_TIMEOUT_S:.0f} s"
    try:
        with node.clock.move_on_after(CONNECT_TIMEOUT_S):
            stream = await (_worker(node) if to == node.me else _member(node, to))
    except CONNECTION_ERRORS as error:
        is_older = isinstance(error, RemoteError) and error.cause == "purpose"
        reason = a.OLD_DAEMON if is_older else str(error)
    if stream is None:
        raise Refused("failed", f"{host}: {reason}")
    try:
        opened = Transfer(node, host, stream)
        await opened.send(request)
        yield opened
    finally:
        await stream.aclose()


async def _worker(node: TransferContext) -> FrameStream:
    """Errors: ConnectionError."""
    hosting = node.worker_link()
    if hosting is not None:
        with contextlib.suppress(OSError, trio.BrokenResourceError):
            return await hosting.greet_worker(WorkerHello("archives"))
    raise ConnectionError(NO_WORKER)


async def _member(node: TransferContext, to: NodeId) -> PeerConnection:
    """Errors: `CONNECTION_ERRORS`."""
    address = next((member.address for member in node.others() if member.id == to), None)
    if address is None:
        raise ConnectionError("it is down, or no member")
    return await node.streams.dial(to, address, Purpose.BACKUP)


async def relay(node: TransferContext, member: PeerConnection, request: bytes) -> None:
    """Pass the frames between another node and this host's worker, until one of them ends."""
    try:
        worker = await _worker(node)
    except ConnectionError as error:
        await member.send(encode(a.Failed(str(error))))
        return

    async def forward(
        source: FrameStream | PeerConnection, to: FrameStream | PeerConnection
    ) -> None:
        # The other node sees a stream without its end.
        with contextlib.suppress(*CONNECTION_ERRORS):
            while data := await source.receive():
                await to.send(data)
        nursery.cancel_scope.cancel()

    try:
        await worker.send(request)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(forward, member, worker)
            nursery.start_soon(forward, worker, member)
    finally:
        await worker.aclose()
