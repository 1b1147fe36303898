"""A network in memory: packets and streams between simulated hosts, with faults from a seed.

Nothing runs in the background. All data gets its time of arrival when it is sent, and the receiver
waits for that time. So the same seed gives the same run, and a thousand nodes need no tasks here.

- `links` has the behaviour of the paths between hosts, and which are cut, clogged or without power.
  It also has the packets: they are delayed, lost, duplicated and reordered, and a full socket
  buffer drops them.
- `streams` keeps data in order, with retransmissions. A cut is silent. So after a cut, a stream
  goes on once the path heals, or breaks after a quarter of an hour, or is reset by a host that no
  longer knows it.

Host names are IP addresses. A paused host (`SimClock.pause`) reads nothing, but its buffers still
fill. A host without power answers nothing; one without a process refuses connections.
"""

from __future__ import annotations

import errno
import heapq
import ipaddress
import itertools
import math
import os
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

import trio

from muster.base.endpoints import AddressMissing
from muster.base.world import TrioClock
from muster_protocol.base.addresses import OwnHost
from muster_protocol.errors import LocalError
from muster_protocol.types import Address
from muster_simulator.connection import STREAM_TIMEOUT_S, StreamEnd
from muster_simulator.links import LAN, MTU_BYTES, WAN, Link, NetworkPaths
from muster_simulator.streams import WINDOW_BYTES, Delivery, SimListener, SimStream, StreamHost

if TYPE_CHECKING:
    from muster_protocol.types import Rng
    from muster_simulator.clock import SimClock


# --- packets --------------------------------------------------------------------------------------
# The datagram sockets of simulated hosts.
#
# The fabric keeps the packets to an address in a heap, by the time at which they become readable.
# So a packet that a clog held back reaches whichever process has the port by then.

BUFFER_PACKETS: Final = 512
"""The size of a receive buffer: Linux's default of 212,992 bytes holds about as many small
packets."""


class PacketQueue:
    """Packets to one address that are in flight, or have arrived and are unread."""

    __slots__ = ("arrivals", "changed", "overflowed")

    def __init__(self) -> None:
        self.arrivals: list[tuple[float, int, bytes, Address]] = []
        self.changed: trio.Event | None = None
        """The event of the bound socket, if there is one."""
        self.overflowed = 0

    def put(self, at: float, serial: int, data: bytes, source: Address, *, now: float) -> None:
        """Add a packet. `serial` orders packets that arrive at the same time."""
        if self.changed is None:
            self.drop_arrived(now)
        if len(self.arrivals) >= BUFFER_PACKETS:
            self.overflowed += 1
            return
        heapq.heappush(self.arrivals, (at, serial, data, source))
        if self.changed is not None:
            self.changed.set()

    def arrived(self, now: float) -> int:
        """The number of packets that could be read now."""
        return sum(at <= now for at, _, _, _ in self.arrivals)

    def drop_arrived(self, now: float) -> None:
        """Drop packets that arrived while nobody had bound the port."""
        while self.arrivals and self.arrivals[0][0] <= now:
            heapq.heappop(self.arrivals)


class SimPackets:
    """A `PacketEndpoint`."""

    def __init__(self, fabric: SimFabric, host: SimNetwork, address: Address) -> None:
        self._fabric = fabric
        self._host = host
        self._address = address
        self._mailbox = fabric.mailbox(address)
        self._mailbox.drop_arrived(fabric.time.now())
        self._mailbox.overflowed = 0
        self._mailbox.changed = trio.Event()
        self._is_closed = False

    @property
    def address(self) -> Address:
        return self._address

    @property
    def overflowed(self) -> int:
        """The number of packets that found the buffer full."""
        return self._mailbox.overflowed

    def send_nowait(self, data: bytes, to: Address) -> bool:
        self._check_open()
        if len(data) > MTU_BYTES:
            return False
        self._fabric.carry(data, self._address, to)
        return True

    def send_whole_nowait(self, data: bytes, to: Address) -> bool:
        """Simulated paths never make fragments: see `Link.mtu_bytes`."""
        return self.send_nowait(data, to)

    async def receive(self) -> tuple[bytes, Address]:
        await trio.lowlevel.checkpoint()
        while True:
            await self._host.clock.wait_running()
            packet = self.receive_nowait()
            if packet is not None:
                return packet
            changed = self._mailbox.changed = trio.Event()
            arrivals = self._mailbox.arrivals
            with self._fabric.time.move_on_at(arrivals[0][0] if arrivals else math.inf):
                await changed.wait()

    def receive_nowait(self) -> tuple[bytes, Address] | None:
        self._check_open()
        arrivals = self._mailbox.arrivals
        if not arrivals or arrivals[0][0] > self._fabric.time.now():
            return None
        _, _, data, source = heapq.heappop(arrivals)
        if self._fabric.on_delivery is not None:
            self._fabric.on_delivery("packet", source, self._address, data)
        return data, source

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            if self._mailbox.changed is not None:
                self._mailbox.changed.set()
            self._mailbox.changed = None
            self._mailbox.drop_arrived(self._fabric.time.now())
            del self._host.packets[self._address.port]

    def _check_open(self) -> None:
        if self._is_closed:
            raise trio.ClosedResourceError("packet socket closed")


