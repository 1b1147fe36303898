"""A plain UDP socket for the keeper and the worker, which do without the daemon's network code."""

from __future__ import annotations

import socket
from typing import Final

from muster_protocol.types import Address

RECEIVE_BYTES_MAX: Final = 2_048
"""More than any valid packet."""


def bound_socket(bind: Address) -> socket.socket:
    """A blocking socket. Errors: OSError."""
    udp = socket.socket(socket.AF_INET6 if ":" in bind.host else socket.AF_INET, socket.SOCK_DGRAM)
    try:
        udp.bind((bind.host, bind.port))
    except OSError:
        udp.close()
        raise
    return udp
