"""Packets over UDP, on a plain non-blocking socket that trio waits for.

trio's own socket does not fit, because a driver must read packets that have already arrived without
waiting (`receive_nowait`). Otherwise a late loop would fire a time-out although the reply is in
the kernel's buffer.

`sendto` can fail because of an *earlier* packet: after X has refused one, sending to Y may raise
ECONNREFUSED, and Y's packet is not sent. The error says nothing about Y, and raising it clears it,
so the send is retried once. All other errors are counted by name: the protocols above treat an
unsent packet as a lost one.

A refusal is evidence that a process died. Linux reports refusals to an unconnected socket only on
request (IP_RECVERR), which `on_refused` switches on. Only the error queue says which host refused.
The queue must be read, or the socket would stay "ready" for ever.
"""

from __future__ import annotations

import errno
import ipaddress
import socket
import struct
from collections.abc import Callable
from typing import Final

import msgspec
import trio

from muster.base.hosts import prefer_stable_address
from muster_protocol.errors import LocalError
from muster_protocol.types import Address

RECEIVE_BYTES_MAX: Final = 2_048
"""Bytes per read: more than any valid packet, so that oversized ones are recognised."""

RECEIVE_BUFFER_BYTES: Final = 1024 * 1024
"""The requested receive buffer: one second of a large cluster's gossip, while the loop is stalled.
The kernel may grant less (net.core.rmem_max)."""

_RECVERR: Final = {
    socket.AF_INET: (socket.IPPROTO_IP, 11),
    socket.AF_INET6: (socket.IPPROTO_IPV6, 25),
}
"""IP_RECVERR and IPV6_RECVERR from linux/in.h. Python 3.11 has no names for them."""

_MTU_DISCOVER: Final = {
    socket.AF_INET: (socket.IPPROTO_IP, 10),
    socket.AF_INET6: (socket.IPPROTO_IPV6, 23),
}
"""IP_MTU_DISCOVER and IPV6_MTU_DISCOVER from linux/in.h and in6.h."""

_NEVER_IN_FRAGMENTS: Final = 2
"""IP_PMTUDISC_DO and IPV6_PMTUDISC_DO: set the bit "don't fragment", and raise EMSGSIZE for packets
above the known path MTU (ip(7))."""

_ERRNO: Final = struct.Struct("=I")
"""The first field of `struct sock_extended_err` (linux/errqueue.h)."""


class UdpStatistics(msgspec.Struct, frozen=True):
    """Packets since the socket was opened; `send_errors` by errno name, sorted."""

    sent: int
    received: int
    send_errors: tuple[tuple[str, int], ...]


class UdpEndpoint:
    """A `PacketEndpoint` on a UDP socket. An IPv6 socket takes no IPv4 packets. To receive both,
    open two endpoints."""

    def __init__(
        self, bind: Address, *, on_refused: Callable[[Address], None] | None = None
    ) -> None:
        """`on_refused` gets the addresses whose host reports that no process listens there. A
        firewall or an attacker can send the same report, so treat it as a hint, not as proof.

        Errors: LocalError, one line, if the address is not available.
        """
        self._socket = _bound_socket(bind)
        self._on_refused = on_refused
        if on_refused is not None:
            level, option = _RECVERR[self._socket.family]
            self._socket.setsockopt(level, option, 1)
        host, port = self._socket.getsockname()[:2]
        self._address = Address(host, port)
        self._sent = 0
        self._received = 0
        self._send_errors: dict[str, int] = {}

    @property
    def address(self) -> Address:
        return self._address

    def send_nowait(self, data: bytes, to: Address) -> bool:
        self._check_open()
        failure = self._try_send(data, to)
        if failure == errno.ECONNREFUSED:
            failure = self._try_send(data, to)
        if failure:
            return False
        self._sent += 1
        return True

    def send_whole_nowait(self, data: bytes, to: Address) -> bool:
        self._check_open()
        level, option = _MTU_DISCOVER[self._socket.family]
        usual = self._socket.getsockopt(level, option)
        self._socket.setsockopt(level, option, _NEVER_IN_FRAGMENTS)
        try:
            return self.send_nowait(data, to)
        finally:
            self._socket.setsockopt(level, option, usual)

    async def receive(self) -> tuple[bytes, Address]:
        """Wait before the first read. The caller nearly always comes before the packet, and a
        failed read would cost two system calls and a turn of the loop."""
        while True:
            self._check_open()
            await trio.lowlevel.wait_readable(self._socket)
            if (packet := self.receive_nowait()) is not None:
                return packet

    def receive_nowait(self) -> tuple[bytes, Address] | None:
        self._check_open()
        try:
            data, source = self._socket.recvfrom(RECEIVE_BYTES_MAX)
        except BlockingIOError:
            self._read_error_queue()
            return None
        except OSError:  # an earlier packet failed; the error queue holds its destination
            self._read_error_queue()
            return None
        self._received += 1
        return data, Address(source[0], source[1])

    def close(self) -> None:
        if not self._is_closed:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()

    def statistics(self) -> UdpStatistics:
        return UdpStatistics(self._sent, self._received, tuple(sorted(self._send_errors.items())))

    def _read_error_queue(self) -> None:
        if self._on_refused is None:
            return
        while True:
            try:
                _, control, _, target = self._socket.recvmsg(0, 512, socket.MSG_ERRQUEUE)
            except OSError:
                return  # the error queue is empty
            for level, kind, data in control:
                if (level, kind) == _RECVERR[self._socket.family]:
                    (error,) = _ERRNO.unpack_from(data)
                    if error == errno.ECONNREFUSED:
                        self._on_refused(Address(target[0], target[1]))

    def _check_open(self) -> None:
        if self._is_closed:
            raise trio.ClosedResourceError("packet socket closed")

    @property
    def _is_closed(self) -> bool:
        return self._socket.fileno() < 0

    def _try_send(self, data: bytes, to: Address) -> int:
        """Returns 0 if the kernel took the packet, else the errno, which is counted."""
        try:
            self._socket.sendto(data, (to.host, to.port))
        except OSError as error:
            name = errno.errorcode.get(error.errno or 0, "unknown")
            self._send_errors[name] = self._send_errors.get(name, 0) + 1
            return error.errno or errno.EIO
        return 0


def _bound_socket(bind: Address) -> socket.socket:
    family = ip_family(bind)
    udp = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
    try:
        if family == socket.AF_INET6:
            udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        prefer_stable_address(udp)
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        udp.bind((bind.host, bind.port))
    except OSError as error:
        udp.close()
        raise LocalError(f"cannot bind UDP {bind}: {error.strerror}") from error
    return udp


def ip_family(address: Address) -> socket.AddressFamily:
    """AF_INET or AF_INET6."""
    is_v6 = ipaddress.ip_address(address.host).version == 6
    return socket.AF_INET6 if is_v6 else socket.AF_INET