# --- network --------------------------------------------------------------------------------------

__all__ = ["BUFFER_PACKETS", "LAN", "MTU_BYTES", "STREAM_TIMEOUT_S", "WAN", "WINDOW_BYTES",
           "Link", "SimFabric", "SimListener", "SimNetwork", "SimPackets",
           "SimStream"]  # fmt: skip

UNREACHABLE_S: Final = 3.0
"""The time until connecting over a cut path fails: after two lost SYNs, though Linux tries
longer."""

DAY_S: Final = 86_400.0

PORT_FIRST: Final = 49_152
"""The first dynamic port of RFC 6335."""

WORKER_PORT: Final = 1
"""Stands for the Unix socket of a host's worker."""


class SimFabric:
    """The cables between all hosts of a run."""

    def __init__(
        self, rng: Rng, *, link: Link | None = None, on_delivery: Delivery | None = None
    ) -> None:
        """`link`: as in `NetworkPaths`. `on_delivery` is called whenever a receiver reads data."""
        self.time = TrioClock()
        self.paths = NetworkPaths(rng, link or LAN)
        self.on_delivery = on_delivery
        self._serial = itertools.count()
        self.without_address: dict[str, None] = {}
        """Hosts that have lost their address for now. As on real hosts, bound sockets stay
        bound."""
        self.firewalled: dict[str, None] = {}
        """Hosts whose firewall drops incoming TCP."""
        self._moved: dict[str, str] = {}
        """The present addresses of hosts that have got another one. Everywhere else here, a host
        keeps the first one as its name."""
        self._hosts: dict[str, SimNetwork] = {}
        self._workers: dict[str, SimNetwork] = {}
        """The second process on each host, to which its daemon connects by a Unix socket."""
        self._mailboxes: dict[Address, PacketQueue] = {}
        self._late_s: dict[str, tuple[float, float]] = {}
        self._streams: dict[int, SimStream] = {}
        self._stalled: dict[int, StreamEnd] = {}

    def host(self, ip: str, clock: SimClock) -> SimNetwork:
        """The network for a new process on host `ip`. It kills the host's old process."""
        previous = self._hosts.get(ip)
        if previous is not None:
            previous.kill()
        self._retransmit_due()
        self.paths.set_power(ip, is_on=True)
        self._hosts[ip] = SimNetwork(self, ip, clock)
        return self._hosts[ip]

    def worker(self, ip: str, clock: SimClock) -> SimNetwork:
        """The network for a new process on host `ip`, beside its daemon."""
        self._workers[ip] = SimNetwork(self, ip, clock)
        return self._workers[ip]

    # --- faults ------------------------------------------------------------------------------

    def cut(self, source: str, target: str, *, one_way: bool = False) -> None:
        """Stop all data from `source` to `target`, and back unless `one_way`. This is silent:
        streams get no error, and their data waits until the cut ends."""
        self._retransmit_due()
        self.paths.cut(source, target)
        if not one_way:
            self.paths.cut(target, source)

    def uncut(self, source: str, target: str, *, one_way: bool = False) -> None:
        """End one `cut`. Other cuts of the same paths may go on."""
        self._retransmit_due()
        self.paths.uncut(source, target)
        if not one_way:
            self.paths.uncut(target, source)

    def firewall(self, ip: str, *, keeps_open: bool = False) -> None:
        """Drop the TCP connections that others open to this host, until `heal_all`. Its own
        connections and UDP still work. `keeps_open`: so do the connections that exist, as with a
        rule that accepts established ones."""
        self._retransmit_due()
        self.firewalled[ip] = None
        for stream in self._streams.values():
            if stream.end.peer.host == ip and not keeps_open:
                stream.end.not_before = stream.end.peer.not_before = self.time.now() + DAY_S

    def clog(self, source: str, target: str, for_s: float) -> None:
        """Hold data that is sent from `source` to `target` within `for_s`, until that time ends."""
        self.paths.clog(source, target, until=self.time.now() + for_s)

    def heal(self, source: str, target: str) -> None:
        """End all cuts and clogs between two hosts."""
        self._retransmit_due()
        self.paths.heal(source, target)
        self.paths.heal(target, source)

    def heal_all(self) -> None:
        """End all cuts and clogs, and reset streams that are still held. Links, slow readers and
        hosts without power do not change."""
        self._retransmit_due()
        self.paths.heal_all()
        self.firewalled.clear()
        for stream in list(self._streams.values()):
            if stream.end.not_before > self.time.now():
                stream.reset()

    def reset_streams(self, one: str, other: str) -> None:
        """Reset both ends of all streams between two hosts, as a firewall does that has lost its
        state. New streams may be opened at once."""
        self._retransmit_due()
        for stream in list(self._streams.values()):
            if {stream.end.host, stream.end.peer.host} == {one, other}:
                stream.reset()

    def hold_streams(self, one: str, other: str, for_s: float) -> tuple[SimStream, ...]:
        """Hold data that is sent within `for_s` over the present streams between two hosts, until
        that time ends. Later streams are not affected. Returns the dialling ends."""
        self._retransmit_due()
        until = self.time.now() + for_s
        held = [
            stream
            for stream in self._streams.values()
            if {stream.end.host, stream.end.peer.host} == {one, other}
        ]
        for stream in held:
            stream.end.not_before = stream.end.peer.not_before = until
        return tuple(held)

    def move(self, ip: str, address: str) -> None:
        """Give a host another address in place of its present one. This resets its streams."""
        self._retransmit_due()
        self._moved[ip] = address
        for stream in list(self._streams.values()):
            if ip in (stream.end.host, stream.end.peer.host):
                stream.reset()

    def reads_late(self, ip: str, min_s: float, max_s: float) -> None:
        """Make each packet to this host readable only this long after its arrival, while its timers
        are on time. This models a slow event loop, as Lifeguard describes it. 0, 0 ends it."""
        if max_s:
            self._late_s[ip] = (min_s, max_s)
        else:
            self._late_s.pop(ip, None)

    def power_off(self, ip: str) -> None:
        """Cut a host's power, until `host` gives it a new process. Its peers get no message, and
        their ends of its streams stay open."""
        self._retransmit_due()
        self.paths.set_power(ip, is_on=False)
        for stream in list(self._streams.values()):
            for side in (stream, stream.peer):
                if side.end.host == ip:
                    side.lose_power()
        network = self._hosts.get(ip)
        if network is not None:
            network.kill()

    # --- used by hosts and streams -------------------------------------------------------------

    def address_of(self, ip: str) -> str:
        """The present address of the host that had `ip` first."""
        return self._moved.get(ip, ip)

    def host_at(self, address: str) -> str:
        """The host that has an address now, by its first one; "" if there is none."""
        holders = (ip for ip, now in self._moved.items() if now == address)
        return next(holders, "" if address in self._moved else address)

    def find(self, ip: str) -> SimNetwork | None:
        """The network of the process at `ip`, or None."""
        return self._hosts.get(ip) if self.paths.has_power(ip) else None

    def worker_socket(self, ip: str) -> SimListener | None:
        """Where the worker at `ip` listens, or None."""
        worker = self._workers.get(ip)
        return worker.listeners.get(WORKER_PORT) if worker is not None else None

    def mailbox(self, address: Address) -> PacketQueue:
        """The packets in flight to `address`."""
        mailbox = self._mailboxes.get(address)
        if mailbox is None:
            mailbox = self._mailboxes[address] = PacketQueue()
        return mailbox

    def travel_s(self, source: str, target: str) -> float:
        """How long a packet of a handshake takes over a path, with clogs."""
        now = self.time.now()
        return self.paths.segment(source, target, 0, now=now) - now

    def carry(self, data: bytes, source: Address, target: Address) -> None:
        """Send one packet, which may get lost."""
        now = self.time.now()
        sender = source.host
        if self._moved:
            source = Address(self.address_of(sender), source.port)
            target = Address(self.host_at(target.host), target.port)
        for at in self.paths.packet(sender, target.host, len(data), now=now):
            late_s = self._late_s.get(target.host)
            read_at = at if late_s is None else at + self.paths.late_s(late_s)
            self.mailbox(target).put(read_at, next(self._serial), data, source, now=now)

    def connect(
        self, dialler: StreamHost, source: Address, acceptor: StreamHost, target: Address
    ) -> tuple[SimStream, SimStream]:
        """Both ends of a new stream: the dialler's and the acceptor's."""
        ends = [StreamEnd(self.paths, host.ip, next(self._serial), self._stalled)
                for host in (dialler, acceptor)]  # fmt: skip
        ends[0].peer = ends[1]
        ends[1].peer = ends[0]
        ours = SimStream(self, dialler, ends[0], local=source, remote=target)
        theirs = SimStream(self, acceptor, ends[1], local=target, remote=source)
        ours.peer = theirs
        theirs.peer = ours
        self._streams[ends[0].serial] = ours
        return ours, theirs

    def forget_if_over(self, end: StreamEnd) -> None:
        """Forget a connection when nothing can still happen on its ends."""
        if end.is_over and end.peer.is_over:
            self._streams.pop(end.serial, None)
            self._streams.pop(end.peer.serial, None)

    def _retransmit_due(self) -> None:
        """Do all due retransmissions, before something changes that affects retransmissions."""
        for end in list(self._stalled.values()):
            end.retransmit_due(self.time.now())
            self.forget_if_over(end)


