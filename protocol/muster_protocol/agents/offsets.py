"""Keeps the UTC offsets of the datetimes that an agent saves.

MessagePack's timestamp has no offset, so 1 March at 08:00+09:00 would come back as 28 February.
Where the annotation says `datetime`, every release also reads RFC 3339 text, with its offset. So
such a value is saved as text. It has twelve decimals, of which the last six are zeros. No clock
writes such a string, so code without the type, such as `migrate`, can get the datetime back.

A timestamp stays in three places. In `Any`, the text would come back as a string. As the key of a
dict, earlier releases would take it for an unknown field. And RFC 3339 has no offset with seconds.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import re
from collections.abc import Callable
from datetime import datetime
from typing import Any, Final, get_origin

import msgspec
from msgspec import inspect

from muster_protocol.agents.type_hints import cached_if_hashable
from muster_protocol.agents.values import walk

Convert = Callable[[Any], Any]

_TEXT: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}0{6}[+-]\d\d:\d\d", re.ASCII)


def as_text(value: Any, kind: Any) -> Any:
    """The value of this type for the encoder, with text in place of each datetime that has an
    offset. The original stays unchanged. A part that does not fit the type is left as it is."""
    return _converter_of(kind)(value)


def with_texts(value: Any) -> Any:
    """As `as_text`, for the fields of a pydantic model, which is decoded through `as_datetimes`."""
    if isinstance(value, dict):
        return {key: with_texts(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [*map(with_texts, value)]
    return _datetime(value)


def as_datetimes(value: Any) -> Any:
    """The reverse of `as_text`, for a value that was decoded without its type."""
    return _with_times(value, _unchanged)


def as_shown(value: Any) -> Any:
    """Such a value with ordinary text for its datetimes, which every parser of RFC 3339 reads."""
    return _with_times(value, datetime.isoformat)


def _with_times(value: Any, convert: Convert) -> Any:
    if isinstance(value, dict):
        return {key: _with_times(item, convert) for key, item in value.items()}
    if isinstance(value, list):
        return [_with_times(item, convert) for item in value]
    if isinstance(value, str) and _TEXT.fullmatch(value):
        with contextlib.suppress(ValueError):  # such as the month 13
            return convert(datetime.fromisoformat(value))
    return value


@cached_if_hashable
def _converter_of(kind: Any) -> Convert:
    return _converter(inspect.type_info(kind), {})


def _converter(info: Any, records: dict[int, Convert]) -> Convert:
    """`records`: the converters of the classes so far, because a class may contain itself."""
    if not any(isinstance(part, inspect.DateTimeType) for part in walk([info])):
        return _unchanged
    of = functools.partial(_converter, records=records)
    match info:
        case inspect.DateTimeType():
            return _datetime
        case inspect.Metadata():
            return of(info.type)
        case inspect.UnionType():
            return functools.partial(_union, [*map(of, info.types)])
        case inspect.CollectionType():
            return functools.partial(_collection, of(info.item_type))
        case inspect.TupleType():
            return functools.partial(_tuple, [*map(of, info.item_types)])
        case inspect.DictType():
            return functools.partial(_dict, of(info.value_type))
    if id(info) not in records:
        fields: list[tuple[inspect.Field, Convert]] = []
        kind = getattr(info, "cls", None)
        records[id(info)] = functools.partial(_record, get_origin(kind) or kind, fields)
        converters = [(field, of(field.type)) for field in getattr(info, "fields", ())]
        fields += [pair for pair in converters if pair[1] is not _unchanged]
    return records[id(info)]


def _unchanged(value: Any) -> Any:
    return value


def _datetime(value: Any) -> Any:
    offset = value.utcoffset() if type(value) is datetime else None
    if not offset or offset.seconds % 60 or offset.microseconds:
        return value
    text = value.isoformat(timespec="microseconds")
    return f"{text[:-6]}000000{text[-6:]}"


def _union(members: list[Convert], value: Any) -> Any:
    for convert in members:
        value = convert(value)
    return value


def _collection(convert: Convert, value: Any) -> Any:
    return [*map(convert, value)] if isinstance(value, list | tuple | set | frozenset) else value


def _tuple(items: list[Convert], value: Any) -> Any:
    if not isinstance(value, list | tuple) or len(value) != len(items):
        return value
    return [convert(item) for convert, item in zip(items, value, strict=True)]


def _dict(convert: Convert, value: Any) -> Any:
    return {key: convert(item) for key, item in value.items()} if isinstance(value, dict) else value


def _record(kind: Any, fields: list[tuple[inspect.Field, Convert]], value: Any) -> Any:
    """A struct, a dataclass, a named tuple or a TypedDict, or a dict in place of one."""
    if isinstance(value, dict):
        named = ((field.encode_name, convert) for field, convert in fields)
        return value | {name: convert(value[name]) for name, convert in named if name in value}
    if type(value) is not kind:
        return value
    parts = {field.name: convert(getattr(value, field.name)) for field, convert in fields}
    if isinstance(value, tuple):
        return kind._replace(value, **parts)
    result = copy.copy(value)  # unlike `replace`, this runs no `__post_init__`
    is_struct = isinstance(value, msgspec.Struct)
    assign: Callable[..., None] = msgspec.structs.force_setattr if is_struct else object.__setattr__
    for name, part in parts.items():
        assign(result, name, part)
    return result
