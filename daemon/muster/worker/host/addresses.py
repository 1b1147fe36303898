"""Addresses that move from host to host together with a program.

The kernel gets each address with the rest of the lease as its lifetime, and deletes it when nobody
renews it. So this host loses the address in time even if everything else here hangs. Lifetimes
are whole seconds, and the kernel may be a second late. So they are rounded down, and leave the
kernel that second before the address starts elsewhere. Under a short lease, a lifetime is 1 s.

Somebody may have given the address to another machine, too. So the worker probes for it from time
to time, by ARP or by a neighbour solicitation.

Each address has the tag `OURS` (Linux 5.18), by which a new worker finds the addresses that the
last one has left behind.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import socket
import struct
import time
from collections.abc import Callable, Sequence
from ipaddress import ip_interface
from pathlib import Path
from typing import Final

import msgspec
import trio

from muster.base import hosts
from muster.base.hosts import Interface
from muster.base.world import Clock
from muster.worker.instances import not_allowed
from muster_protocol.programs.failover import CLOCK_FACTOR

OURS: Final = 77
"""The protocol number of our addresses in the kernel, which itself uses 0 to 3."""

FOREVER: Final = 2**32 - 1
HOST_SCOPE: Final = 254
"""The kernel takes such an address as the source of no packet that leaves the host."""

ANNOUNCEMENTS: Final = 3
"""A new address is announced with so many renewals, since an announcement may be lost."""

ANNOUNCE_INTERVAL_S: Final = 0.5
"""The least time between two of them, so that one short outage does not take all."""

KERNEL_LATE_S: Final = 1.0
"""The kernel checks the lifetimes at most once in this time."""

REFRESH_INTERVAL_S: Final = 0.15
"""Under a short lease, an address is renewed for a heartbeat or for its acknowledgement, not for
both."""

PROBE_INTERVAL_S: Final = 30.0
"""How often to probe whether another machine has an address."""

PROBE_TIMEOUT_S: Final = 1.0
"""How long a reply may take. In a local network, it takes less than a millisecond."""

FRAME_BYTES: Final = 64

SIOCGIFFLAGS: Final = 0x8913
IFF_RUNNING: Final = 0x40
"""The interface has a carrier (netdevice(7))."""

ETHERNET: Final = 1
ARP: Final = 0x0806
ALL_NODES: Final = "ff02::1"
SOLICITED_NODES: Final = bytes.fromhex("ff0200000000000000000001ff")
SOLICITATION: Final = 135
ADVERTISEMENT: Final = 136
SENDERS_MAC: Final = b"\x01\x01"
TARGETS_MAC: Final = b"\x02\x01"
"""Each is the type and the length of an option with a hardware address."""


class HeldAddress(msgspec.Struct):
    """An address that this worker holds."""

    interface: Interface
    device: int
    announcements: int = 0
    announced_at: float = 0.0
    lifetime_s: int = 0
    renewed_at: float = 0.0
    until: float = 0.0
    """The end of the lease with which it was last renewed."""

    def is_fresh(self, lifetime_s: int, now: float) -> bool:
        """Whether it has just been given the lifetime of a short lease, and would get it again."""
        return lifetime_s == self.lifetime_s == 1 and now < self.renewed_at + REFRESH_INTERVAL_S


class Addresses:
    """The addresses that this worker holds."""

    def __init__(self) -> None:
        """Remove the addresses that an earlier worker has left behind. Errors: OSError."""
        self._held: dict[str, HeldAddress] = {}
        for present in hosts.addresses():
            if present.protocol == OURS:
                hosts.delete(present.interface, present.device)

    def why_not(self, address: str, allowed: Sequence[str]) -> str:
        """Why this host cannot get an address; "" if it can. `address`, `allowed`: with the length
        of the prefix."""
        if address not in allowed:
            return not_allowed(address, "addresses", allowed)
        try:
            _choose_device(ip_interface(address))
        except OSError as error:
            return f"{address}: {error.strerror}"
        return ""

    def hold(self, address: str, until: float) -> None:
        """Give this host an address until CLOCK_BOOTTIME reaches `until`, or renew it.

        Errors: OSError.
        """
        now = time.clock_gettime(time.CLOCK_BOOTTIME)
        left_s = until - now
        lifetime_s = int(min(left_s, left_s * CLOCK_FACTOR - KERNEL_LATE_S))
        held = self._held.get(address)
        if held is not None and until < held.until:
            self._shorten(address, lifetime_s)
        elif lifetime_s >= 1 and not (held and held.is_fresh(lifetime_s, now)):
            self._renew(address, lifetime_s, now)
        else:
            return  # its lifetime ends in time
        if (held := self._held.get(address)) is not None:
            held.lifetime_s = lifetime_s
            held.renewed_at = now
            held.until = until

    def _shorten(self, address: str, lifetime_s: int) -> None:
        """The lease ends before the lifetime. If that cannot be changed, drop the address."""
        held = self._held[address]
        if lifetime_s >= 1:
            with contextlib.suppress(OSError):  # the next renewal reports the error
                hosts.hold(held.interface, held.device, lifetime_s=lifetime_s, protocol=OURS)
                return
        self.drop(address)

    def _renew(self, address: str, lifetime_s: int, now: float) -> None:
        """Errors: OSError."""
        # After an error, `_held` lacks the address. Its device is then looked up again, because it
        # may be another one by now.
        held = self._held.pop(address, None) or _choose_device(ip_interface(address))
        hosts.hold(held.interface, held.device, lifetime_s=lifetime_s, protocol=OURS)
        self._held[address] = held
        if held.announcements < ANNOUNCEMENTS and now >= held.announced_at + ANNOUNCE_INTERVAL_S:
            held.announcements += 1
            held.announced_at = now
            _announce(held.interface, held.device)

    def has(self, address: str) -> bool:
        """Whether the lifetime of an address lasts. `hold` gives none near the end of a lease."""
        held = self._held.get(address)
        now = time.clock_gettime(time.CLOCK_BOOTTIME)
        return held is not None and now < held.renewed_at + held.lifetime_s

    def has_link(self, address: str) -> bool:
        """Whether an address is on a device that has a link."""
        held = self._held.get(address)
        try:
            return held is not None and _has_link(held.device)
        except OSError:
            return False  # the device is gone

    def drop(self, address: str) -> None:
        """Take an address away from this host."""
        held = self._held.pop(address, None)
        if held is not None:
            with contextlib.suppress(OSError):  # it is gone, or the kernel deletes it soon
                hosts.delete(held.interface, held.device)

    async def watch_conflicts(
        self, address: str, on_conflict: Callable[[str], object], clock: Clock
    ) -> None:
        """Probe periodically for an address that this host holds. `on_conflict` gets the hardware
        address of another machine that has it, and "" when none does any more. Errors: OSError."""
        reported = ""
        while (held := self._held.get(address)) is not None:
            probe = _other_owner if held.interface.version == 4 else _other_ipv6_owner
            other = await probe(held, clock)
            if other != reported:
                reported = other
                on_conflict(other)
            await clock.sleep(PROBE_INTERVAL_S)


def hold_locally(ip: str) -> None:
    """Give the loopback device an address until the next worker starts. Without it, connections
    would leave by the default route. Errors: OSError."""
    device = socket.if_nametoindex("lo")
    hosts.hold(ip_interface(ip), device, lifetime_s=FOREVER, protocol=OURS, scope=HOST_SCOPE)


def _choose_device(wanted: Interface) -> HeldAddress:
    """The device that gets an address. Errors: OSError."""
    others = [present for present in hosts.addresses() if present.protocol != OURS]
    if any(other.interface.ip == wanted.ip for other in others):
        raise OSError(errno.EADDRINUSE, "this host always has that address")
    near = [other for other in others if wanted.ip in other.interface.network]
    if not near:
        raise OSError(errno.EADDRNOTAVAIL, "no device of this host is in that network")
    near.sort(key=lambda other: other.interface.network.prefixlen, reverse=True)
    device = next((other.device for other in near if _has_link(other.device)), None)
    if device is None:
        name = socket.if_indextoname(near[0].device)
        raise OSError(errno.ENETDOWN, f"{name} is in that network, and has no link")
    # With the whole prefix, the kernel would tie it to the host's own address in that network, and
    # may delete one together with the other.
    return HeldAddress(ip_interface(wanted.ip), device)


def _has_link(device: int) -> bool:
    """Whether a device is up and has a cable. Errors: OSError."""
    request = struct.pack("16sH14x", os.fsencode(socket.if_indextoname(device)), 0)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        _, flags = struct.unpack("16sH14x", fcntl.ioctl(any_socket, SIOCGIFFLAGS, request))
    return bool(flags & IFF_RUNNING)


# --- announcements --------------------------------------------------------------------------------


def _announce(interface: Interface, device: int) -> None:
    """Announce to the neighbours that this host has the address now. Errors: OSError."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as raw:
        raw.bind((socket.if_indextoname(device), 0))
        _, _, _, hardware, mac = raw.getsockname()
        if hardware != ETHERNET:
            return  # there are no neighbours
        if interface.version == 4:
            raw.send(_arp(interface.packed, mac, sender=interface.packed))
            return
    with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as icmp:
        icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        icmp.bind((str(interface.ip), 0, 0, device))
        icmp.sendto(_advertisement(interface.packed, mac), (ALL_NODES, 0, 0, device))


