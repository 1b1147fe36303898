"""The messages of the failure detector, one class each.

A packet carries a few of these in a sealed body. A stream carries one `SyncTable` each way. Every
message is an array whose first element is its kind:

    A probes C directly               A ── Ping ──▶ C          C ── Ack ──▶ A
    no reply: A probes through B     A ── PingReq ──▶ B ── Ping ──▶ C
                                      C ── Ack ──▶ B ── IndirectAck ──▶ A
    B has not heard from C in time    B ── Nack ──▶ A          (so A and B can reach each other)

    A suspects C                      Suspect(C, by A) is piggybacked on all packets
    C hears of it                     Alive(C) with a higher incarnation follows it
    C does not refute                 Failed(C)

    A compares tables                 A ── Digest ──▶ B        B ── DigestDiffers ──▶ A
                                      A ══ SyncTable ══ B      (a stream, both ways)

    A tries a hinted address          A ── JoinRequest ──▶ address     B ── JoinReply ──▶ A

Kinds 1-9 probe, 10-19 update a member's state, 20-29 reconcile tables, 30-39 introduce nodes, and
40-49 belong to `heartbeats`. The number of a kind is never reused.

An earlier version skips fields that a later minor version appended, and a field that an earlier
version does not send has a default. An unknown kind raises `RemoteError("unknown-kind")`: the
caller skips and counts that message and reads the rest of the packet. This allows a newer minor
version to add kinds.
"""

from __future__ import annotations

import enum
import functools
import ipaddress
from typing import Annotated, Any, Final, get_args

import msgspec

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.heartbeats import HeartbeatMessage
from muster_protocol.base.wire.keepers import RelayedMessage
from muster_protocol.errors import RemoteError
from muster_protocol.limits import META_BYTES_MAX, PUSH_PULL_MEMBERS_MAX
from muster_protocol.types import NO_CLUSTER, Address, NameText, NodeId, OptionalHexId

INCARNATION_END: Final = 2**48
"""No incarnation reaches this: with one refutation per millisecond it takes nine thousand years."""

SEQUENCE_END: Final = 2**32
"""Sequence numbers wrap here. Only those of the last few seconds are ever compared."""

TAGS_MAX: Final = 32
"""Tags of one member. META_BYTES_MAX limits their bytes; this limits the work of decoding."""

HOSTS_CACHED: Final = 4_096
"""Hosts whose syntax check is cached: those of a large cluster and some non-members."""

Incarnation = Annotated[int, msgspec.Meta(ge=0, lt=INCARNATION_END)]
Sequence = Annotated[int, msgspec.Meta(ge=0, lt=SEQUENCE_END)]
Digest63 = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
BootText = Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{2}){0,32}\Z")]
ReasonText = Annotated[str, msgspec.Meta(pattern=r"^[a-z-]{0,24}\Z")]
VersionNumber = Annotated[int, msgspec.Meta(ge=0, lt=2**16)]
TagKey = Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
TagValue = Annotated[str, msgspec.Meta(max_length=256)]
WireNodeId = Annotated[NodeId, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]
OptionalNodeId = Annotated[NodeId, msgspec.Meta(pattern=r"^([0-9a-f]{32})?\Z")]

NOBODY: Final = NodeId("")


class MemberState(enum.IntEnum):
    """A member's state. At the same incarnation, the higher number wins.

    STOPPED beats FAILED because only the member itself announces it, and it knows better than those
    that miss it. LEFT beats all: no claim about that incarnation brings the member back.
    """

    ALIVE = 0
    SUSPECT = 1
    FAILED = 2
    STOPPED = 3
    LEFT = 4


PRESENT: Final = (MemberState.ALIVE, MemberState.SUSPECT)
"""The states of live members, which are called *present*."""


