"""Byte streams over TCP, and over Unix sockets.

A listener keeps at most `CONNECTIONS_MAX` connections open. It closes and counts a further one at
once: the peer can then try another node, while in the backlog it would wait for its time-out.
trio's `SocketStream` disables Nagle's algorithm, as frames are written whole.
"""

from __future__ import annotations

import array
import errno
import os
import socket
from typing import TYPE_CHECKING, Final

import msgspec
import trio

from muster.base.endpoints import AddressMissing
from muster.base.hosts import prefer_stable_address
from muster.base.net.udp import ip_family
from muster_protocol.errors import LocalError
from muster_protocol.types import Address

if TYPE_CHECKING:
    from muster.base.world import Clock

BACKLOG: Final = 128
"""Connections that the kernel queues until they are accepted. All nodes of a cluster may start at
the same time."""

CONNECTIONS_MAX: Final = 1_024
"""Open accepted connections: streams of eight purposes from each member of a cluster of 100,
with capacity for those that are being refused."""

ACCEPT_BACKOFF_S: Final = 0.1
"""The backoff after running out of files or memory. An immediate retry would spin (as in trio)."""

USER_TIMEOUT_S: Final = 15
"""How long data may stay unacknowledged until the connection breaks. Linux alone would try for a
quarter of an hour, with a backoff of up to two minutes. This also disconnects a live receiver that
does not read for as long. So it exceeds the time that a follower waits for a piece of a snapshot
(10 s). The follower reads into memory, so a slow disk does no harm."""

KEEP_ALIVE_IDLE_S: Final = 10
KEEP_ALIVE_INTERVAL_S: Final = 2
"""An idle connection is probed after 10 s, because firewalls forget it after 30 s or more. It
breaks at the first probe after `USER_TIMEOUT_S`, so only after three lost probes. If probing began
after 20 s, one lost probe would break it."""

KEEP_ALIVE_OPTIONS: Final = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEP_ALIVE_IDLE_S),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEP_ALIVE_INTERVAL_S),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, USER_TIMEOUT_S * 1000),
)

THIS_HOST: Final = Address("127.0.0.1", 0)
"""Shown as the other end of a Unix socket."""

OVERLOAD: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
"""Errors of `accept` for a lack of descriptors or memory. A later attempt may succeed."""


class SocketStream:
    """A `ByteStream` on a connected socket."""

    def __init__(self, connected: trio.socket.SocketType, remote: Address) -> None:
        self._remote = remote
        self._stream = trio.SocketStream(connected)
        self._fd = connected.fileno()
        self._unsent = b""

    @property
    def remote(self) -> Address:
        return self._remote

    async def send_all(self, data: bytes) -> None:
        unsent = self._unsent
        self._unsent = b""
        await self._stream.send_all(unsent + data)

    def send_nowait(self, data: bytes) -> bool:
        self._check_open()
        if self._unsent:
            self._unsent += data
            return False
        try:
            sent = os.write(self._fd, data)
        except BlockingIOError:
            sent = 0
        except OSError as error:
            raise trio.BrokenResourceError(f"socket connection broken: {error}") from error
        self._unsent = data[sent:]
        return not self._unsent

    async def receive_some(self, bytes_max: int) -> bytes:
        """Wait for data before the first read. A reader of frames nearly always comes before the
        data, and a failed read would cost a system call and an exception for each frame."""
        while True:
            self._check_open()
            await trio.lowlevel.wait_readable(self._fd)
            self._check_open()
            try:
                return os.read(self._fd, bytes_max)
            except BlockingIOError:
                continue
            except OSError as error:
                raise trio.BrokenResourceError(f"socket connection broken: {error}") from error

    def fileno(self) -> int:
        """The descriptor of the socket."""
        return self._fd

    async def send_socket(self, other: SocketStream) -> None:
        """Send the socket of `other` to the process at the end of this Unix socket, with one byte.
        This process may then close it. Errors: OSError."""
        descriptors = array.array("i", [other._fd])
        rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptors)
        await self._stream.socket.sendmsg([b"\0"], [rights])

    def _check_open(self) -> None:
        if self._fd < 0:
            raise trio.ClosedResourceError("stream closed")

    async def aclose(self) -> None:
        self._fd = -1
        await self._stream.aclose()


