"""The interfaces through which a node uses the network.

`muster.base.net.udp` and `muster.base.net.tcp` are the real implementations,
`muster_simulator.network` is the simulated one. One contract suite tests both (`tests/contract/`).
An exception from an endpoint means that the endpoint is broken or closed, never that one message
failed: as on a wire, a lost packet is only silence.
"""

from __future__ import annotations

from typing import Protocol

from muster_protocol.base.addresses import OwnHost
from muster_protocol.errors import LocalError
from muster_protocol.types import Address


class PacketEndpoint(Protocol):
    """A bound datagram socket."""

    @property
    def address(self) -> Address:
        """The bound address, with the real port even if port 0 was asked for."""

    def send_nowait(self, data: bytes, to: Address) -> bool:
        """Pass one packet to the network. False if the network did not take it."""

    def send_whole_nowait(self, data: bytes, to: Address) -> bool:
        """Send one packet that must not be fragmented. False if the network did not take it, or if
        the host knows that the packet is too large for that. This is for measurements: a node's own
        packets may be fragmented, which is slow but works."""

    async def receive(self) -> tuple[bytes, Address]:
        """The next packet and its source. trio.ClosedResourceError after `close`."""

    def receive_nowait(self) -> tuple[bytes, Address] | None:
        """A packet that has already arrived, or None. A driver drains these before a deadline
        fires."""

    def close(self) -> None:
        """Close the socket. Waiting receivers get trio.ClosedResourceError."""


class ByteStream(Protocol):
    """A connected byte stream, like a TCP connection.

    Errors: trio.BrokenResourceError if the other side or the network broke it,
    trio.ClosedResourceError if this side closed it.
    """

    @property
    def remote(self) -> Address:
        """The address of the other end."""

    async def send_all(self, data: bytes) -> None:
        """Send all of `data`, and wait while the other side does not read."""

    def send_nowait(self, data: bytes) -> bool:
        """Send `data` at once, as far as the network takes it. False: the stream keeps the rest,
        and sends it with the next `send_all`, which may have no data of its own. Do not call this
        while another task is in `send_all`."""

    async def receive_some(self, bytes_max: int) -> bytes:
        """Read 1 to `bytes_max` bytes, or b"" at the end of the stream."""

    async def aclose(self) -> None:
        """Close at once, without waiting for the other side."""


class StreamListener(Protocol):
    """A bound listener."""

    @property
    def address(self) -> Address:
        """The bound address."""

    async def accept(self) -> ByteStream:
        """The next connection. trio.ClosedResourceError after `close`."""

    def close(self) -> None:
        """Stop listening. Accepted connections stay open."""


class AddressMissing(LocalError):
    """This host does not have the address, or not yet."""


class Network(Protocol):
    """Opens endpoints. An address in use and similar faults raise `LocalError` with one clear
    line."""

    async def open_packets(self, bind: Address) -> PacketEndpoint:
        """A datagram socket bound to `bind`."""

    async def listen(self, bind: Address) -> StreamListener:
        """A stream listener bound to `bind`. Errors: also AddressMissing."""

    async def dial(self, to: Address) -> ByteStream:
        """A stream to `to`. Errors: OSError if it cannot be reached. The caller limits the time."""

    async def dial_here(self, path: str) -> ByteStream:
        """A stream to the Unix socket `path` of this host. Errors: OSError."""

    def own_hosts(self, family: str) -> tuple[OwnHost, ...]:
        """This host's addresses now. `family`: "IPv4" or "IPv6". Errors: OSError."""

    def source_towards(self, host: str) -> str | None:
        """The address from which this host would send to `host`, if possible a stable one. None
        without a route. Sends nothing. Errors: OSError."""

    def has_host(self, host: str) -> bool:
        """Whether this host has the address now. Errors: OSError."""
