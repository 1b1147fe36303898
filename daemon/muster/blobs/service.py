"""The daemon's side of the blob server: starts it on demand, and hands connections over to it.

Under systemd, the server is a unit of its own. Otherwise the page cache of its files would count
towards the daemon's memory limit, and the daemon would wait for the kernel to write them out.
"""

from __future__ import annotations

import array
import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Final, TypeVar

import trio

from muster.base.net.frames import FrameStream
from muster.base.net.peers import CONNECTION_ERRORS, PeerConnection, serving
from muster.base.net.tcp import THIS_HOST, SocketStream
from muster.base.net.tls import TlsStream
from muster.context import NodeContext
from muster.control.requests import Caller
from muster.entry_points import BLOB_SERVER
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.blobs import messages as m
from muster_protocol.effects import Notify
from muster_protocol.errors import Refused, RemoteError
from muster_protocol.limits import FRAME_BYTES_MAX
from muster_protocol.types import NodeId, Severity

UNIT_SOCKET: Final = "/run/muster-blobs.socket"
UNIT_DIRECTORY: Final = Path("/var/lib/muster/blobs")
"""The only one that the unit may write."""

START_TIMEOUT_S: Final = 20.0
DIAL_TIMEOUT_S: Final = 15.0
"""The other host may have to start its server first."""

M = TypeVar("M", bound=m.Message)

_VERDICTS: Final[Decoder[m.Ready | m.Failed]] = Decoder(m.Ready | m.Failed)
_DIALS: Final[Decoder[m.Dial]] = Decoder(m.Dial)
_PEERS: Final[Decoder[m.ServePeer]] = Decoder(m.ServePeer)


class _Running:
    """One run of the server."""

    socket: trio.socket.SocketType

    def __init__(self) -> None:
        self.is_settled = trio.Event()
        self.error = f"it did not start within {START_TIMEOUT_S:.0f} s"
        """Once it is settled: "" if it has started."""
        self.has_ended = trio.Event()
        self._sending = trio.Lock()

    async def send(self, packet: m.Message, *descriptors: int) -> None:
        """If the server has ended, whoever waits for it sees the end of a connection."""
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))]
        async with self._sending:
            with contextlib.suppress(OSError, trio.ClosedResourceError):
                await self.socket.sendmsg([encode(packet)], rights)

    async def receive(self) -> bytes:
        """Errors: OSError."""
        if not (packet := await self.socket.recv(m.PACKET_BYTES_MAX)):
            raise ConnectionError("its process has ended")
        return packet


