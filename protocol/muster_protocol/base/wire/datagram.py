"""The body of a gossip packet: minor version, cluster id and messages.

    [minor version, cluster id, [message, …]]

Each message is an array whose first element is its kind. A reader skips and counts messages of
kinds that a later minor version added, and skips elements that it appended to the body. But a
malformed message of a known kind makes it refuse the whole packet: acting on half of it would be
worse.

`base.crypto.sealing` seals the body. This module knows only how much space that leaves.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated, Any, Final, Generic, TypeVar

import msgspec

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import RemoteError
from muster_protocol.limits import PACKET_BYTES_MAX, PACKET_MESSAGES_MAX, RECEIVED_PACKET_BYTES_MAX
from muster_protocol.types import NO_CLUSTER, ClusterId

M = TypeVar("M")

MINOR_VERSION: Final = 0
"""This release's version. A packet with a higher one may hold kinds that we do not know."""

BODY_BYTES_MAX: Final = PACKET_BYTES_MAX - 54
"""The packet without the seal's header and tag. A test compares this with the sealer's value."""

RECEIVED_BODY_BYTES_MAX: Final = RECEIVED_PACKET_BYTES_MAX - 54

BODY_BYTES_MIN: Final = 18
"""The body of a challenge. A receiver does not challenge an unknown boot for a smaller packet,
since it would send more than it got. So a smaller body is padded with a fourth element, which
readers skip."""

MESSAGES_BYTES_MAX: Final = BODY_BYTES_MAX - (1 + 5 + 34 + 3)
"""The space for all encoded messages of a packet. The rest is the outer array, the version, the
cluster id and the array of messages, each at its longest."""

ClusterText = Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{32})?\Z")]
MinorVersion = Annotated[int, msgspec.Meta(ge=0, lt=2**16)]


class _Body(msgspec.Struct, frozen=True, array_like=True):
    minor: MinorVersion
    cluster: ClusterText
    messages: Annotated[list[msgspec.Raw], msgspec.Meta(max_length=PACKET_MESSAGES_MAX)]


_BODIES: Final[Decoder[_Body]] = Decoder(_Body)


class Datagram(msgspec.Struct, Generic[M], frozen=True):
    """A decoded body. `skipped` counts the messages of unknown kinds."""

    minor: int
    cluster: ClusterId
    messages: tuple[M, ...]
    skipped: int


def encode_datagram(messages: Sequence[Any], cluster: ClusterId) -> bytes:
    """The body with these messages (structs, or `msgspec.Raw` if they are encoded already).

    The callers must count bytes (`MESSAGES_BYTES_MAX`): more than fits is a bug and fails an
    assert.
    """
    assert len(messages) <= PACKET_MESSAGES_MAX, f"{len(messages)} messages in one packet"
    body = encode((MINOR_VERSION, cluster, messages))
    if len(body) < BODY_BYTES_MIN:
        body = encode((MINOR_VERSION, cluster, messages, bytes(BODY_BYTES_MIN - len(body))))
    assert len(body) <= BODY_BYTES_MAX, f"packet body of {len(body)} bytes"
    return body


def encode_largest_datagram(messages: Sequence[Any], cluster: ClusterId) -> bytes:
    """A body that is padded to `BODY_BYTES_MAX`, to test whether such a packet gets through. Pass
    only a few small messages."""
    padding = BODY_BYTES_MAX - len(encode((MINOR_VERSION, cluster, messages, b"")))
    padding -= 1  # a long value's header has one byte more than that of b""
    body = encode((MINOR_VERSION, cluster, messages, bytes(padding)))
    assert len(body) == BODY_BYTES_MAX, f"{len(body)} bytes of messages cannot be padded"
    return body


def decode_datagram(body: bytes, decode_message: Callable[[msgspec.Raw], M]) -> Datagram[M]:
    """Decode `body`. `decode_message` raises RemoteError "unknown-kind" for a message to skip.

    Errors: RemoteError "oversized" or "garbage", or another one from `decode_message`.
    """
    if len(body) > RECEIVED_BODY_BYTES_MAX:
        raise RemoteError("oversized", f"packet body of {len(body)} bytes")
    raw = _BODIES.decode(body)
    messages: list[M] = []
    for item in raw.messages:
        try:
            messages.append(decode_message(item))
        except RemoteError as error:
            if error.cause != "unknown-kind":
                raise
    skipped = len(raw.messages) - len(messages)
    return Datagram(raw.minor, ClusterId(raw.cluster), tuple(messages), skipped)


def check_cluster(mine: ClusterId, theirs: ClusterId) -> None:
    """Refuse messages of another cluster. A node without a cluster may talk to any.

    Errors: RemoteError "foreign-cluster".
    """
    if mine != theirs and mine != NO_CLUSTER and theirs != NO_CLUSTER:
        raise RemoteError("foreign-cluster", f"from cluster {theirs}, this is {mine}")
