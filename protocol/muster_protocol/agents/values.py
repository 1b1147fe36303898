"""The arguments and replies of actions: all that msgspec knows, numpy's types and pydantic models.

They travel as plain values. The receiver's annotation alone decides what is built from them, so no
class name travels, and a sender cannot make a receiver run code.

Whatever is saved keeps the plain form. The gate compares planned actions after each event, and
`==` on arrays gives no truth value.

Rejected: MessagePack extension types, which cannot be printed as JSON.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from muster_protocol.agents import arrays, pydantic_models
from muster_protocol.agents.type_hints import is_pydantic_value
from muster_protocol.base.wire import framing

_LIST_EXPECTED: Final = re.compile(r"Expected `array( \| null)?`, got `object`")
"""msgspec's words for a numpy array in place of a list. They seem to say the opposite."""

_SERIALIZABLE: Final = (
    "use numbers, strings, bytes, dates, lists, dicts, msgspec structs, dataclasses, "
    "pydantic models or numpy arrays"
)


class _UnknownType(TypeError):
    """No value of this class can be sent."""


def pack(value: Any) -> Any:
    """The plain form of a value that msgspec does not know. Errors: TypeError."""
    kind = type(value)
    if arrays.is_array(kind):
        return arrays.pack(value)
    if arrays.is_scalar(kind):
        return arrays.pack_scalar(value)
    if pydantic_models.is_model(kind):
        return pydantic_models.pack(value)
    if is_pydantic_value(kind) or kind.__module__ == "ipaddress":
        return int(value) if isinstance(value, int) else str(value)
    raise _UnknownType(f"Encoding objects of type {kind.__name__} is unsupported")


def _unpack(kind: Any, value: Any, *, is_text: bool, is_json: bool) -> Any:
    """Finished objects pass, because the arguments of an `async` action are validated twice."""
    if arrays.is_array(kind):
        return arrays.unpack(kind, value)
    if arrays.is_scalar(kind):
        is_word = is_text and isinstance(value, str)
        number = msgspec.convert(value, int | float | bool, strict=False) if is_word else value
        return arrays.unpack_scalar(kind, number)
    if pydantic_models.is_model(kind):
        return pydantic_models.unpack(kind, value, is_json=is_json or is_text)
    return value  # msgspec checks its class


_encode: Final = msgspec.msgpack.Encoder(enc_hook=pack).encode


def encoded(
    value: Any, name: str, *, around: int = 0, encoder: Callable[[Any], bytes] = _encode
) -> bytes:
    """Encode a user's value, also arrays and models. Errors: CannotEncode."""
    try:
        return framing.encoded(value, name, around=around, encoder=encoder)
    except framing.CannotEncode as error:
        if not isinstance(error.__cause__, _UnknownType):
            raise
        raise framing.CannotEncode(
            f"{error}, which cannot be serialized: {_SERIALIZABLE}"
        ) from None


def as_sent(value: Any, name: str = "the value") -> Any:
    """The value as another host gets it: maps and lists, and never the sender's own objects.
    Errors: CannotEncode."""
    return msgspec.msgpack.decode(encoded(value, name, around=1))


def plain(value: Any, name: str) -> Any:
    """The value itself if `framing.encode` takes it, and otherwise `as_sent`. Errors:
    CannotEncode."""
    try:
        framing.encode(value)
    except framing.ENCODING_ERRORS:
        return as_sent(value, name)
    return value


def convert(value: Any, kind: Any, *, is_text: bool = False, is_json: bool = False) -> Any:
    """Build the annotated type. `is_text`: "3" is also a number. With that or `is_json`, a text for
    the bytes of a model is base64. Errors: ValidationError."""
    hook = functools.partial(_unpack, is_text=is_text, is_json=is_json)
    try:
        return msgspec.convert(value, kind, strict=not is_text, dec_hook=hook)
    except msgspec.ValidationError as error:
        # A result on its way to `outcomes` has not travelled: its `float` may be numpy's.
        try:
            sent = plain(value, "the value")
        except framing.CannotEncode:
            raise error from None
    try:  # JSON has only text as keys, also for a `dict[int, str]`
        return msgspec.convert(
            sent, kind, strict=not is_text, dec_hook=hook, str_keys=sent is value
        )
    except msgspec.ValidationError as error:
        if _LIST_EXPECTED.match(str(error)) and arrays.TAG.encode() in _encode(value):
            hint = "a numpy array needs the annotation NDArray, or tolist()"
            raise msgspec.ValidationError(f"{error} ({hint})") from None
        raise


def check_annotations(*kinds: Any) -> None:
    """Errors: TypeError if values of these types cannot be sent."""
    try:
        pending: list[Any] = [*msgspec.inspect.multi_type_info(kinds)]
    except TypeError as error:
        if "custom type" not in str(error):
            raise
        reason = "a union with a class such as an array or a model can have only None beside it"
        raise TypeError(f"{reason}: use one parameter or field for each type") from None
    for node in walk(pending):
        if isinstance(node, msgspec.inspect.CustomType):
            _check_class(node.cls)


def walk(pending: list[Any]) -> Iterator[Any]:
    """These descriptions of types by `msgspec.inspect`, and all that they contain."""
    seen = set()
    while pending:
        node = pending.pop()
        if id(node) in seen:
            continue
        seen.add(id(node))
        yield node
        if isinstance(node, msgspec.inspect.Type | msgspec.inspect.Field):
            pending += msgspec.structs.astuple(node)
        elif isinstance(node, tuple):
            pending += node


def _check_class(kind: Any) -> None:
    if arrays.is_array(kind) or arrays.is_scalar(kind):
        arrays.check_annotation(kind)
    elif pydantic_models.is_model(kind):
        pydantic_models.check_annotation(kind)
    else:
        hint = "use a msgspec.Struct, a dataclass or a pydantic model"
        raise TypeError(f"muster cannot send a {kind.__name__}: {hint}")
