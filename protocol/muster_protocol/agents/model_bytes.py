"""Reads the `bytes` fields of pydantic models as base64 if they arrive in JSON.

muster's JSON has bytes as base64, but pydantic would take such a text for the bytes themselves.
A field that defines its own text form, with a validator, a serializer or a setting, keeps it.
"""

from __future__ import annotations

import functools
import sys
import typing
from collections.abc import Mapping
from typing import Any, Literal

import msgspec

from muster_protocol.agents.type_hints import fields_of, is_model, members, parts, takes_raw_input


@functools.cache
def has_bytes(kind: Any) -> bool:
    """Whether this class is or contains a model with bytes."""
    return any(part is bytes for model in filter(is_model, parts(kind)) for part in parts(model))


@functools.cache
def has_encoded_bytes(model: Any) -> bool:
    return any(map(is_encoded_bytes, parts(model)))


def is_encoded_bytes(metadata: Any) -> bool:
    """Whether this is the metadata of a type such as `Base64Bytes`."""
    return isinstance(metadata, sys.modules["pydantic"].EncodedBytes)


def decoded(kind: Any, value: Any, place: str) -> Any:
    """The plain value with bytes wherever `kind` needs them. What a `Base64Bytes` has encoded
    becomes text instead, so that JSON does not encode it again. Errors: ValueError."""
    if isinstance(value, bytes) and value.isascii():
        is_encoded = any(any(map(is_encoded_bytes, metadata)) for _, metadata in members(kind))
        return value.decode() if is_encoded else value
    if not isinstance(value, str | list | dict):
        return value
    fitting = [member for member in members(kind) if _may_take(member[0], value)]
    if not fitting or (isinstance(value, str) and len(fitting) > 1):
        return value  # in `str | bytes`, a text stays a text
    if len(fitting) == 1:
        return _decoded_member(*fitting[0], value, place)
    try:
        first, *others = (_decoded_member(*member, value, place) for member in fitting)
    except ValueError:  # pydantic decides whether another member takes it
        return value
    return first if all(other == first for other in others) else value


def _may_take(kind: Any, value: Any) -> bool:
    """Whether pydantic might choose this member of a union for the value."""
    cls = typing.get_origin(kind) or kind
    if cls is Literal:
        return value in typing.get_args(kind)
    if is_model(cls) and not _is_root(cls):
        if not isinstance(value, dict):
            return False
        given = {_keys(cls).get(key): item for key, item in value.items()}
        return all(
            _has_tag(field.annotation, given[name]) if name in given else not field.is_required()
            for name, field in cls.model_fields.items()
        )
    if isinstance(value, str):
        return cls not in (type(None), int, float, bool, list, tuple, set, frozenset, dict)
    return cls not in (type(None), int, float, bool, str, bytes)


def _has_tag(kind: Any, value: Any) -> bool:
    return typing.get_origin(kind) is not Literal or value in typing.get_args(kind)


def _is_root(cls: Any) -> bool:
    return getattr(cls, "__pydantic_root_model__", False)


def _decoded_member(kind: Any, metadata: tuple[Any, ...], value: Any, place: str) -> Any:
    cls: Any = typing.get_origin(kind) or kind
    args = typing.get_args(kind)
    if not isinstance(cls, type) or any(map(_defines_text_form, metadata)):
        return value
    if cls is bytes:
        try:
            return msgspec.convert(value, bytes)
        except msgspec.ValidationError as error:
            raise ValueError(f"{place}: {error}") from None
    if _is_root(cls):
        return decoded(_byte_fields(cls).get("root", Any), value, place)
    if isinstance(value, dict) and fields_of(cls):
        fields = _byte_fields(cls)
        given = (key for key in fields if key in value)
        return value | {key: decoded(fields[key], value[key], f"{place}.{key}") for key in given}
    if isinstance(value, dict) and issubclass(cls, Mapping) and args:
        pairs = value.items()
        return {decoded(args[0], key, place): decoded(args[-1], item, place) for key, item in pairs}
    if isinstance(value, list):
        is_fixed = issubclass(cls, tuple) and ... not in args
        kinds = iter((args or fields_of(cls).values()) if is_fixed else args[:1] * len(value))
        return [decoded(next(kinds, Any), item, place) for item in value]
    return value


def _defines_text_form(metadata: Any) -> bool:
    return takes_raw_input(metadata) or is_encoded_bytes(metadata) or _serializes(metadata)


def _serializes(serializer: Any) -> bool:
    return getattr(serializer, "when_used", "") in ("always", "unless-none")


@functools.cache
def _keys(cls: Any) -> dict[str, str]:
    """The name of each field, by the keys under which it may arrive."""
    keys = {name: name for name in fields_of(cls)}
    for name, field in getattr(cls, "__pydantic_fields__", {}).items():
        aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
        keys |= {alias: name for alias in aliases if isinstance(alias, str)}
    return keys


@functools.cache
def _byte_fields(cls: Any) -> dict[str, Any]:
    """The annotations that contain bytes without a text form of their own, by key."""
    fields = fields_of(cls)
    own: set[str] = set()
    if is_model(cls):
        decorators = cls.__pydantic_decorators__
        if cls.model_config.get("val_json_bytes") or decorators.model_serializers:
            own.add("*")
        for each in decorators.field_validators.values():
            own.update(each.info.fields if each.info.mode != "after" else ())
        for each in decorators.field_serializers.values():
            own.update(each.info.fields if _serializes(each.info) else ())
    return {
        key: fields[name]
        for key, name in _keys(cls).items()
        if own.isdisjoint((name, "*")) and any(part is bytes for part in parts(fields[name]))
    }
