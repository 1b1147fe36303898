"""Test whether packets reach an address and come back, even if no node there knows us.

A receiver challenges a sealed packet with an unknown boot id (`base.crypto.sealing`). The challenge
proves that the packet arrived, that it was sealed with the receiver's secret and label, and that
the receiver's packets arrive here. This module never answers the challenge, and its packet holds no
message. So no state machine notices the test, and the receiver only keeps a candidate for ten
seconds.

Each probe has a node id and a boot id of its own. A challenge is bound to the id, so a late one is
not taken for the reply to a later probe. The same endpoint also challenges the probes of
others.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import trio

from muster_protocol.base.crypto.sealing import (
    BOOT_SALT_BYTES,
    NONCE_BYTES,
    PacketKeys,
    PacketKind,
    PacketSealer,
)
from muster_protocol.base.wire.datagram import encode_datagram, encode_largest_datagram
from muster_protocol.errors import RemoteError
from muster_protocol.types import NO_CLUSTER, Address, NodeId

if TYPE_CHECKING:
    from muster.base.endpoints import PacketEndpoint
    from muster.base.world import Clock, Entropy

NODE_ID_BYTES: Final = 16

PROBES_MAX: Final = 128
"""Probes that may wait at one time; further ones fail at once. `muster doctor` asks one at a
time."""


class Echoes:
    """Asks and answers on an endpoint of its own. Start `run` before `ask`."""

    def __init__(
        self, endpoint: PacketEndpoint, keys: PacketKeys, *, clock: Clock, entropy: Entropy
    ) -> None:
        self._endpoint = endpoint
        self._keys = keys
        self._clock = clock
        self._entropy = entropy
        self._host = self._sealer()
        self._waiting: dict[PacketSealer, trio.Event] = {}

    async def run(self) -> None:
        """Read packets until cancelled or the endpoint is closed."""
        while True:
            try:
                packet, source = await self._endpoint.receive()
            except trio.ClosedResourceError:
                return
            self._handle_packet(packet, source)

    async def ask(self, to: Address, *, is_large: bool, is_whole: bool, within_s: float) -> bool:
        """Whether a packet reaches `to` and a challenge comes back in time. `is_large`: use a
        packet of `PACKET_BYTES_MAX`. `is_whole`: forbid fragments."""
        if len(self._waiting) >= PROBES_MAX:
            return False
        sealer = self._sealer()
        answered = trio.Event()
        encode = encode_largest_datagram if is_large else encode_datagram
        packet = sealer.seal(encode((), NO_CLUSTER), None, now=self._clock.now())
        send = self._endpoint.send_whole_nowait if is_whole else self._endpoint.send_nowait
        self._waiting[sealer] = answered
        try:
            if send(packet, to):
                with self._clock.move_on_after(within_s):
                    await answered.wait()
        finally:
            del self._waiting[sealer]
        return answered.is_set()

    def _handle_packet(self, packet: bytes, source: Address) -> None:
        # A challenge answers a probe of ours. Any other packet is the probe of another node.
        is_challenge = bool(packet) and packet[0] & 0x0F == PacketKind.CHALLENGE
        for sealer, answered in self._waiting.items():
            if is_challenge and self._opens(sealer, packet, source):
                answered.set()
                return
        if not is_challenge:
            self._challenge(packet, source)

    def _opens(self, sealer: PacketSealer, packet: bytes, source: Address) -> bool:
        nonce = self._entropy.token_bytes(NONCE_BYTES)
        try:
            sealer.open(packet, source, now=self._clock.now(), nonce8=nonce)
        except RemoteError:
            return False
        return True

    def _challenge(self, packet: bytes, source: Address) -> None:
        """Challenge the probe of another node."""
        nonce = self._entropy.token_bytes(NONCE_BYTES)
        try:
            opened = self._host.open(packet, source, now=self._clock.now(), nonce8=nonce)
        except RemoteError:
            return  # not sealed with our secret and label, so its sender gets no reply
        for reply, to in opened.replies:
            self._endpoint.send_nowait(reply, to)

    def _sealer(self) -> PacketSealer:
        node = NodeId(self._entropy.token_bytes(NODE_ID_BYTES).hex())
        salt = self._entropy.token_bytes(BOOT_SALT_BYTES)
        return PacketSealer(self._keys, node_id=node, boot_salt=salt)
