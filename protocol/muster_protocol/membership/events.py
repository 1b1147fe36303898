"""The events and effects of the membership machine, with the outbox that collects them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.membership import (
    SEQUENCE_END,
    MembershipMessage,
    NodeMeta,
    SyncTable,
)
from muster_protocol.effects import DeadlineReached, Effect, Emit, Notify, SendPacket
from muster_protocol.limits import PACKET_MESSAGES_MAX
from muster_protocol.membership.broadcasts import Broadcasts
from muster_protocol.membership.config import MembershipConfig
from muster_protocol.membership.lifeguard import Awareness
from muster_protocol.membership.table import Table
from muster_protocol.types import Address, NodeId, Priority, Rng, Severity

# --- events ---------------------------------------------------------------------------------------
# Input events of the membership state machine, besides `effects.DeadlineReached`.
#
# They are frozen and msgspec can encode them, so that the flight recorder can store them.


class PacketReceived(msgspec.Struct, frozen=True):
    """A packet was decrypted and verified: its sender, its source address and the messages we
    understood.

    A packet that carries this node's *own* id but another boot salt is delivered too: it reveals a
    duplicate node id.
    """

    sender: NodeId
    source: Address
    messages: tuple[MembershipMessage, ...]


class SyncReceived(msgspec.Struct, frozen=True):
    """The peer's table, from a push-pull. Both sides get one, whichever opened the stream."""

    peer: NodeId
    table: SyncTable


class StreamProbeSucceeded(msgspec.Struct, frozen=True):
    """The stream probe with this sequence reached the peer, which said hello."""

    sequence: int


class StreamProbeFailed(msgspec.Struct, frozen=True):
    """The stream probe with this sequence did not reach the peer in time, or got a wrong hello.

    `refused`: the peer's host refused the connection (ECONNREFUSED), so the host is up and no
    process listens. Never set it for a timeout, a reset or an unreachable network.
    """

    sequence: int
    refused: bool = False


class LoopLagged(msgspec.Struct, frozen=True):
    """A deadline of this state machine fired this many seconds too late."""

    seconds: float


class JoinHint(msgspec.Struct, frozen=True):
    """Seed addresses, at which members may be found. The node asks them until they answer."""

    addresses: tuple[Address, ...]


class UpdateMeta(msgspec.Struct, frozen=True):
    """Announce new metadata of this node."""

    meta: NodeMeta


class AddressChanged(msgspec.Struct, frozen=True):
    """This node can be reached at another address from now on."""

    address: Address


class StopRequested(msgspec.Struct, frozen=True):
    """The daemon is stopping: notify the others that this is no failure."""


class LeaveRequested(msgspec.Struct, frozen=True):
    """This node leaves for good."""


class ForgetRequested(msgspec.Struct, frozen=True):
    """An operator force-leaves a failed or stopped member. Every node will show it as left."""

    node: NodeId


MembershipEvent = (
    PacketReceived
    | SyncReceived
    | StreamProbeSucceeded
    | StreamProbeFailed
    | LoopLagged
    | JoinHint
    | UpdateMeta
    | AddressChanged
    | StopRequested
    | LeaveRequested
    | ForgetRequested
    | DeadlineReached
)


# --- effects --------------------------------------------------------------------------------------
# Effects that only the membership state machine asks for.


class StartSync(Effect, msgspec.Struct, frozen=True):
    """Open a stream to the peer and exchange `SyncTable`s: send `table_for_sync()`, and post
    `SyncReceived` with the peer's table. The accepting side does the same. A failure needs no
    event: the next round picks another member."""

    peer: NodeId
    address: Address


class ProbeByStream(Effect, msgspec.Struct, frozen=True):
    """Try to reach the peer by a stream, hello included, and post `StreamProbeSucceeded` or
    `StreamProbeFailed` with the sequence. A result that comes after the probe's end is ignored, so
    any timeout is correct; the probe interval is sensible."""

    peer: NodeId
    address: Address
    sequence: int


# --- outbox ---------------------------------------------------------------------------------------
# Collect the effects of one event, and fill packets with gossip.
#
# Every packet that leaves anyway also carries as many queued updates as fit: that is SWIM's
# piggybacking. The sizes are exact, because messages are encoded to be counted. So no packet's
# body exceeds `packet_body_bytes_max`.


class Outbox:
    """Collects effects until `take`."""

    def __init__(self, config: MembershipConfig, table: Table) -> None:
        self._config = config
        self._table = table
        self._effects: list[Effect] = []
        self.broadcasts = Broadcasts()
        self.packets_sent = 0

    def take(self) -> tuple[Effect, ...]:
        """The effects since the last call."""
        effects = tuple(self._effects)
        self._effects = []
        return effects

    def add(self, effect: Effect) -> None:
        self._effects.append(effect)

    def send(self, to: Address, receiver: NodeId | None, *messages: MembershipMessage) -> None:
        """Send one packet with these messages and as many queued updates as fit."""
        free_bytes = self._config.packet_body_bytes_max - sum(
            len(encode(item)) for item in messages
        )
        assert free_bytes >= 0, f"{len(messages)} messages do not fit a packet"
        updates = self.broadcasts.pick(
            bytes_max=free_bytes,
            count_max=PACKET_MESSAGES_MAX - len(messages),
            sendings_max=self._config.retransmit_limit(self._table.present),
        )
        packed = (*messages, *(update for update in updates if update not in messages))
        if packed:
            self.packets_sent += 1
            self.add(SendPacket(to, packed, receiver))

    def notify(self, event: str, severity: Severity, **fields: Any) -> None:
        """Report something for the log. The event's name gets the prefix `membership.`."""
        self.add(Notify(f"membership.{event}", severity, fields))

    def emit(
        self, event: str, data: Mapping[str, Any], priority: Priority = Priority.NORMAL
    ) -> None:
        """Publish a fact about one member. The event's name gets the prefix `cluster.node.`."""
        self.add(Emit(f"cluster.node.{event}", data, subject=data["node"], priority=priority))


# --- sequences ------------------------------------------------------------------------------------
# Sequence numbers that match answers to requests.


class Sequences:
    """A counter that wraps. It starts at a random number, so that a reply to an earlier process
    at the same address does not match."""

    def __init__(self, rng: Rng) -> None:
        self._last = rng.randrange(2**16)

    def next(self) -> int:
        self._last = (self._last + 1) % SEQUENCE_END
        return self._last


# --- parts ----------------------------------------------------------------------------------------
# The membership machine consists of parts, which all work with the same values.


class Shared:
    """The values that the parts of one machine share."""

    def __init__(self, config: MembershipConfig, table: Table, rng: Rng, boot: str) -> None:
        self.config = config
        self.table = table
        self.rng = rng
        self.boot = boot
        self.outbox = Outbox(config, table)
        self.awareness = Awareness(maximum=config.awareness_max, enabled=config.lha_probe)
        self.sequences = Sequences(rng)


class Part:
    """A part of the machine, or the whole."""

    def __init__(self, shared: Shared) -> None:
        self._config = shared.config
        self._table = shared.table
        self._outbox = shared.outbox
        self._awareness = shared.awareness
        self._sequences = shared.sequences
        self._rng = shared.rng
        self._boot = shared.boot
