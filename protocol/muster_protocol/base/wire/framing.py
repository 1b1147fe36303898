"""Frames on a byte stream, and typed values in them.

**Values.** Encode and decode typed values as MessagePack, with one rule for hostile input.

Input that does not decode into exactly the expected type raises a `RemoteError`, whose cause is
counted. No other exception leaves this module (msgspec raises `DecodeError`, `ValidationError`
and, for absurd nesting, `RecursionError`). The callers check size limits *before* decoding.

Messages are msgspec structs in array form with a tag. A reader skips fields that a later minor
version appended. A field that an earlier version does not send has a default.

**Frames.** Split a byte stream into length-prefixed frames, without I/O.

A frame is four bytes of big-endian length, then that many bytes. The decoder checks the length
against the limit before it buffers the frame, so a peer cannot make this node allocate memory.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, Generic, TypeVar

import msgspec

from muster_protocol.errors import RemoteError, UsageError
from muster_protocol.limits import DEPTH_MAX

T = TypeVar("T")

encode: Final[Callable[[Any], bytes]] = msgspec.msgpack.Encoder().encode
"""Returns a value (structs, plain containers, bytes, text, numbers) as MessagePack. A function
around it would cost as much as it does."""


class CannotEncode(UsageError):
    """A value has a part that MessagePack does not know. The message gives its path."""


class Unsendable(TypeError):
    """An encoder's hook refuses a value. The message describes it: "an array of object"."""


ENCODING_ERRORS: Final = (TypeError, ValueError, OverflowError, RecursionError)

TOO_DEEP: Final = f"nested more than {DEPTH_MAX} levels deep"

_FLAT: Final = frozenset((str, int, float, bool, bytes, type(None), msgspec.Raw))

_SMALL_BYTES: Final = 4_096
_NO_HEADERS: Final = bytes({*range(256)} - {*range(0x80, 0xA0), *range(0xDC, 0xE0)})
"""The bytes with which no array or map begins. Each level of nesting takes one of the others."""

_UNENCODABLE: Final = {
    OverflowError: "a number that is too large",
    UnicodeEncodeError: "text that is not UTF-8",
    RecursionError: f"{TOO_DEEP}, or contains itself",
}


def encoded(
    value: Any,
    name: str,
    path: str = "",
    *,
    around: int = 0,
    encoder: Callable[[Any], bytes] = encode,
) -> bytes:
    """Encode a value of a user. `name`, `around`: as in `check_depth`. Errors: CannotEncode, such
    as "the reply has a Socket at items[3].source"."""
    try:
        data = encoder(value)
    except ENCODING_ERRORS as error:
        if not isinstance(error, RecursionError):
            for step, part in _parts(value):  # the innermost part raises
                encoded(part, name, path + step, around=around, encoder=encoder)
        kind = type(value).__name__
        article = "an" if kind[0] in "AEIOUaeiou" else "a"
        what = _UNENCODABLE.get(type(error), f"{article} {kind}")
        if isinstance(error, Unsendable):
            what = str(error)
        fault = f"has {what} at {path.lstrip('.')}" if path else f"is {what}"
        raise CannotEncode(f"{name} {fault}") from error
    if len(data) > DEPTH_MAX and not _has_few_headers(data):  # each level takes a byte
        check_depth(value, name, around=around)
    return data


def _has_few_headers(data: bytes) -> bool:
    """A shortcut for small values. A large one is often a long string, which is faster to walk."""
    return len(data) <= _SMALL_BYTES and len(data.translate(None, _NO_HEADERS)) <= DEPTH_MAX


def check_depth(value: Any, name: str, *, around: int = 0) -> None:
    """Check the nesting of a value that does not contain itself. `name`: the value in words.
    `around`: its outer levels that are muster's own. Errors: CannotEncode."""
    level = [value]
    for _ in range(DEPTH_MAX + around):
        level = [part for each in level for part in _inside(each) if type(part) not in _FLAT]
        if not level:
            return
    if any(isinstance(each, list | tuple | Mapping) or _parts(each) for each in level):
        raise CannotEncode(f"{name} is {TOO_DEEP}")


def _inside(value: Any) -> Iterable[Any]:
    """The parts of a value without their paths, which is fast for the usual types."""
    if isinstance(value, dict):
        return value.values()
    if isinstance(value, list):
        return value
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.astuple(value)
    return value if isinstance(value, tuple) else [part for _, part in _parts(value)]


def _parts(value: Any) -> list[tuple[str, Any]]:
    """The parts of a value, with their paths in it."""
    if isinstance(value, list | tuple | set | frozenset):
        return [(f"[{number}]", part) for number, part in enumerate(value)]
    if not isinstance(value, Mapping):
        names = getattr(value, "__struct_fields__", getattr(value, "__dataclass_fields__", ()))
        value = {name: getattr(value, name) for name in names}
    return [(f".{key}" if str(key).isidentifier() else f"[{key!r}]", value[key]) for key in value]


class Decoder(Generic[T]):
    """A decoder for one type. Reuse it, because building one is slow."""

    def __init__(self, kind: type[T] | Any) -> None:
        self._decoder = msgspec.msgpack.Decoder(kind)

    def decode(self, data: bytes | memoryview | msgspec.Raw) -> T:
        """Errors: RemoteError("garbage") unless `data` is exactly one value of this type."""
        try:
            value: T = self._decoder.decode(data)
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
            raise RemoteError("garbage", f"undecodable message: {error}") from error
        return value


_PREFIX: Final = struct.Struct(">I")
PREFIX_BYTES: Final = _PREFIX.size


def frame(payload: bytes, *, bytes_max: int) -> bytes:
    """`payload` with its length in front. An oversized frame is our own bug, hence the assert."""
    assert 0 < len(payload) <= bytes_max, f"frame of {len(payload)} bytes, at most {bytes_max}"
    return _PREFIX.pack(len(payload)) + payload


class FrameDecoder:
    """Turns received bytes into frames: call `receive`, then `next_frame` until it returns None.

    The first frame may have a lower limit; `raise_limit` lifts it once the peer is known.
    """

    def __init__(self, *, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._buffer = bytearray()
        self._offset = 0

    def raise_limit(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max

    @property
    def is_between_frames(self) -> bool:
        """Whether no partial frame is buffered. False at the end of a stream means truncation."""
        return self._offset == len(self._buffer)

    @property
    def waiting_bytes(self) -> int:
        """Received bytes of frames that `next_frame` has not returned."""
        return len(self._buffer) - self._offset

    def receive(self, data: bytes) -> None:
        self._buffer += data

    def clear(self) -> None:
        """Drop all buffered bytes."""
        self._buffer = bytearray()
        self._offset = 0

    def next_frame(self) -> bytes | None:
        """The next whole frame. Errors: RemoteError "oversized" or "garbage" (an empty frame)."""
        buffer = self._buffer
        start = self._offset + PREFIX_BYTES
        if len(buffer) < start:
            self._free_returned()
            return None
        (length,) = _PREFIX.unpack_from(buffer, self._offset)
        if not 0 < length <= self._bytes_max:
            if length == 0:
                raise RemoteError("garbage", "empty frame")
            raise RemoteError("oversized", f"frame of {length} bytes, at most {self._bytes_max}")
        end = start + length
        if len(buffer) < end:
            self._free_returned()
            return None
        self._offset = end
        return bytes(memoryview(buffer)[start:end])

    def _free_returned(self) -> None:
        """Free the memory of returned frames, since the next bytes may take hours to come."""
        if self._offset:
            del self._buffer[: self._offset]
            self._offset = 0
