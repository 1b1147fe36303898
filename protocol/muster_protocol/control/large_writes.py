"""Which requests are large writes to the store. The daemon admits these by their bytes."""

from __future__ import annotations

from typing import Final

from muster_protocol.base.wire.framing import PREFIX_BYTES, encode

STORE_WRITES: Final = ("kv.put", "kv.transact", "leases.put")
"""Calls of agents are not among them: one may wait for another, so a limit could deadlock them."""

LARGE_BYTES: Final = 2 * 1024
"""Smaller writes never wait: `WAITING_COMMANDS_MAX` of them take only 20 MiB."""

HEAD_BYTES: Final = 32
"""The beginning of a request's frame, with its length, its id and any name of `STORE_WRITES`."""


def is_large_write(method: str, size: int) -> bool:
    """Whether a request of this method and size may have to wait."""
    return size >= LARGE_BYTES and method in STORE_WRITES


def frame_bytes(head: bytes) -> int:
    """The size of the frame that begins with `head`, including its length."""
    return PREFIX_BYTES + int.from_bytes(head[:PREFIX_BYTES], "big")


def begins_large_write(head: bytes) -> bool:
    """Whether a frame with these first `HEAD_BYTES` holds a large write. A part of a message cannot
    be decoded, so this searches for the method's name."""
    return frame_bytes(head) >= LARGE_BYTES and any(name.encode() in head for name in STORE_WRITES)


def has_renewal(data: bytes) -> bool:
    """Whether these bytes of a client's stream seem to hold the renewal of a lease. A value that
    contains the method's encoded name counts, too."""
    return encode("leases.renew") in data
