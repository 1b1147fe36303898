"""A plain UDP socket for the keeper and the worker, which do without the daemon's network code."""

from __future__ import annotations

import socket
import struct
from typing import Any, Final, NamedTuple

from muster_protocol.types import Address

RECEIVE_BYTES_MAX: Final = 2_048
"""More than any valid packet."""

IP_PKTINFO: Final = 8
"""From <linux/in.h>. The module `socket` has it from Python 3.12 on."""

_PKTINFO: Final = struct.Struct("I4s4s")
_PKTINFO6: Final = struct.Struct("16sI")


def bound_socket(bind: Address) -> socket.socket:
    """A blocking socket. Errors: OSError."""
    udp = socket.socket(socket.AF_INET6 if ":" in bind.host else socket.AF_INET, socket.SOCK_DGRAM)
    try:
        udp.bind((bind.host, bind.port))
    except OSError:
        udp.close()
        raise
    return udp


class Request(NamedTuple):
    """A received packet. `destination`: the ancillary data with the address that it was sent to."""

    packet: bytes
    source: Any
    destination: list[tuple[int, int, bytes]]


def serving_socket(bind: Address) -> socket.socket:
    """A blocking socket for `receive_request` and `send_reply`. Errors: OSError."""
    udp = bound_socket(bind)
    if udp.family == socket.AF_INET6:
        udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    else:
        udp.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
    return udp


def receive_request(udp: socket.socket) -> Request:
    """Wait for the next packet. Errors: OSError."""
    packet, ancillary, _, source = udp.recvmsg(RECEIVE_BYTES_MAX, socket.CMSG_SPACE(_PKTINFO6.size))
    return Request(packet, source, ancillary)


def send_reply(udp: socket.socket, request: Request, reply: bytes) -> None:
    """Reply from the address that was asked. On a host with several, the kernel may choose another
    one, and the asker's stateful firewall would drop that packet. Errors: OSError."""
    ancillary = []
    for level, kind, data in request.destination:  # with interface 0, the routes choose one
        if level == socket.IPPROTO_IPV6:
            ancillary.append((level, kind, _PKTINFO6.pack(_PKTINFO6.unpack(data)[0], 0)))
        else:
            ancillary.append((level, kind, _PKTINFO.pack(0, *_PKTINFO.unpack(data)[1:])))
    udp.sendmsg([reply], ancillary, 0, request.source)
