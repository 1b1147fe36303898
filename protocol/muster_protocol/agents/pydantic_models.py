"""pydantic models, to and from the mappings of their fields.

A model is dumped in Python mode, because JSON mode fails on bytes. What MessagePack does not know
then, such as a URL, gets its JSON form. So validation cannot be strict.

This module never imports pydantic: a process that has a model has done so.
"""

from __future__ import annotations

import sys
import typing
from collections.abc import Callable
from typing import Any, Final

import msgspec

from muster_protocol.agents import arrays, model_bytes, model_unions
from muster_protocol.agents.type_hints import is_model as is_model
from muster_protocol.base.wire.framing import Unsendable

ERRORS_MAX: Final = 3
"""The validation errors that a message lists. A long list may have one for each item."""


def check_annotation(kind: Any) -> None:
    """Errors: TypeError if a field of this model, at any depth, would not arrive unchanged."""
    import dataclasses  # each command imports this module, and must start quickly

    pending = [(kind.__name__, kind)]
    seen: list[Any] = []
    while pending:
        place, part = pending.pop()
        if any(part is other for other in seen):
            continue
        seen.append(part)
        if reason := _why_not(part):
            raise TypeError(f"{place} is {reason}")
        inner = (*typing.get_args(part), typing.get_origin(part), getattr(part, "__value__", None))
        pending += [(place, each) for each in inner]
        if is_model(part):
            for name, field in part.model_fields.items():
                _check_aliases(part, name, field)
                pending.append((f"{part.__name__}.{name}", field.annotation))
        elif dataclasses.is_dataclass(part):
            pending += [(f"{place}.{each.name}", each.type) for each in dataclasses.fields(part)]


def _why_not(kind: Any) -> str:
    if arrays.is_array(kind):
        return "an array inside a pydantic model (use a dataclass)"
    if isinstance(kind, type) and hasattr(kind, "get_secret_value"):
        return f"a {kind.__name__}, which would arrive as asterisks (use str or bytes)"
    return ""


def _check_aliases(model: Any, name: str, field: Any) -> None:
    """A field that is written under one name and read under another would get its default."""
    written = field.serialization_alias or name
    read = [*getattr(field.validation_alias, "choices", [field.validation_alias or name])]
    if model.model_config.get("validate_by_alias") is False:
        read = []
    if model.model_config.get("populate_by_name") or model.model_config.get("validate_by_name"):
        read.append(name)
    if written not in read:
        reason = f"is serialized as {written!r}, but not validated by that name"
        raise TypeError(f"{model.__name__}.{name} {reason}: use one alias for both")


def pack(model: Any, prepare: Callable[[Any], Any] = lambda fields: fields) -> msgspec.Raw:
    """The fields, as `prepare` changes them, encoded. Errors: TypeError, ValueError."""
    try:
        fields = model.model_dump(mode="python", by_alias=True, round_trip=True)
    except (TypeError, ValueError) as error:
        raise Unsendable(f"a {type(model).__name__} whose model_dump() fails ({error})") from error
    data = msgspec.msgpack.encode(prepare(fields), enc_hook=_pack_field)
    if model_bytes.has_encoded_bytes(model.__class__):
        plain = msgspec.msgpack.decode(data)
        data = msgspec.msgpack.encode(model_bytes.decoded(type(model), plain, type(model).__name__))
    if model_unions.has_unions(model.__class__):
        _check_unions(model, data)
    return msgspec.Raw(data)


def _check_unions(model: Any, data: bytes) -> None:
    """Errors: Unsendable if a value would arrive as another member of its union."""
    try:
        built = unpack(type(model), msgspec.msgpack.decode(data))
    except ValueError:  # a receiver that builds this model reports that
        return
    if change := next(model_unions.changes(model, built, type(model).__name__), ""):
        hint = "use one type, or give each model in the union a Literal field as its tag"
        raise Unsendable(f"a model with an ambiguous union ({change}: {hint})")


def _pack_field(value: Any) -> Any:
    if reason := _why_not(type(value)):
        raise Unsendable(reason)
    if arrays.is_scalar(type(value)):
        return arrays.pack_scalar(value)
    try:
        return sys.modules["pydantic_core"].to_jsonable_python(value)
    except ValueError as error:
        raise Unsendable(f"a model with a value of type {type(value).__name__}") from error


def unpack(kind: Any, value: Any, *, is_json: bool = False) -> Any:
    """A validated model. `is_json`: a text for bytes is base64. Errors: ValueError, in one line."""
    if isinstance(value, kind):
        return value
    if is_json and model_bytes.has_bytes(kind):
        value = model_bytes.decoded(kind, value, kind.__name__)
    try:
        return kind.model_validate(value, strict=False)
    except Exception as error:  # a validator is the user's code, and must not end the agent
        raise ValueError(explained(error, kind.__name__)) from error


def explained(error: Exception, place: str, *, skipped: int = 0) -> str:
    """The error of a validation in one line. `skipped`: the leading steps to omit from paths."""
    if not isinstance(error, sys.modules["pydantic_core"].ValidationError):
        return f"A validator of {place} raised {error!r}"
    faults = [
        f"{'.'.join(map(str, (place, *fault['loc'][skipped:])))}: {fault['msg']}"
        for fault in error.errors()
    ]
    more = f" (and {len(faults) - ERRORS_MAX} more)" if len(faults) > ERRORS_MAX else ""
    return "; ".join(faults[:ERRORS_MAX]) + more