class BlobService:
    """`run` it beside the control socket."""

    def __init__(self, node: NodeContext, nursery: trio.Nursery) -> None:
        self._node = node
        self._nursery = nursery
        self.directory = Path(node.config.node.state_dir) / "blobs"
        self._running: _Running | None = None

    async def run(self) -> None:
        """Accept the connections of other hosts, until cancelled."""
        with serving(self._node.streams, {Purpose.BLOBS: self._accept}, self._nursery):
            await trio.sleep_forever()

    async def start(self) -> _Running:
        """Wait until the server runs. Errors: Refused("unsupported")."""
        if self._running is None:
            self._running = _Running()
            self._nursery.start_soon(self._supervise, self._running)
        running = self._running
        await running.is_settled.wait()
        if running.error:
            reason = f"the blob server of {self._node.name} cannot start: {running.error}"
            raise Refused("unsupported", reason)
        return running

    async def serve_client(self, sock: socket.socket, caller: Caller) -> None:
        """Let the server use this socket, too. Returns if the server ends. Errors: as `start`."""
        running = await self.start()
        with sock.dup() as copy:  # the original may be closed while the packet waits
            await running.send(m.ServeClient(caller.rights, caller.who), copy.fileno())
        await running.has_ended.wait()

    async def request(
        self,
        message: m.Message,
        reply_type: type[M],
        on_progress: Callable[[int], None] | None = None,
    ) -> M:
        """Ask the server, on a connection that a cancellation closes. Errors: Refused, with the
        code of a `Failed`; those of `start`."""
        running = await self.start()
        replies: Decoder[M | m.Progress | m.Failed] = Decoder(reply_type | m.Progress | m.Failed)
        try:
            ours, theirs = trio.socket.socketpair()
            with ours:
                with theirs:
                    await running.send(m.ServeDaemon(), theirs.fileno())
                frames = FrameStream(SocketStream(ours, THIS_HOST), bytes_max=FRAME_BYTES_MAX)
                await frames.send(encode(message))
                while isinstance(reply := replies.decode(await frames.receive()), m.Progress):
                    if on_progress is not None:
                        on_progress(reply.done)
        except CONNECTION_ERRORS as error:
            raise Refused("failed", f"the blob server of {self._node.name} has ended") from error
        if isinstance(reply, m.Failed):
            raise Refused(reply.code, reply.reason)
        return reply

    # --- the process --------------------------------------------------------------------------

    async def _supervise(self, running: _Running) -> None:
        node = self._node
        try:
            async with self._launched() as running.socket:
                with node.clock.move_on_after(START_TIMEOUT_S):
                    await running.send(m.Start(node.me, node.name, str(self.directory)))
                    verdict = _VERDICTS.decode(await running.receive())
                    running.error = verdict.reason if isinstance(verdict, m.Failed) else ""
                running.is_settled.set()
                while not running.error:
                    dial = _DIALS.decode(await running.receive())
                    self._nursery.start_soon(self._dial, running, dial)
        except (OSError, RemoteError) as error:
            running.error = str(error)
        finally:
            self._running = None
            running.is_settled.set()
            running.has_ended.set()
        node.log("blobs", Notify("blobs.server.ended", Severity.WARNING, {"reason": running.error}))

    @contextlib.asynccontextmanager
    async def _launched(self) -> AsyncIterator[trio.socket.SocketType]:
        """A socket to a new server. Errors: OSError."""
        if _has_unit(self.directory):
            await trio.Path(self.directory).mkdir(mode=0o700, exist_ok=True)
            with trio.socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as unit:
                await unit.connect(UNIT_SOCKET)
                yield unit
            return
        ours, theirs = trio.socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with ours:
            with theirs:
                process = await trio.lowlevel.open_process(
                    [sys.executable, "-P", "-m", BLOB_SERVER],
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                )
            try:
                yield ours
            finally:
                process.kill()
                with trio.CancelScope(shield=True):
                    await process.wait()

    # --- other hosts --------------------------------------------------------------------------

    async def _dial(self, running: _Running, dial: m.Dial) -> None:
        node = self._node
        peer = NodeId(dial.node)
        key = node.entropy.token_bytes(32)
        reason = f"no connection within {DIAL_TIMEOUT_S:.0f} s"
        try:
            address = next((each.address for each in node.others() if each.id == peer), None)
            if address is None:
                raise ConnectionError("it is down, or no member")
            with node.clock.move_on_after(DIAL_TIMEOUT_S):
                connection = await node.streams.dial(peer, address, Purpose.BLOBS)
                async with contextlib.aclosing(connection):
                    await connection.send(encode(m.ServePeer(key)))
                    verdict = _VERDICTS.decode(await connection.receive())
                    if isinstance(verdict, m.Failed):
                        raise ConnectionError(verdict.reason)
                    await running.send(m.Dialed(dial.number, key), _descriptor(connection))
                    reason = ""
        except CONNECTION_ERRORS as error:
            reason = str(error) or "the connection was lost"
        if reason:
            name = node.names().get(peer, peer[:8])
            await running.send(m.Dialed(dial.number, reason=f"cannot reach {name}: {reason}"))

    async def _accept(self, connection: PeerConnection) -> None:
        """This side speaks last inside TLS, so no daemon reads any of the servers' bytes."""
        order = _PEERS.decode(await connection.receive())
        try:
            running = await self.start()
        except Refused as error:
            await connection.send(encode(m.Failed("failed", str(error))))
        else:
            await connection.send(encode(m.Ready()))
            await running.send(order, _descriptor(connection))


def _has_unit(directory: Path) -> bool:
    return directory == UNIT_DIRECTORY and os.geteuid() != 0 and os.path.lexists(UNIT_SOCKET)


def _descriptor(connection: PeerConnection) -> int:
    """The socket of a connection, for use without TLS."""
    stream = connection.detach()
    if isinstance(stream, TlsStream):
        stream = stream.detach()
    assert isinstance(stream, SocketStream)
    return stream.fileno()
