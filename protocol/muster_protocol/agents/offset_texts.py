"""Gives datetimes back to code that reads a saved value without the type that has saved it.

`offsets` saves a datetime with an offset as text, and nothing marks that text. So it is recognised
by its exact form, wherever the reader's type does not allow a string.

A migration may find a real string of that form in a field that the new type has dropped. So if it
fails with datetimes, it gets a second try with the text.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from typing import Any, Final, TypeVar

import msgspec
from msgspec import inspect

from muster_protocol.agents import offsets
from muster_protocol.agents.type_hints import cached_if_hashable

T = TypeVar("T")

_FORM: Final = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{6})?[+-]\d\d:\d\d")
_OPAQUE: Final = (inspect.AnyType, inspect.CustomType, inspect.RawType)
_TEXTS: Final = (inspect.StrType, inspect.EnumType, inspect.LiteralType)


def as_datetimes(value: Any, kind: Any) -> Any:
    """A value that was decoded without a type, with datetimes in place of their text. It need not
    fit `kind`. The original stays unchanged."""
    return _converted(value, [_info_of(kind)])


def migrated(saved: bytes, kind: Any, migrate: Callable[[Any], T]) -> T:
    """The result of `migrate` for an encoded value that does not fit `kind`. Errors: those of its
    first try."""
    plain = msgspec.msgpack.decode(saved)
    with_datetimes = as_datetimes(plain, kind)
    if with_datetimes == plain:
        return migrate(plain)
    try:
        return migrate(with_datetimes)
    except Exception:  # the user's code may raise anything for a value of the wrong type
        with contextlib.suppress(Exception):  # the first error is raised below
            return migrate(msgspec.msgpack.decode(saved))  # the first try may have changed `plain`
        raise


@cached_if_hashable
def _info_of(kind: Any) -> inspect.Type:
    return inspect.type_info(kind)


def _converted(value: Any, declared: Iterable[inspect.Type]) -> Any:
    """`declared`: the types that this place may have. An unknown field has none."""
    if not isinstance(value, str | list | dict):
        return value
    types = [*_members(declared)]
    if any(isinstance(each, _OPAQUE) for each in types):
        return value
    if isinstance(value, str):
        return value if any(isinstance(each, _TEXTS) for each in types) else _parsed(value)
    if isinstance(value, list):
        return [_converted(item, _of_item(types, at)) for at, item in enumerate(value)]
    return {key: _converted(item, _of_field(types, value, key)) for key, item in value.items()}


def _members(types: Iterable[inspect.Type]) -> Iterator[inspect.Type]:
    for each in types:
        if isinstance(each, inspect.Metadata):
            yield from _members([each.type])
        elif isinstance(each, inspect.UnionType):
            yield from _members(each.types)
        else:
            yield each


def _of_item(types: list[inspect.Type], at: int) -> Iterator[inspect.Type]:
    """The types of a list's item at this position."""
    for each in types:
        if isinstance(each, inspect.CollectionType):
            yield each.item_type
        elif isinstance(each, inspect.TupleType):
            yield from each.item_types[at : at + 1]
        elif isinstance(each, inspect.NamedTupleType):
            yield from (field.type for field in each.fields[at : at + 1])
        elif isinstance(each, inspect.StructType) and each.array_like:
            fields = enumerate(each.fields, 0 if each.tag is None else 1)
            yield from (field.type for position, field in fields if position == at)


def _of_field(types: list[inspect.Type], value: dict[Any, Any], key: Any) -> Iterator[inspect.Type]:
    """The types of a dict's item with this key."""
    for each in types:
        if isinstance(each, inspect.DictType):
            yield each.value_type
        elif not _has_other_tag(value, each):
            fields: tuple[inspect.Field, ...] = getattr(each, "fields", ())
            yield from (field.type for field in fields if field.encode_name == key)


def _has_other_tag(value: dict[Any, Any], info: inspect.Type) -> bool:
    return isinstance(info, inspect.StructType) and value.get(info.tag_field, info.tag) != info.tag


def _parsed(text: str) -> datetime | str:
    """The datetime that is saved as this text, or else the text."""
    if not _FORM.fullmatch(text):
        return text
    try:
        parsed = msgspec.convert(text, datetime)
    except msgspec.ValidationError:  # such as the month 13
        return text
    return parsed if offsets.as_text(parsed, datetime) == text else text
