"""Connects this daemon with the worker of any host, for the archive of a volume.

See `muster_protocol.volumes.archives` for the messages.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator
from typing import Final

import msgspec

from muster.base.net.peers import CONNECTION_ERRORS
from muster.scheduler.worker_streams import WorkerService, WorkerStream, WorkerStreamContext
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.errors import Refused
from muster_protocol.types import NodeId
from muster_protocol.volumes import archives as a
from muster_protocol.worker.messages import WorkerHello

ARCHIVES: Final = WorkerService(Purpose.BACKUP, WorkerHello("archives"), a.Failed)


class Transfer(msgspec.Struct, eq=False):
    """One stream to a host. Errors of all methods: Refused, with the name of the host."""

    node: WorkerStreamContext
    host: str
    stream: WorkerStream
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
    node: WorkerStreamContext, to: NodeId, request: a.ArchiveWanted | a.StoreWanted
) -> AsyncGenerator[Transfer]:
    """Send a request to this host or another one. Errors: Refused."""
    host = node.names().get(to, to[:8])
    stream = await ARCHIVES.connect(node, to)
    try:
        opened = Transfer(node, host, stream)
        await opened.send(request)
        yield opened
    finally:
        await stream.aclose()
