"""The packets of keepers. `programs.failover` has the rules.

    worker ── LeaseBeat ─────▶ keeper ── LeaseAck ──────▶ worker
    leader ── SilenceQuery ──▶ keeper ── SilenceReport ─▶ leader
    daemon ── CensusQuery ───▶ keeper ── CensusReport ──▶ daemon

A packet has one byte with the number of its tags, then the tags, then one message. Each tag is a
keyed BLAKE2b hash of the message. The sender adds one for each key that it has, and any of them is
enough, so hosts need not rotate the cluster's secret at the same moment. Nothing is encrypted,
because the messages hold only ids and times.

Queries and reports also travel between daemons, as sealed packets of the kinds 52 to 55. An upgrade
restarts neither keepers nor workers, so fields are only appended.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Sequence
from typing import Annotated, Final

import msgspec

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import RemoteError
from muster_protocol.types import Address, NodeId, UInt

KEEPER_TAG: Final = "keeper"
"""In a member's metadata: the port on which its keeper answers its own daemon."""

TAG_BYTES: Final = 16

EVICTED_MAX: Final = 64
"""The instances in one eviction, which has to fit into a packet. Another one follows for more."""

Epochs = Annotated[tuple[UInt, ...], msgspec.Meta(max_length=EVICTED_MAX)]
Elapsed = Annotated[float, msgspec.Meta(ge=0, le=1e10)]


class KeeperSettings(msgspec.Struct, frozen=True, array_like=True):
    """A daemon gives these to its keeper and its worker. `bind`: the keeper's socket."""

    node: NodeId
    cluster: str
    bind: Address
    keys: tuple[Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)], ...]

    @property
    def local_address(self) -> Address:
        """Where the processes of this host reach its keeper, also without a network."""
        loopback = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 (nothing binds here)
        return Address(loopback.get(self.bind.host, self.bind.host), self.bind.port)

    def __repr__(self) -> str:
        return f"KeeperSettings({self.node}, {self.cluster}, {self.bind})"  # without the keys


class Eviction(msgspec.Struct, frozen=True, array_like=True):
    """The committed order to stop these instances within this time. `number` counts the evictions
    of one session; 0 means that it has had none."""

    number: UInt = 0
    epochs: Epochs = ()
    within_s: Elapsed = 0.0


class EvictionProgress(msgspec.Struct, frozen=True, array_like=True):
    """The newest eviction that a worker knows. Of its other instances than `remaining`, no process,
    unit or address is left, and none ever starts."""

    number: UInt = 0
    remaining: Epochs = ()


class LeaseBeat(msgspec.Struct, frozen=True, array_like=True, tag=50):
    """A heartbeat of the worker on `node`. `token`: the newest that it has from this keeper."""

    cluster: str
    node: NodeId
    session: str
    number: UInt
    keeper: NodeId
    token: UInt
    progress: EvictionProgress = EvictionProgress()


class LeaseAck(msgspec.Struct, frozen=True, array_like=True, tag=51):
    """The reply to heartbeat `number`. It counts for the lease only if that `is_noted`.
    `wants_renewal`: a new leader has had no renewal of this session. `is_closed`: a leader has
    committed its end."""

    session: str
    number: UInt
    keeper: NodeId
    token: UInt
    is_noted: bool = False
    eviction: Eviction = Eviction()
    wants_renewal: bool = False
    is_closed: bool = False


class SilenceQuery(msgspec.Struct, frozen=True, array_like=True, tag=52):
    """Asks how long a session has been silent. `round` is random. The keeper passes the last three
    fields on to the worker."""

    asker: NodeId
    round: UInt
    session: str
    eviction: Eviction = Eviction()
    wants_renewal: bool = False
    is_closed: bool = False


class SilenceReport(msgspec.Struct, frozen=True, array_like=True, tag=53):
    """`silent_s` counts from the last noted heartbeat if the keeper `has_heard` one, and otherwise
    from the keeper's own start. `stamp`: by its disk, it has noted no heartbeat between this wall
    time and its start; 0 if it does not know."""

    asker: NodeId
    round: UInt
    keeper: NodeId
    session: str
    silent_s: Elapsed
    has_heard: bool = False
    progress: EvictionProgress = EvictionProgress()
    stamp: Elapsed = 0.0


class CensusQuery(msgspec.Struct, frozen=True, array_like=True, tag=54):
    """Asks for the living workers of other clusters than this one."""

    asker: NodeId
    round: UInt
    cluster: str


class CensusReport(msgspec.Struct, frozen=True, array_like=True, tag=55):
    """`nodes`: some of the hosts of those workers; none if the keeper hears no such worker."""

    asker: NodeId
    round: UInt
    keeper: NodeId
    nodes: tuple[NodeId, ...] = ()


KeeperQuery = SilenceQuery | CensusQuery
KeeperReport = SilenceReport | CensusReport
RelayedMessage = KeeperQuery | KeeperReport
KeeperMessage = LeaseBeat | LeaseAck | RelayedMessage

KEEPER_SETTINGS: Final[Decoder[KeeperSettings]] = Decoder(KeeperSettings)
_MESSAGES: Final[Decoder[KeeperMessage]] = Decoder(KeeperMessage)


def signed(message: KeeperMessage, keys: Sequence[bytes]) -> bytes:
    """The packet with this message."""
    body = encode(message)
    return b"".join([bytes([len(keys)]), *[_tag(body, key) for key in keys], body])


def verified(packet: bytes, keys: Sequence[bytes]) -> KeeperMessage:
    """The message of a packet. Errors: RemoteError("forged", "garbage")."""
    body_at = 1 + TAG_BYTES * packet[0] if packet else 0
    body = packet[body_at:]
    for key in keys if body else ():
        expected = _tag(body, key)
        for at in range(1, body_at, TAG_BYTES):
            if hmac.compare_digest(expected, packet[at : at + TAG_BYTES]):
                return _MESSAGES.decode(body)
    raise RemoteError("forged", "not signed with a key of this cluster")


def _tag(body: bytes, key: bytes) -> bytes:
    return hashlib.blake2b(body, key=key, digest_size=TAG_BYTES).digest()
