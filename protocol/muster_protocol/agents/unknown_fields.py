"""Keeps the fields of a stored entry that the running version of its agent does not know.

msgspec drops such fields when it reads the entry, so writing it back would erase them. The
functions here compare plain values: `stored` is the entry, `seen` is what this version reads of
it, and `new` is what this version writes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

from muster_protocol.agents.type_hints import cached_if_hashable, parts
from muster_protocol.base.wire.framing import encode


def unknown(kind: Any, stored: Any, seen: Any) -> str:
    """The path of a field that only `stored` has, such as "items[].text"; "" if there is none.
    Paths are counted, because a set may come back in another order."""
    with_items = _has_positional_fields(kind)
    lost = Counter(_paths(stored, "", with_items)) - Counter(_paths(seen, "", with_items))
    return next(iter(lost), "").removeprefix(".")


@cached_if_hashable
def _has_positional_fields(kind: Any) -> bool:
    configs = (getattr(part, "__struct_config__", None) for part in parts(kind))
    return any(config is not None and config.array_like for config in configs)


def _paths(value: Any, path: str, with_items: bool) -> Iterator[str]:
    if isinstance(value, dict):
        for key, item in value.items():
            yield f"{path}.{key}"
            yield from _paths(item, f"{path}.{key}", with_items)
    elif isinstance(value, list):
        for item in value:
            if with_items:
                yield f"{path}[]"
            yield from _paths(item, f"{path}[]", with_items)


def carried_over(kind: Any, stored: Any, seen: Any, new: Any) -> Any:
    """`new` with the unknown fields of `stored`. The items of a list have no identity, so only an
    unchanged one is recognised. Errors: LookupError if a field has no certain place in `new`."""
    if not unknown(kind, stored, seen):
        return new
    if new == seen:
        return stored
    if not type(stored) is type(seen) is type(new):
        raise LookupError
    merged = new.copy()
    if isinstance(new, dict):
        for key, item in stored.items():
            if key not in seen:
                merged.setdefault(key, item)
            elif unknown(kind, item, seen[key]):
                merged[key] = carried_over(kind, item, seen[key], new[key])
        return merged
    places: dict[bytes, list[int]] = {}
    for at, item in reversed(list(enumerate(new))):
        places.setdefault(encode(item), []).append(at)
    for item, seen_item in zip(stored, seen, strict=False):
        if free := places.get(encode(seen_item)):
            merged[free.pop()] = item
        elif unknown(kind, item, seen_item):
            raise LookupError
    return merged + stored[len(seen) :]  # the last fields of a struct with `array_like`
