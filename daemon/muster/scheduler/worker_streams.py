"""Connects this daemon with the worker of any host, through the daemon of that host."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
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
from muster_protocol.volumes.archives import OLD_DAEMON
from muster_protocol.worker.messages import WorkerHello

CONNECT_TIMEOUT_S: Final = 10.0

NO_WORKER: Final = "its service muster-worker is not running"

WorkerStream = FrameStream | PeerConnection


class WorkerConnector(Protocol):
    """The component `hosting`, which knows this host's worker."""

    async def greet_worker(self, hello: WorkerHello) -> FrameStream: ...


class WorkerStreamContext(HostContext, Protocol):
    """The ports that these streams need."""

    def worker_link(self) -> WorkerConnector | None: ...


class WorkerService(msgspec.Struct, frozen=True):
    """One kind of stream. `failed` makes its message for a reason."""

    purpose: Purpose
    hello: WorkerHello
    failed: Callable[[str], msgspec.Struct]

    async def connect(self, node: WorkerStreamContext, to: NodeId) -> WorkerStream:
        """A stream to this host or another one. Errors: Refused, with the name of the host."""
        reason = f"no connection within {CONNECT_TIMEOUT_S:.0f} s"
        try:
            with node.clock.move_on_after(CONNECT_TIMEOUT_S):
                return await (self._worker(node) if to == node.me else self._member(node, to))
        except CONNECTION_ERRORS as error:
            is_older = isinstance(error, RemoteError) and error.cause == "purpose"
            reason = OLD_DAEMON if is_older else str(error)
        raise Refused("failed", f"{node.names().get(to, to[:8])}: {reason}")

    async def _worker(self, node: WorkerStreamContext) -> FrameStream:
        """Errors: ConnectionError."""
        hosting = node.worker_link()
        if hosting is not None:
            with contextlib.suppress(OSError, trio.BrokenResourceError):
                return await hosting.greet_worker(self.hello)
        raise ConnectionError(NO_WORKER)

    async def _member(self, node: WorkerStreamContext, to: NodeId) -> PeerConnection:
        """Errors: `CONNECTION_ERRORS`."""
        address = next((member.address for member in node.others() if member.id == to), None)
        if address is None:
            raise ConnectionError("it is down, or no member")
        return await node.streams.dial(to, address, self.purpose)

    async def relay(
        self, node: WorkerStreamContext, member: PeerConnection, request: bytes
    ) -> None:
        """Pass the frames between another node and this host's worker, until one of them ends."""
        try:
            worker = await self._worker(node)
        except ConnectionError as error:
            await member.send(encode(self.failed(str(error))))
            return

        async def forward(source: WorkerStream, to: WorkerStream) -> None:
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