class NodeMeta(msgspec.Struct, frozen=True, array_like=True):
    """A member's description of itself, at most META_BYTES_MAX encoded.

    `protocol_min` and `protocol_max` are the minor versions that it speaks; `build` is its release,
    for display. `cluster_id` is "" until it belongs to a cluster. `bootstrap_expect` is the number
    of candidates that it waits for before it founds a cluster (0: it founds none). `voter` says
    whether it has a seat in the consensus. `witness` says that it can only be the witness there.
    `tags` are free, for operators and for announcements of other components (for example the HTTP
    address).
    """

    protocol_min: VersionNumber = 0
    protocol_max: VersionNumber = 0
    build: Annotated[str, msgspec.Meta(max_length=64)] = ""
    cluster_id: OptionalHexId = NO_CLUSTER
    bootstrap_expect: Annotated[int, msgspec.Meta(ge=0, le=255)] = 0
    voter: bool = False
    tags: Annotated[dict[TagKey, TagValue], msgspec.Meta(max_length=TAGS_MAX)] = {}
    witness: bool = False


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Asks for an `Ack`. `target` is the intended node, as another may have its address by now."""

    sequence: Sequence
    target: WireNodeId


class Ack(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The reply to a `Ping` for this node, with the ping's sequence.

    `boot` (hexadecimal) and `uptime_ms` identify the running process. They are sent only to a node
    with the same node id, so that two processes with a duplicate node id detect each other. For all
    others they keep their defaults and cost two bytes. `uptime_ms` includes the head start of an
    original (`membership.identity`).
    """

    sequence: Sequence
    boot: BootText = ""
    uptime_ms: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] = 0


