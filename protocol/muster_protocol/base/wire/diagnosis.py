"""Messages of `muster doctor`: one question to another member, and its reply.

    asker ── DiagnosisQuestion ──▶ answerer   its clock, release, settings, and an address to try
          ◀── DiagnosisReply ────            the same of the answerer, and the result of that try

Each node sends one frame, then the stream is closed. The open stream proves that TCP works, that
both nodes hold the secret, and that label, cluster and versions match: otherwise the hello is
refused.

**The reverse path.** While the asker waits, the answerer opens a stream to `back` and sends packets
there. It accepts only the host that the stream came from, or a member's address. Otherwise anybody
with the secret could make it connect anywhere. Each answer costs one stream and at most nine
packets. `CONCURRENT_REPLIES_MAX` limits the replies.

**Clocks.** Wall clocks are sent in whole milliseconds. The answerer says how long it held the
question (`held_ms`), so that the asker can subtract this from the round-trip time.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from muster_protocol.base.wire.datagram import MinorVersion
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.hello import OptionalNodeText, Word
from muster_protocol.errors import RemoteError
from muster_protocol.limits import HELLO_FRAME_BYTES_MAX
from muster_protocol.types import Address, HostText

CONCURRENT_REPLIES_MAX: Final = 8
"""Questions that one member answers at a time: several operators, or a cluster in which every node
asks after a network failure. Further ones get `BUSY`."""

FRAME_BYTES_MAX: Final = HELLO_FRAME_BYTES_MAX
"""The limit of either frame, checked after it was read. Two dozen settings of 200 bytes fit."""

SETTINGS_MAX: Final = 24
"""Settings that must be equal on all members. There are fourteen."""

BUSY: Final = "busy"

UNTRIED: Final = ""
FINE: Final = "fine"
FRAGMENTED: Final = "pieces"
SMALL: Final = "small"
NONE: Final = "none"
"""Results of sending packets one way. UNTRIED: not tried. FINE: packets of the largest size arrive
whole. PIECES: they arrive only as fragments. SMALL: only small packets arrive. NONE: none
arrive."""

OptionalWord = Annotated[str, msgspec.Meta(pattern=r"^([a-z][a-z-]{0,31})?\Z")]
WallMs = Annotated[int, msgspec.Meta(ge=0, lt=2**53)]
"""Milliseconds since 1970. Below 2^53, so that every JSON reader can represent it."""

DurationMs = Annotated[int, msgspec.Meta(ge=0, lt=2**31)]
Build = Annotated[str, msgspec.Meta(max_length=64)]
SettingName = Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
SettingText = Annotated[str, msgspec.Meta(max_length=64)]
Settings = Annotated[dict[SettingName, SettingText], msgspec.Meta(max_length=SETTINGS_MAX)]


class DiagnosisQuestion(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """`node`: the id in the asker's state directory, if the asker uses a temporary id because its
    daemon is not running, else "". `back`: the address that the answerer tries, or None."""

    wall_ms: WallMs
    build: Build
    cluster_version: MinorVersion
    settings: Settings
    node: OptionalNodeText = ""
    back: Address | None = None


class DiagnosisReply(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """`wall_ms`: when the reply was sent. `back_stream`: `FINE`, the cause of the failure, or
    `UNTRIED`. `seen_host`: the address that the stream came from. `duplicate_id_at` (a duplicate
    node id): an address where another process uses the asker's id, or "this node". `namesake`: an
    address where another member has the asker's name."""

    wall_ms: WallMs
    held_ms: DurationMs
    build: Build
    cluster_version: MinorVersion
    settings: Settings
    seen_host: HostText = ""
    back_stream: OptionalWord = UNTRIED
    back_packets: OptionalWord = UNTRIED
    duplicate_id_at: Annotated[str, msgspec.Meta(max_length=64)] = ""
    namesake: Annotated[str, msgspec.Meta(max_length=64)] = ""


class DiagnosisDeclined(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The member does not answer now: `reason` is `BUSY`, or a word from a later version."""

    reason: Word


DiagnosisMessage = DiagnosisQuestion | DiagnosisReply | DiagnosisDeclined

_QUESTIONS: Final[Decoder[DiagnosisQuestion]] = Decoder(DiagnosisQuestion)
_ANSWERS: Final[Decoder[DiagnosisReply | DiagnosisDeclined]] = Decoder(
    DiagnosisReply | DiagnosisDeclined
)


def encode_diagnosis(message: DiagnosisMessage) -> bytes:
    """The frame's payload."""
    return encode(message)


def decode_question(data: bytes) -> DiagnosisQuestion:
    """Errors: RemoteError "oversized" or "garbage"."""
    _check_size(data)
    return _QUESTIONS.decode(data)


def decode_reply(data: bytes) -> DiagnosisReply | DiagnosisDeclined:
    """Errors: RemoteError "oversized" or "garbage"."""
    _check_size(data)
    return _ANSWERS.decode(data)


def _check_size(data: bytes) -> None:
    if len(data) > FRAME_BYTES_MAX:
        raise RemoteError("oversized", f"a diagnosis of {len(data)} bytes")