def _arp(ip: bytes, mac: bytes, *, sender: bytes) -> bytes:
    """A frame with a request for an address of this host (RFC 5227, 3). With that address as the
    `sender`, it is an announcement. With 0.0.0.0, it changes no neighbour's table."""
    broadcast = b"\xff" * 6
    unknown = b"\0" * 6
    kind = struct.pack("!HHHBBH", ARP, ETHERNET, 0x0800, len(mac), len(ip), 1)
    return broadcast + mac + kind + mac + sender + unknown + ip


async def _other_owner(held: HeldAddress, clock: Clock) -> str:
    """The hardware address of another machine that answers for this address; "" if none does.
    Errors: OSError."""
    ip = held.interface.packed
    ours = _hardware_addresses()  # a host may answer itself, by another card in that network
    with trio.socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as raw:
        await raw.bind((socket.if_indextoname(held.device), ARP))
        _, _, _, hardware, mac = raw.getsockname()
        if hardware == ETHERNET:
            await raw.send(_arp(ip, mac, sender=bytes(4)))
            with clock.move_on_after(PROBE_TIMEOUT_S):
                while True:
                    frame = await raw.recv(FRAME_BYTES)
                    if frame[28:32] == ip and frame[22:28].hex(":") not in ours:
                        return frame[22:28].hex(":")
    return ""


