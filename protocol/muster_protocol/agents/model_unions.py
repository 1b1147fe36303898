"""Finds a value in a pydantic model that would arrive as another member of its union.

No class name travels, so the receiver cannot tell a `Debit` from a `Credit` with the same fields.
The sender therefore builds the model as the receiver would, and compares the two.

Refusing the annotation instead would also refuse the many unions whose values are unambiguous.
"""

from __future__ import annotations

import datetime
import functools
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any, Final

from muster_protocol.agents.type_hints import (
    fields_of,
    is_model,
    is_record,
    is_union,
    members,
    parts,
)

_NATIVE: Final = frozenset({str, bytes, int, float, bool, list, dict, type(None), Any})
"""MessagePack itself tells these apart."""


def has_unions(model: Any) -> bool:
    """Whether the instances of this class need the comparison."""
    return bool(_compared(model))


@functools.cache
def _compared(cls: Any) -> dict[str, frozenset[type]]:
    """The fields that have an ambiguous union, or lead to one in another class."""
    own = _ambiguous(cls)
    return {
        name: own.get(name, frozenset())
        for name, kind in fields_of(cls).items()
        if name in own or any(map(_ambiguous, filter(_has_fields, parts(kind))))
        if not (is_model(cls) and cls.model_fields[name].exclude)
    }


def _has_fields(kind: Any) -> bool:
    return is_model(kind) or is_record(kind)


@functools.cache
def _ambiguous(cls: Any) -> dict[str, frozenset[type]]:
    """For each field with a union that may be ambiguous, the classes that the union names."""
    found = {}
    for name, kind in fields_of(cls).items():
        unions = filter(_has_choice, _own_parts(kind))
        classes = {part for each in unions for part in _own_parts(each) if isinstance(part, type)}
        is_tagged = is_model(cls) and isinstance(cls.model_fields[name].discriminator, str)
        if not (classes <= _NATIVE or is_tagged):
            found[name] = frozenset(classes)
    return found


def _own_parts(kind: Any) -> Iterator[Any]:
    return parts(kind, enters=lambda cls: not _has_fields(cls))


def _has_choice(kind: Any) -> bool:
    return is_union(kind) and sum(each is not type(None) for each, _ in members(kind)) > 1


def changes(
    sent: Any, built: Any, place: str, named: frozenset[type] = frozenset()
) -> Iterator[str]:
    """Describe each change of a type. `named`: the classes in the unions of the current field."""
    cls: Any = type(built)
    if type(sent) is not cls:
        member = next((base for base in type(sent).__mro__ if base in named), cls)
        is_documented = isinstance(sent, datetime.date) and cls is str
        is_equal = cls in _NATIVE and isinstance(sent, cls)  # such as the member of a StrEnum
        if member is not cls and not (is_documented or is_equal):
            yield f"{place} would change from {member.__name__} to {cls.__name__}"
    if isinstance(sent, Mapping) and isinstance(built, Mapping):
        yield from changes([*sent, *sent.values()], [*built, *built.values()], place, named)
    elif isinstance(sent, set | frozenset) and isinstance(built, set | frozenset):
        others = list(built - sent) or list(built)
        for item in sent - built:
            if others and not any(type(other) is type(item) for other in others):
                yield from changes(item, others[0], place, named)
    elif isinstance(sent, list | tuple | deque) and isinstance(built, list | tuple | deque):
        for item, other in zip(sent, built, strict=False):
            yield from changes(item, other, place, named)
    elif cls not in _NATIVE and _has_fields(cls) and isinstance(sent, cls):
        for name, classes in _compared(cls).items():
            pair = getattr(sent, name, None), getattr(built, name, None)
            yield from changes(*pair, f"{place}.{name}", classes)
