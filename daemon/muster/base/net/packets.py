"""Send and receive messages in sealed (encrypted and authenticated) packets.

    send:  messages -> body (wire.datagram) -> sealed packet (crypto.sealing) -> endpoint
    next:  endpoint -> opened -> [send challenge or answer] -> body -> messages

A `PacketChannel` is a `driver.Source`: `next` waits for messages, `next_nowait` returns those that
have already arrived. The channel counts invalid packets by cause and drops them. No packet's
content can make either method raise.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

import msgspec

from muster.base.notices import Refusals
from muster_protocol.base.crypto.sealing import BOOT_SALT_BYTES, NONCE_BYTES, Delivery, PacketSealer
from muster_protocol.base.wire.datagram import (
    check_cluster,
    decode_datagram,
    encode_datagram,
    encode_largest_datagram,
)
from muster_protocol.base.wire.heartbeats import HeartbeatMessage
from muster_protocol.base.wire.keepers import RelayedMessage
from muster_protocol.effects import Notify
from muster_protocol.errors import RemoteError
from muster_protocol.types import Address, ClusterId, NodeId

if TYPE_CHECKING:
    from muster.base.endpoints import PacketEndpoint
    from muster.base.world import Clock, Entropy

M = TypeVar("M")

REFUSED_PER_CALL_MAX: Final = 256
"""Refused packets that one `next_nowait` skips, so that it returns even during a flood."""


class Inbound(msgspec.Struct, Generic[M], frozen=True):
    """The messages of one packet. `is_bound` is False if the packet was sealed for any receiver.
    Then trust only messages that are meant for any receiver."""

    sender: NodeId
    source: Address
    messages: tuple[M, ...]
    is_bound: bool


class PacketChannel(Generic[M]):
    """Sends and receives messages of type `M`."""

    def __init__(
        self,
        endpoint: PacketEndpoint,
        sealer: PacketSealer,
        *,
        clock: Clock,
        entropy: Entropy,
        cluster: Callable[[], ClusterId],
        decode_message: Callable[[msgspec.Raw], M | HeartbeatMessage | RelayedMessage],
        notify: Callable[[Notify], None],
    ) -> None:
        """`cluster` returns this node's present cluster; `decode_message`: see
        `base.wire.datagram`."""
        self.sealer = sealer
        self._endpoint = endpoint
        self._clock = clock
        self._entropy = entropy
        self._cluster = cluster
        self._decode_message = decode_message
        self.refusals = Refusals("packets.refused", clock=clock, notify=notify)
        self.ancestors: tuple[ClusterId, ...] = ()
        """Clusters from which ours was recovered. Their nodes get a reply, so that they learn of
        ours."""
        self.foreign: Address | None = None
        """The source of the newest packet from another cluster."""
        self.watchers: list[Callable[[Inbound[M]], None]] = []
        """Functions that get each packet's messages before the channel's reader does."""
        self.on_heartbeat: Callable[[NodeId, Address, HeartbeatMessage], None] | None = None
        """Gets the messages of fast failover with their sender, in place of the reader."""
        self.on_keeper: Callable[[RelayedMessage], None] | None = None
        """Gets the queries and reports of keepers, in place of the reader."""
        self._nonce = entropy.token_bytes(NONCE_BYTES)
        self._ready: collections.deque[Inbound[M]] = collections.deque()
        self._packets_sent = 0
        self._bytes_sent = 0
        self._sends_failed = 0
        self._packets_received = 0
        self._bytes_received = 0
        self._skipped = 0

    @property
    def address(self) -> Address:
        return self._endpoint.address

    def send(self, to: Address, messages: Sequence[Any], receiver: NodeId | None) -> bool:
        """Send one packet with `messages`. False if the network did not take it."""
        self._renew_if_exhausted()
        body = encode_datagram(messages, self._cluster())
        return self._send_packet(self.sealer.seal(body, receiver, now=self._clock.now()), to)

    def send_largest(
        self, to: Address, messages: Sequence[Any], receiver: NodeId, *, is_whole: bool
    ) -> bool:
        """Send a packet of `PACKET_BYTES_MAX`, to measure the path. `is_whole`: forbid
        fragments."""
        self._renew_if_exhausted()
        body = encode_largest_datagram(messages, self._cluster())
        packet = self.sealer.seal(body, receiver, now=self._clock.now())
        return self._send_packet(packet, to, is_whole=is_whole)

    async def next(self) -> Inbound[M]:
        """The next packet's messages. trio.ClosedResourceError after `close`."""
        while not self._ready:
            self._handle_packet(*await self._endpoint.receive())
        return self._ready.popleft()

    def next_nowait(self) -> Inbound[M] | None:
        """Messages that have already arrived, or None."""
        for _ in range(REFUSED_PER_CALL_MAX):
            if self._ready:
                return self._ready.popleft()
            received = self._endpoint.receive_nowait()
            if received is None:
                return None
            self._handle_packet(*received)  # it may be refused, and then `_ready` is still empty
        return None

    def close(self) -> None:
        self._endpoint.close()

    def statistics(self) -> SimpleNamespace:
        """Packets and bytes since the start, with challenges and answers. `refused`: (cause,
        count)."""
        return SimpleNamespace(
            packets_sent=self._packets_sent,
            bytes_sent=self._bytes_sent,
            sends_failed=self._sends_failed,
            packets_received=self._packets_received,
            bytes_received=self._bytes_received,
            messages_skipped=self._skipped,
            refused=self.refusals.totals(),
            sealer=vars(self.sealer.statistics()),
        )

    def _handle_packet(self, packet: bytes, source: Address) -> None:
        """Open one packet, queue its messages in `_ready`, and send the replies that it needs."""
        self._packets_received += 1
        self._bytes_received += len(packet)
        self._renew_if_exhausted()
        try:
            opened = self.sealer.open(packet, source, now=self._clock.now(), nonce8=self._nonce)
        except RemoteError as error:
            self.refusals.count(error, source)
            return
        if opened.used_nonce:
            self._nonce = self._entropy.token_bytes(NONCE_BYTES)
        for reply, to in opened.replies:
            self._send_packet(reply, to)
        for delivery in opened.delivered:
            self._deliver(delivery)

    def _deliver(self, delivery: Delivery) -> None:
        try:
            datagram = decode_datagram(delivery.body, self._decode_message)
        except RemoteError as error:
            self.refusals.count(error, delivery.source)
            return
        try:
            check_cluster(self._cluster(), datagram.cluster)
        except RemoteError as error:
            self.refusals.count(error, delivery.source)
            self.foreign = delivery.source
            # Our cluster was recovered from the sender's. An empty packet tells it our cluster id.
            if datagram.cluster in self.ancestors and datagram.messages:
                self.send(delivery.source, (), delivery.sender)
            return
        self._skipped += datagram.skipped
        messages: list[M] = []
        for message in datagram.messages:
            if isinstance(message, RelayedMessage):
                if delivery.is_bound and self.on_keeper is not None:
                    self.on_keeper(message)
            elif not isinstance(message, HeartbeatMessage):
                messages.append(message)
            elif delivery.is_bound and self.on_heartbeat is not None:
                self.on_heartbeat(delivery.sender, delivery.source, message)
        if messages:
            inbound = Inbound(delivery.sender, delivery.source, tuple(messages), delivery.is_bound)
            for watcher in self.watchers:
                watcher(inbound)
            self._ready.append(inbound)

    def _send_packet(self, packet: bytes, to: Address, *, is_whole: bool = False) -> bool:
        endpoint = self._endpoint
        send = endpoint.send_whole_nowait if is_whole else endpoint.send_nowait
        if not send(packet, to):
            self._sends_failed += 1
            return False
        self._packets_sent += 1
        self._bytes_sent += len(packet)
        return True

    def renew(self) -> None:
        """Continue with a new boot id with fresh counters: see `PacketSealer.renew`."""
        self.sealer.renew(self._entropy.token_bytes(BOOT_SALT_BYTES))

    def _renew_if_exhausted(self) -> None:
        if self.sealer.is_exhausted:
            self.renew()
