"""Find nodes by sealed announcements to a multicast group.

Only nodes with a secret of the cluster and its label can read or write them. When a node announces
itself, and when it answers, stands in `muster_protocol.membership.announcement`. A node that hears
only announcements it cannot read counts them as refused packets, so that `muster status` says why
it finds nobody.

A node takes part on the interface of its own address only. It stays on the link: by default, Linux
sends packets to groups with a TTL of 1.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, Protocol

import msgspec
import trio

from muster.base.net.udp import RECEIVE_BYTES_MAX
from muster.membership.discovery.source import interface_of
from muster_protocol.base.crypto.sealing import BOOT_SALT_BYTES, PacketKeys, PacketSealer
from muster_protocol.errors import RemoteError
from muster_protocol.membership.announcement import (
    Announcer,
    decode_announcement,
    encode_announcement,
)
from muster_protocol.types import Address

if TYPE_CHECKING:
    from muster.base.world import Clock, Entropy
    from muster.membership.discovery.source import Presence

GROUP: Final = "239.255.74.11"
"""239.255.0.0/16 is the local scope, which never leaves a site and needs no registration (RFC
2365). The rest is the usual port of a node, 7411."""

GROUP_V6: Final = "ff12::8000:7411"
"""A group that nobody assigned (the 1) on one link (the 2); such groups have ids from 8000:0 on
(RFC 4291, 3307)."""

PORT: Final = 7413
"""The port of the multicast group. The nodes' own port would not do: a node that binds its port on
all addresses shares it with nobody."""

SEARCH_TIMEOUT_S: Final = 10.0
"""A search without news ends after this time. The next search notices if this node's address or
network interface has changed."""

FIRST_SEARCH_TIMEOUT_S: Final = 2.5
"""The first search is shorter, because a node founds no cluster before its end. By then, all nodes
that run have answered."""

GATHER_S: Final = 0.1
PACKETS_MAX: Final = 32
"""After the first packet, a search waits for `GATHER_S` and then reads this many. So answers come
together, and a flood of forged packets takes about 3 % of a core."""


class Group(Protocol):
    """Membership in the multicast group. Errors of all methods: OSError."""

    def send(self, packet: bytes) -> None:
        """Send to all members, also to this one."""

    async def wait(self) -> None:
        """Wait until packets have arrived."""

    def read(self) -> tuple[bytes, Address] | None:
        """The next packet that has arrived, and its source. None if there is none."""

    def close(self) -> None:
        """Leave the group."""


class MulticastGroup:
    """The group on a network."""

    def __init__(self, host: str, interface: int) -> None:
        """`host` is the address of this host on the interface with this index."""
        is_v6 = ":" in host
        family = socket.AF_INET6 if is_v6 else socket.AF_INET
        self._to = (GROUP_V6, PORT, 0, interface) if is_v6 else (GROUP, PORT)
        kind = socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
        self._socket = socket.socket(family, kind)
        try:
            # With this option, each node on this host gets a copy of each packet. SO_REUSEPORT
            # would do the same, but only for processes of one user.
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self._socket.bind(self._to)
            if is_v6:
                join = socket.inet_pton(family, GROUP_V6) + struct.pack("=I", interface)
                self._socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, join)
                self._socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, interface)
            else:  # both take a `struct ip_mreqn`, see ip(7)
                join = (
                    socket.inet_aton(GROUP) + socket.inet_aton(host) + struct.pack("=i", interface)
                )
                self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, join)
                self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, join)
        except OSError:
            self._socket.close()
            raise

    def send(self, packet: bytes) -> None:
        self._socket.sendto(packet, self._to)

    async def wait(self) -> None:
        await trio.lowlevel.wait_readable(self._socket)

    def read(self) -> tuple[bytes, Address] | None:
        try:
            data, source = self._socket.recvfrom(RECEIVE_BYTES_MAX)
        except BlockingIOError:
            return None
        return data, Address(source[0], source[1])

    def close(self) -> None:
        self._socket.close()


class _Joined(msgspec.Struct, frozen=True):
    """This node's membership in the group, on one interface."""

    address: Address
    interface: int
    group: Group
    announcer: Announcer


class MulticastSource:
    """Announces this node to the group, and listens to the others."""

    name = "multicast"
    timeout_s = 2 * SEARCH_TIMEOUT_S
    interval_s = 0.0

    def __init__(
        self,
        *,
        clock: Clock,
        entropy: Entropy,
        keys: Callable[[], PacketKeys],
        refuse: Callable[[RemoteError, Address], None],
        join: Callable[[str, int], Group] = MulticastGroup,
        find_interface: Callable[[str], int] = interface_of,
    ) -> None:
        self._clock = clock
        self._entropy = entropy
        self._keys = keys
        self._refuse = refuse
        self._join = join
        self._find_interface = find_interface
        self._joined: _Joined | None = None

    async def find(self, me: Presence) -> Sequence[Address]:
        """Ends when it has heard a new address, at the latest after `SEARCH_TIMEOUT_S`."""
        timeout_s = FIRST_SEARCH_TIMEOUT_S if self._joined is None else SEARCH_TIMEOUT_S
        try:
            joined = self._join_as(me.address)
            # With a new salt each time, nobody has to keep the packet counter.
            salt = self._entropy.token_bytes(BOOT_SALT_BYTES)
            sealer = PacketSealer(self._keys(), node_id=me.node, boot_salt=salt)
            deadline = self._clock.now() + timeout_s
            has_changes = False
            while not has_changes and self._clock.now() < deadline:
                self._announce(joined, sealer)
                with self._clock.move_on_at(min(deadline, joined.announcer.deadline)):
                    has_changes = await self._listen(joined, sealer)
        except OSError:
            await self.close()
            raise
        return joined.announcer.addresses(now=self._clock.now())

    async def close(self) -> None:
        if self._joined is not None:
            self._joined.group.close()
            self._joined = None

    def _join_as(self, address: Address) -> _Joined:
        """Join on the interface that has the address now, if we have not yet."""
        interface = self._find_interface(address.host)
        joined = self._joined
        if joined is not None:
            if (joined.address, joined.interface) == (address, interface):
                return joined
            joined.group.close()
        group = self._join(address.host, interface)
        self._joined = _Joined(address, interface, group, Announcer(now=self._clock.now()))
        return self._joined

    def _announce(self, joined: _Joined, sealer: PacketSealer) -> None:
        now = self._clock.now()
        announcement = joined.announcer.due(joined.address, now=now)
        if announcement is not None:
            joined.group.send(sealer.seal(encode_announcement(announcement), None, now=now))

    async def _listen(self, joined: _Joined, sealer: PacketSealer) -> bool:
        """Wait for packets. Returns whether they had a new address."""
        await joined.group.wait()
        await self._clock.sleep(GATHER_S)
        has_changes = False
        for _ in range(PACKETS_MAX):
            received = joined.group.read()
            if received is None:
                break
            try:
                announcement = decode_announcement(sealer.open_hint(*received).body)
            except RemoteError as error:  # of another cluster, forged, or our own
                if error.cause == "foreign-key" and not joined.announcer.addresses(
                    now=self._clock.now()
                ):
                    self._refuse(error, received[1])
                continue
            has_changes = joined.announcer.add(announcement, now=self._clock.now()) or has_changes
        return has_changes