class PingReq(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Asks a relay to ping `target` at `address` and to answer with an `IndirectAck`.

    If the target has not answered after `nack_after_ms`, the relay sends a `Nack` (0: it does not).
    """

    sequence: Sequence
    target: WireNodeId
    address: Address
    nack_after_ms: Annotated[int, msgspec.Meta(ge=0, le=600_000)] = 0


class Nack(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """The relay has no reply yet. So the relay and the path to it work; the target may not."""

    sequence: Sequence


class IndirectAck(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The target answered the relay."""

    sequence: Sequence


class Alive(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """The member is alive, with this name, address and metadata.

    Only the member itself raises its incarnation, so others merely pass its own claim on.
    """

    node: WireNodeId
    name: NameText
    address: Address
    incarnation: Incarnation
    meta: NodeMeta = NodeMeta()


class Suspect(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """`by` could not reach `node` at this incarnation. The node may refute it; others may confirm
    it.

    `reason` is "silent" (no reply at all) or "refused" (the node's host answered that no process
    listens there).
    """

    node: WireNodeId
    incarnation: Incarnation
    by: WireNodeId
    reason: ReasonText = ""


class Failed(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """`node` did not refute the suspicion. `by` is one of the nodes that failed to reach it."""

    node: WireNodeId
    incarnation: Incarnation
    by: WireNodeId
    reason: ReasonText = ""


class Stopped(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """The member announced its shutdown. It keeps its identity and its seat."""

    node: WireNodeId
    incarnation: Incarnation


class Left(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """The member has left for good. It announced this itself, or an operator did through `by`."""

    node: WireNodeId
    incarnation: Incarnation
    by: OptionalNodeId = NOBODY


class Digest(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """A summary of the sender's table: the number of members, and a checksum of their ids,
    incarnations and states.

    It counts a suspected member as alive. Suspicions come and go by gossip, and tables that differ
    in nothing else need no exchange.
    """

    count: Annotated[int, msgspec.Meta(ge=0, lt=2**32)]
    checksum: Digest63


class DigestDiffers(msgspec.Struct, frozen=True, array_like=True, tag=21):
    """The sender's table differs: open a stream and exchange `SyncTable`s."""


class JoinRequest(msgspec.Struct, frozen=True, array_like=True, tag=30):
    """Asks the node at a hinted address to admit the sender.

    The packet is bound to no receiver, so it may be redirected; it only introduces its sender. By
    `boot` a node recognises its own request, sent to one of its own addresses.
    """

    sequence: Sequence
    boot: BootText
    record: Alive


class JoinReply(msgspec.Struct, frozen=True, array_like=True, tag=31):
    """Admits a joining node. It may ask for the whole table if `digest` differs from its own."""

    sequence: Sequence
    record: Alive
    digest: Digest


class MemberRecord(msgspec.Struct, frozen=True, array_like=True):
    """One row of a `SyncTable`. `age_s` is how long the sender has seen the member in that state,
    so that all nodes reap a failed member at about the same time, without a common clock. `by` is
    the first node that could not reach a suspected or failed member, so that one accusation heard
    twice does not count as two."""

    node: WireNodeId
    name: NameText
    address: Address
    incarnation: Incarnation
    state: MemberState
    meta: NodeMeta = NodeMeta()
    age_s: Annotated[int, msgspec.Meta(ge=0, lt=2**40)] = 0
    by: OptionalNodeId = NOBODY


class SyncTable(msgspec.Struct, frozen=True, array_like=True, tag=32):
    """One side of a push-pull: all members that the sender knows. Streams carry only this."""

    members: Annotated[tuple[MemberRecord, ...], msgspec.Meta(max_length=PUSH_PULL_MEMBERS_MAX)]


Update = Alive | Suspect | Failed | Stopped | Left
"""The messages that gossip spreads: each gives one member's state."""

MembershipMessage = (
    Ping
    | Ack
    | PingReq
    | Nack
    | IndirectAck
    | Alive
    | Suspect
    | Failed
    | Stopped
    | Left
    | Digest
    | DigestDiffers
    | JoinRequest
    | JoinReply
)


class _Kind(msgspec.Struct, array_like=True):
    """Decodes only the kind of a message and skips the rest."""

    kind: int


_PacketMessage = MembershipMessage | HeartbeatMessage | RelayedMessage
_MESSAGES: Final[Decoder[_PacketMessage]] = Decoder(_PacketMessage)
_TABLES: Final[Decoder[SyncTable]] = Decoder(SyncTable)
_KINDS: Final[Decoder[_Kind]] = Decoder(_Kind)
_KNOWN_KINDS: Final = frozenset(
    message.__struct_config__.tag for message in get_args(_PacketMessage)
)


def decode_message(
    raw: msgspec.Raw | bytes,
) -> MembershipMessage | HeartbeatMessage | RelayedMessage:
    """Decode one message of a packet.

    Errors: RemoteError "unknown-kind" for a kind that a newer minor version may have added,
    "oversized" for metadata above META_BYTES_MAX, "garbage" for all other invalid input.
    """
    try:
        message = _MESSAGES.decode(raw)
    except RemoteError:
        kind = _KINDS.decode(raw).kind
        if kind not in _KNOWN_KINDS:
            raise RemoteError("unknown-kind", f"membership message of kind {kind}") from None
        raise
    _check(message)
    return message


def decode_sync_table(raw: msgspec.Raw | bytes) -> SyncTable:
    """Decode the table from a push-pull stream.

    Errors: RemoteError "garbage", or "oversized" for a member's metadata.
    """
    table = _TABLES.decode(raw)
    for record in table.members:
        _check_address(record.address)
        _check_meta(record.meta)
    return table


def meta_bytes(meta: NodeMeta) -> int:
    """The encoded length, at most META_BYTES_MAX."""
    return len(encode(meta))


def _check(message: Any) -> None:
    """Check what types cannot express: the total size of metadata, and valid addresses."""
    if isinstance(message, Alive):
        _check_address(message.address)
        _check_meta(message.meta)
    elif isinstance(message, JoinRequest | JoinReply):
        _check(message.record)
    elif isinstance(message, PingReq):
        _check_address(message.address)


def _check_meta(meta: NodeMeta) -> None:
    if meta_bytes(meta) > META_BYTES_MAX:
        raise RemoteError("oversized", f"member metadata above {META_BYTES_MAX} bytes")


def _check_address(address: Address) -> None:
    _check_host(address.host)
    if address.port == 0:
        raise RemoteError("garbage", "a member's address with port 0")


@functools.lru_cache(HOSTS_CACHED)
def _check_host(host: str) -> None:
    """Check that `host` is an IP address. Results are cached, because messages name the same few
    hosts again and again, but errors are not."""
    try:
        ipaddress.ip_address(host)
    except ValueError as error:
        raise RemoteError("garbage", f"not an IP address: {host!r}") from error