class TcpStream(SocketStream):
    """A `ByteStream` on a connected TCP socket."""

    def __init__(self, connected: trio.socket.SocketType, listener: TcpListener | None) -> None:
        remote = _address_of(connected.getpeername())
        for level, option, value in KEEP_ALIVE_OPTIONS:
            connected.setsockopt(level, option, value)
        super().__init__(connected, remote)
        self._listener = listener

    async def aclose(self) -> None:
        listener = self._listener
        self._listener = None
        if listener is not None:
            listener.connection_closed()
        await super().aclose()


class ListenerStatistics(msgspec.Struct, frozen=True):
    """Connections of one listener."""

    open: int
    accepted: int
    turned_away: int


class TcpListener:
    """A `StreamListener` on a TCP socket."""

    def __init__(
        self, listening: trio.socket.SocketType, *, clock: Clock, connections_max: int
    ) -> None:
        self._socket = listening
        self._clock = clock
        self._connections_max = connections_max
        self._address = _address_of(listening.getsockname())
        self._open = 0
        self._accepted = 0
        self._turned_away = 0

    @property
    def address(self) -> Address:
        return self._address

    async def accept(self) -> TcpStream:
        while True:
            try:
                connected, _ = await self._socket.accept()
            except OSError as error:
                if self._socket.fileno() < 0:
                    raise trio.ClosedResourceError("listener closed") from None
                if error.errno in OVERLOAD:
                    await self._clock.sleep(ACCEPT_BACKOFF_S)
                continue  # otherwise this one connection was reset before we accepted it
            stream = self._admit(connected)
            if stream is not None:
                return stream

    def close(self) -> None:
        self._socket.close()

    def connection_closed(self) -> None:
        """A stream of this listener reports that it was closed."""
        self._open -= 1

    def statistics(self) -> ListenerStatistics:
        return ListenerStatistics(self._open, self._accepted, self._turned_away)

    def _admit(self, connected: trio.socket.SocketType) -> TcpStream | None:
        if self._open >= self._connections_max:
            self._turned_away += 1
            connected.close()
            return None
        try:
            stream = TcpStream(connected, self)
        except OSError:  # reset before we accepted it, so it has no remote address any more
            connected.close()
            return None
        self._open += 1
        self._accepted += 1
        return stream


async def listen_tcp(
    bind: Address, *, clock: Clock, connections_max: int = CONNECTIONS_MAX
) -> TcpListener:
    """Listen on `bind`. Errors: LocalError, one line, if the address is not available."""
    listening = trio.socket.socket(ip_family(bind), socket.SOCK_STREAM)
    try:
        if listening.family == socket.AF_INET6:
            listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        # Connections of the previous run in TIME_WAIT must not block the port.
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        await listening.bind((bind.host, bind.port))
        listening.listen(BACKLOG)
    except OSError as error:
        listening.close()
        refused = AddressMissing if error.errno == errno.EADDRNOTAVAIL else LocalError
        raise refused(f"cannot listen on TCP {bind}: {error.strerror}") from error
    return TcpListener(listening, clock=clock, connections_max=connections_max)


async def dial_tcp(to: Address, *, source: str = "") -> TcpStream:
    """Connect to `to`, from the host `source` if given. Errors: OSError. The caller must limit
    the time."""
    connecting = trio.socket.socket(ip_family(to), socket.SOCK_STREAM)
    try:
        prefer_stable_address(connecting)
        if source:
            await connecting.bind((source, 0))
        await connecting.connect((to.host, to.port))
        return TcpStream(connecting, None)
    except BaseException as error:
        connecting.close()
        if isinstance(error, OSError) and error.errno:
            # trio's own text repeats the address, as a Python tuple. Operators see this one.
            raise OSError(error.errno, os.strerror(error.errno)) from error
        raise


async def dial_unix(path: str) -> SocketStream:
    """Connect to a Unix socket. Errors: OSError."""
    connecting = trio.socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        await connecting.connect(path)
        return SocketStream(connecting, THIS_HOST)
    except BaseException:
        connecting.close()
        raise


def _address_of(name: tuple[str, int] | tuple[str, int, int, int]) -> Address:
    return Address(name[0], name[1])