async def _other_ipv6_owner(held: HeldAddress, clock: Clock) -> str:
    """The same for IPv6. The reply to a multicast names its sender (RFC 4861, 7.2.4)."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as raw:
        raw.bind((socket.if_indextoname(held.device), 0))
        _, _, _, hardware, mac = raw.getsockname()
    if hardware != ETHERNET:
        return ""
    ip = held.interface.packed
    ours = _hardware_addresses()
    request = struct.pack("!B7x", SOLICITATION) + ip + SENDERS_MAC + mac
    group = socket.inet_ntop(socket.AF_INET6, SOLICITED_NODES + ip[13:])
    with trio.socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6) as icmp:
        icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
        icmp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
        await icmp.sendto(request, (group, 0, 0, held.device))
        with clock.move_on_after(PROBE_TIMEOUT_S):
            while True:
                packet = await icmp.recv(FRAME_BYTES)
                is_reply = packet[0] == ADVERTISEMENT and packet[8:26] == ip + TARGETS_MAC
                if is_reply and packet[26:32].hex(":") not in ours:
                    return packet[26:32].hex(":")
    return ""


def _hardware_addresses() -> list[str]:
    """Those of this host's network cards."""
    return [path.read_text().strip() for path in Path("/sys/class/net").glob("*/address")]


def _advertisement(ip: bytes, mac: bytes) -> bytes:
    """An unsolicited neighbour advertisement, which replaces what others know (RFC 4861, 4.4)."""
    override = 0x20000000
    return struct.pack("!BBHI", ADVERTISEMENT, 0, 0, override) + ip + TARGETS_MAC + mac
