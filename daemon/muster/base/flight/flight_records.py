"""The format of the flight recorder's files.

A file holds framed MessagePack arrays (`base.wire.framing`). The first is the header, [format,
generation, build]. The others begin with their kind:

    [0, machine, event type, now, event, decided]   an event, and the decision that followed
    [1, machine, now, init, memory]                 a state machine begins, or resumes from a memory
    [2, machine, now, why]                          records of this state machine are missing here

`decided` is the checksum of the returned effects (0: none), or a text if the state machine raised
an exception. It is nil if there is nothing to compare: of components without a state machine, only
the events are stored. `memory` is a snapshot of the machine's state, or nil for a new machine.

Format 1 held only events. It cannot be replayed, so it is not read.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from muster.base.flight.memory import Memory
from muster.base.flight.names import short_name
from muster_protocol.base.wire.framing import Decoder, FrameDecoder, frame
from muster_protocol.effects import Effect
from muster_protocol.errors import RemoteError, UsageError

FORMAT: Final = 2

RECORD_BYTES_MAX: Final = 1024 * 1024
"""The largest Raft entry (`LOG_ENTRY_BYTES_MAX`) fits, and so does the memory of 1,000 members.
"""

FILE_NAMES: Final = ("flight-0.rec", "flight-1.rec")

EVENT = 0
BEGUN = 1
LOST = 2

Decided = int | str | None


class Handled(msgspec.Struct, frozen=True):
    """An event that a state machine has handled. `event` is still encoded."""

    machine: str
    kind: str
    now: float
    event: msgspec.Raw
    decided: Decided


class Begun(msgspec.Struct, frozen=True):
    """A state machine begins, or resumes from `memory`."""

    machine: str
    now: float
    init: msgspec.Raw
    memory: Memory | None


class Lost(msgspec.Struct, frozen=True):
    """Records are missing, so the next ones do not follow from those before."""

    machine: str
    now: float
    why: str


FlightRecord = Handled | Begun | Lost


class FlightFile(msgspec.Struct, frozen=True):
    """One file. `damage` says why reading ended early, or is ""."""

    generation: int
    build: str
    records: tuple[FlightRecord, ...]
    damage: str


def _plain(value: Any) -> Any:
    """Encode a value without an encoding of its own (for example an exception) as its text."""
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, BaseException):
        return f"{type(value).__name__}: {value}"
    return repr(value)


def _plain_only(value: Any) -> Any:
    """Refuse a value that `_plain` would encode as text: that text may differ between processes,
    but a checksum must not."""
    if isinstance(value, Mapping):
        return dict(value)
    raise TypeError(f"{type(value).__name__} has no encoding")


_ENCODER: Final = msgspec.msgpack.Encoder(enc_hook=_plain)
_CHECKED: Final = msgspec.msgpack.Encoder(enc_hook=_plain_only)


def encode_header(generation: int, build: str) -> bytes:
    return _framed([FORMAT, generation, build])


def encode_event(machine: str, event: Any, now: float, decided: Decided) -> bytes:
    """Errors: TypeError, ValueError, OverflowError, RecursionError if the event cannot be
    stored."""
    return _framed([EVENT, machine, short_name(type(event)), now, event, decided])


def encode_begun(machine: str, now: float, init: Any, memory: Memory | None) -> bytes:
    """Errors: as `encode_event`."""
    return _framed([BEGUN, machine, now, init, memory])


def encode_lost(machine: str, now: float, reason: str) -> bytes:
    return _framed([LOST, machine, now, reason])


def _framed(record: list[Any]) -> bytes:
    payload = _ENCODER.encode(record)
    if len(payload) > RECORD_BYTES_MAX:
        raise OverflowError(f"record of {len(payload)} bytes, at most {RECORD_BYTES_MAX}")
    return frame(payload, bytes_max=RECORD_BYTES_MAX)


def checksum(effects: Sequence[Effect]) -> int | None:
    """The checksum of a decision: 0 for no effects, None if they cannot be encoded. A checksum
    suffices, because it must find bugs and not resist attacks."""
    if not effects:
        return 0
    named = [(short_name(type(effect)), effect) for effect in effects]
    try:
        return zlib.crc32(_CHECKED.encode(named)) or 1
    except (TypeError, ValueError, OverflowError, RecursionError):
        return None


# --- reading ------------------------------------------------------------------------------------

_HEADERS: Decoder[tuple[Any, ...]] = Decoder(tuple[Any, ...])
_KINDS: Decoder[tuple[msgspec.Raw, ...]] = Decoder(tuple[msgspec.Raw, ...])
_NUMBERS: Decoder[int] = Decoder(int)
_EVENTS: Decoder[tuple[int, str, str, float, msgspec.Raw, Decided]] = Decoder(
    tuple[int, str, str, float, msgspec.Raw, Decided]
)
_BEGINNINGS: Decoder[tuple[int, str, float, msgspec.Raw, dict[str, Any] | None]] = Decoder(
    tuple[int, str, float, msgspec.Raw, dict[str, Any] | None]
)
_LOSSES: Decoder[tuple[int, str, float, str]] = Decoder(tuple[int, str, float, str])


def file_generation(data: bytes | None) -> int:
    """The generation in a file's header, also of an earlier format; 0 if the file is missing, empty
    or invalid."""
    frames, _ = _frames(data or b"", count_max=1)
    header = _header(frames[0]) if frames else ()
    return header[1] if header else 0


def read_flight_file(data: bytes, name: str) -> FlightFile:
    """Read one file, up to the first truncated or damaged record.

    Errors: UsageError, one line, for any other file and for another format.
    """
    frames, damage = _frames(data)
    header = _header(frames[0]) if frames else ()
    if not header:
        raise UsageError(f"{name}: not a flight recorder's file")
    if header[0] != FORMAT:
        note = " (it holds no beginnings and cannot be replayed)" if header[0] == 1 else ""
        raise UsageError(f"{name}: format {header[0]}{note}; this version reads {FORMAT}")
    records: list[FlightRecord] = []
    for number, payload in enumerate(frames[1:], start=1):
        try:
            records.append(_record(payload))
        except RemoteError:
            damage = f"record {number} is damaged"
            break
    build = header[2] if len(header) > 2 and isinstance(header[2], str) else ""
    return FlightFile(header[1], build, tuple(records), damage)


def _header(payload: bytes) -> tuple[Any, ...]:
    """Format, generation and the rest of the header; () if it is invalid."""
    try:
        header = _HEADERS.decode(payload)
    except RemoteError:
        return ()
    is_ours = len(header) >= 2 and all(type(n) is int and n > 0 for n in header[:2])
    return header if is_ours else ()


def _record(payload: bytes) -> FlightRecord:
    """Errors: RemoteError."""
    parts = _KINDS.decode(payload)
    kind = _NUMBERS.decode(parts[0]) if parts else -1
    if kind == EVENT:
        return Handled(*_EVENTS.decode(payload)[1:])
    if kind == BEGUN:
        return Begun(*_BEGINNINGS.decode(payload)[1:])
    if kind == LOST:
        return Lost(*_LOSSES.decode(payload)[1:])
    raise RemoteError("garbage", f"record of unknown kind {kind}")


def _frames(data: bytes, count_max: int | None = None) -> tuple[list[bytes], str]:
    """All frames, and the reason if they end early, else ""."""
    decoder = FrameDecoder(bytes_max=RECORD_BYTES_MAX)
    decoder.receive(data)
    frames: list[bytes] = []
    try:
        while count_max is None or len(frames) < count_max:
            payload = decoder.next_frame()
            if payload is None:
                break
            frames.append(payload)
    except RemoteError as error:
        return frames, f"record {len(frames)} is damaged: {error}"
    is_complete = count_max is not None or decoder.is_between_frames
    return frames, "" if is_complete else f"record {len(frames)} is truncated"
