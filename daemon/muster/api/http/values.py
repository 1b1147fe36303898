"""Converts between JSON and the values of agents and keys, which may be more than JSON has."""

from __future__ import annotations

import base64
from typing import Any, Final, Literal

import msgspec

from muster.api.http.terms import renamed
from muster_protocol.base.wire.framing import TOO_DEEP
from muster_protocol.errors import UsageError
from muster_protocol.text import NotUtf8, decode_text

Encoding = Literal["utf-8", "base64"]

_ENCODER: Final = msgspec.json.Encoder()


def to_json(value: Any) -> bytes:
    """Bytes become base64, NaN and infinity null, and a key that is no text its own JSON."""
    value = renamed(value)
    try:
        return _ENCODER.encode(value)
    except TypeError:
        return _ENCODER.encode(_plain(value))


def _plain(value: Any) -> Any:
    """The value without the keys and extension types that only MessagePack has."""
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.asdict(value)
    if isinstance(value, dict):
        return {_key(key): _plain(item) for key, item in value.items() if item is not msgspec.UNSET}
    if isinstance(value, list | tuple):
        return [_plain(item) for item in value]
    return value.data if isinstance(value, msgspec.msgpack.Ext) else value


def _key(key: Any) -> str:
    text = to_json(key)
    return str(msgspec.json.decode(text)) if text.startswith(b'"') else text.decode()


def from_json(body: bytes, kind: Any) -> Any:
    """The body of a request as this type. No body counts as `{}`. Errors: UsageError."""
    try:
        return msgspec.json.decode(decode_text(body) or "{}", type=kind)
    except RecursionError:
        raise UsageError(f"the body is {TOO_DEEP}") from None
    except (msgspec.DecodeError, UnicodeDecodeError, NotUtf8) as error:
        raise UsageError(f"the body is not valid: {error}") from error


def as_text(value: bytes) -> tuple[str, Encoding]:
    """The value of a key for a JSON document."""
    try:
        return value.decode(), "utf-8"
    except UnicodeDecodeError:
        return base64.b64encode(value).decode(), "base64"


def as_bytes(text: str, encoding: Encoding) -> bytes:
    """The reverse of `as_text`. Errors: UsageError."""
    try:
        return text.encode() if encoding == "utf-8" else base64.b64decode(text, validate=True)
    except ValueError as error:
        raise UsageError(f"a value is not valid {encoding}: {error}") from error