class SimNetwork:
    """The `Network` of the process on one host."""

    def __init__(self, fabric: SimFabric, ip: str, clock: SimClock) -> None:
        self.ip = ip
        self.clock = clock
        self.packets: dict[int, SimPackets] = {}
        self.listeners: dict[int, SimListener] = {}
        self.streams: dict[int, SimStream] = {}
        self._fabric = fabric
        self._next_port = PORT_FIRST

    @property
    def has_address(self) -> bool:
        """Whether the host has its address now. See `SimFabric.without_address`."""
        return self.ip not in self._fabric.without_address

    async def open_packets(self, bind: Address) -> SimPackets:
        endpoint = SimPackets(self._fabric, self, self._bound(bind, "bind UDP", self.packets))
        self.packets[endpoint.address.port] = endpoint
        return endpoint

    async def listen(self, bind: Address) -> SimListener:
        listener = SimListener(self, self._bound(bind, "listen on TCP", self.listeners))
        self.listeners[listener.address.port] = listener
        return listener

    async def dial(self, to: Address) -> SimStream:
        """Errors: ConnectionRefusedError if nobody listens, TimeoutError over a cut path."""
        fabric = self._fabric
        target = self._fabric.host_at(to.host)
        here = Address(fabric.address_of(self.ip), self._take_port())
        await self.clock.sleep(fabric.travel_s(self.ip, target))
        host = fabric.find(target)
        directions = ((self.ip, target), (target, self.ip))
        is_cut = target in fabric.firewalled or any(
            fabric.paths.is_cut(*path) for path in directions
        )
        if host is None or is_cut:
            await self.clock.sleep(UNREACHABLE_S)
            raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
        listener = host.listeners.get(to.port)
        if listener is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        ours, theirs = fabric.connect(self, here, host, to)
        listener.arrive(theirs)
        try:
            await self.clock.sleep(fabric.travel_s(target, self.ip))
        except BaseException:  # the caller is cancelled and cannot hold the stream
            ours.die()
            raise
        return ours

    async def dial_here(self, path: str) -> SimStream:
        """Every path leads to the host's worker. Errors: FileNotFoundError if there is none."""
        await self.clock.sleep(0)
        listener = self._fabric.worker_socket(self.ip)
        if listener is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        here = Address(self.ip, 0)
        ours, theirs = self._fabric.connect(self, here, listener.host, listener.address)
        listener.arrive(theirs)
        return ours

    def own_hosts(self, family: str) -> tuple[OwnHost, ...]:  # noqa: ARG002 (the interface)
        return (OwnHost(self._fabric.address_of(self.ip)),) if self.has_address else ()

    def source_towards(self, host: str) -> str | None:  # noqa: ARG002 (the interface)
        return self._fabric.address_of(self.ip) if self.has_address else None

    def has_host(self, host: str) -> bool:
        return OwnHost(host) in self.own_hosts("IPv4")

    def kill(self) -> None:
        """End the process: ports become free, streams are reset, and waiting tasks get errors."""
        for endpoint in list(self.packets.values()):
            endpoint.close()
        for listener in list(self.listeners.values()):
            listener.close()
        for stream in list(self.streams.values()):
            stream.die()

    def _take_port(self) -> int:
        port = self._next_port
        self._next_port += 1
        return port

    def _bound(self, bind: Address, action: str, taken: Mapping[int, object]) -> Address:
        """The address for a new socket. Errors: LocalError, as with a real one."""
        error = 0
        if not self.has_address:
            raise AddressMissing(f"cannot {action} {bind}: {os.strerror(errno.EADDRNOTAVAIL)}")
        if bind.host != self.ip and not ipaddress.ip_address(bind.host).is_unspecified:
            error = errno.EADDRNOTAVAIL
        elif bind.port in taken:
            error = errno.EADDRINUSE
        if error:
            raise LocalError(f"cannot {action} {bind}: {os.strerror(error)}")
        return Address(self.ip, bind.port or self._take_port())
