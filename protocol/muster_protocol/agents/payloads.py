"""Large arguments and replies, encoded so that their arrays need not be copied.

A payload is MessagePack with a marker in place of the bytes of each large array. These follow as
further sections of the blob. Nothing is pickled, so a caller cannot make an agent run code.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec

from muster_protocol.agents import arrays, values
from muster_protocol.agents.type_hints import cached_if_hashable
from muster_protocol.blobs import layout
from muster_protocol.blobs.layout import Buffer
from muster_protocol.errors import RemoteError
from muster_protocol.limits import BLOB_BYTES_MAX, CALL_BYTES_MAX

DETACHED_BYTES_MIN: Final = 2**16
"""From this size on, MessagePack writes `_BINARY` and four bytes of length before the bytes."""

_SCALARS: Final = frozenset((str, int, float, bool, bytes, type(None)))
_BINARY: Final = b"\xc6"
_MARKER: Final = msgspec.msgpack.Ext(77, b"\xc1muster.section\xc1")
_MARKER_BYTES: Final = msgspec.msgpack.encode(_MARKER)


class Payload:
    """An encoded value. Its length is that of its plain encoding."""

    def __init__(self, head: Buffer, buffers: Sequence[Buffer] = ()) -> None:
        self._head = head
        self._buffers = buffers

    @classmethod
    def of_blob(cls, content: memoryview) -> Payload:
        """The inverse of `blob_parts`. Errors: RemoteError."""
        head, *buffers = layout.unpack(content) or [content[:0]]
        return cls(head, buffers)

    def __len__(self) -> int:
        overhead = len(_BINARY) + 4 - len(_MARKER_BYTES)
        return len(self._head) + sum(len(buffer) + overhead for buffer in self._buffers)

    def blob_parts(self) -> list[Buffer]:
        return layout.pack([self._head, *self._buffers])

    def plain_parts(self) -> Iterator[Buffer]:
        """Together, the bytes of `values.encoded`."""
        first, *rest = bytes(self._head).split(_MARKER_BYTES, len(self._buffers))
        yield first
        for buffer, following in zip(self._buffers, rest, strict=True):
            yield from (_BINARY + len(buffer).to_bytes(4), buffer, following)

    def plain(self) -> memoryview:
        """The bytes of `values.encoded`, which replace the parts."""
        if self._buffers:
            self._head, self._buffers = b"".join(self.plain_parts()), ()
        return memoryview(self._head)

    def decoded(self, kind: Any = Any) -> Any:
        """The plain value, for `values.convert` to this type. Errors: RemoteError."""
        buffers = iter(self._buffers if _builds_all_arrays(kind) else map(bytes, self._buffers))

        def restore(code: int, data: memoryview) -> Any:
            extension = msgspec.msgpack.Ext(code, bytes(data))
            return next(buffers, extension) if extension == _MARKER else extension

        try:
            return msgspec.msgpack.decode(self._head, ext_hook=restore)
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError, TypeError) as error:
            raise RemoteError("garbage", f"undecodable value: {error}") from error


def encoded(value: Any, name: str, *, around: int = 0, copy: bool = True) -> bytes | Payload:
    """Encode a value, as a payload if it fits no frame. Without `copy`, the payload shares the
    memory of the arrays, which then must not change. Errors: CannotEncode."""
    if _SCALARS.issuperset(map(type, value.values() if type(value) is dict else (value,))):
        head = values.encoded(value, name, around=around)  # most calls need no encoder of their own
        return head if len(head) <= CALL_BYTES_MAX else Payload(head)
    detached: list[Any] = []

    def detach(part: Any) -> Any:
        packed = values.pack(part)
        if arrays.is_array(type(part)) and part.nbytes >= DETACHED_BYTES_MIN:
            detached.append(packed["data"])
            packed["data"] = _MARKER
        return packed

    encode = msgspec.msgpack.Encoder(enc_hook=detach).encode
    head = values.encoded(value, name, around=around, encoder=encode)
    if not detached:
        return head if len(head) <= CALL_BYTES_MAX else Payload(head)
    payload = Payload(head, detached)
    if head.count(_MARKER_BYTES) != len(detached):  # the user's own data contains the marker
        payload, copy = Payload(values.encoded(value, name, around=around)), False
    if len(payload) <= CALL_BYTES_MAX:
        return b"".join(payload.plain_parts())
    if copy and len(payload) <= BLOB_BYTES_MAX:  # a larger one is about to be refused
        return Payload(head, [arrays.copied(data) for data in detached])
    return payload


def decoded(value: Any, kind: Any = Any) -> Any:
    """Decode a reply, which may be a plain value already."""
    return value.decoded(kind) if isinstance(value, Payload) else value


@cached_if_hashable
def _builds_all_arrays(kind: Any) -> bool:
    """Whether no array of this type can reach the user in its plain form, which has `bytes`."""
    return not any(
        isinstance(node, msgspec.inspect.AnyType)
        or (isinstance(node, msgspec.inspect.CustomType) and not arrays.is_array(node.cls))
        for node in values.walk([msgspec.inspect.type_info(kind)])
    )
