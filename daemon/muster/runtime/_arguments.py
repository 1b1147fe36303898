"""Copies of arguments, for code that uses them later or more than once.

A plan and a signal are encoded when their action ends, and a retry begins with the arguments of the
attempt before it. Neither must see what the user's code has done to them in between.

Rejected: `copy.deepcopy` for all of them, which runs the `__post_init__` of a struct again.
"""

from __future__ import annotations

import copy
import dataclasses
from typing import Any, Final, TypeVar

import msgspec

T = TypeVar("T")

_IMMUTABLE: Final = frozenset((str, int, float, bool, bytes, type(None)))


def copied(value: T) -> T:
    """A deep copy; the value itself if there can be none. Encoding it then says what is wrong."""
    try:
        result: T = _copy(value)
    except (TypeError, RecursionError):
        return value
    return result


def _copy(value: Any) -> Any:
    kind = type(value)
    if kind in _IMMUTABLE:
        return value
    if kind in (list, tuple):
        return kind(value if _IMMUTABLE.issuperset(map(type, value)) else map(_copy, value))
    if kind is dict:
        return {key: _copy(item) for key, item in value.items()}
    if isinstance(value, msgspec.Struct):
        struct = copy.copy(value)
        for name, item in msgspec.structs.asdict(value).items():
            msgspec.structs.force_setattr(struct, name, _copy(item))
        return struct
    if dataclasses.is_dataclass(kind):
        instance = copy.copy(value)
        for name in (each.name for each in dataclasses.fields(kind) if hasattr(value, each.name)):
            object.__setattr__(instance, name, _copy(getattr(value, name)))
        return instance
    return copy.deepcopy(value)
