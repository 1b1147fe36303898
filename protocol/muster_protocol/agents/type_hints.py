"""Looks into the annotations of users' values. It never imports pydantic."""

from __future__ import annotations

import functools
import sys
import typing
from collections.abc import Callable, Iterator
from types import UnionType
from typing import Annotated, Any, Final, TypeVar

import msgspec

T = TypeVar("T")

_PYDANTIC_VALUES: Final = (
    "AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime", "PastDate", "FutureDate",
    "ByteSize", "JsonValue",
)  # fmt: skip


def cached_if_hashable(function: Callable[[Any], T]) -> Callable[[Any], T]:
    """Cache a function of an annotation. One with a dict as metadata cannot be a cache key."""
    cached = functools.cache(function)

    def look_up(kind: Any) -> T:
        try:
            hash(kind)
        except TypeError:
            return function(kind)
        return cached(kind)

    return look_up


def is_model(kind: Any) -> bool:
    """Whether this is the class of a model of pydantic 2."""
    base = getattr(sys.modules.get("pydantic.main"), "BaseModel", ())
    return isinstance(kind, type) and issubclass(kind, base) and hasattr(kind, "model_validate")


def is_record(kind: Any) -> bool:
    """Whether this is the class of a struct or a dataclass."""
    return isinstance(kind, type) and (
        issubclass(kind, msgspec.Struct) or hasattr(kind, "__dataclass_fields__")
    )


def is_field(value: Any) -> bool:
    """Whether this is the result of `Field` of pydantic 2."""
    base = getattr(sys.modules.get("pydantic.fields"), "FieldInfo", ())
    return isinstance(value, base) and hasattr(value, "metadata")


def is_pydantic_value(kind: Any) -> bool:
    """Whether this is one of pydantic's types for plain data, such as `HttpUrl`. Types that hide
    their value or import code, such as `SecretStr` and `ImportString`, do not count."""
    if isinstance(kind, type) and kind.__module__ == "pydantic.networks":
        return hasattr(kind, "__get_pydantic_core_schema__")
    types = getattr(sys.modules.get("pydantic.types"), "__dict__", {})
    return any(kind is types[name] for name in _PYDANTIC_VALUES if name in types)


def is_union(kind: Any) -> bool:
    return typing.get_origin(kind) in (typing.Union, UnionType)


@functools.cache
def fields_of(cls: Any) -> dict[str, Any]:
    """The annotations of a model, a record, a TypedDict or a named tuple. Others have none."""
    if is_model(cls):
        cls.model_rebuild(raise_errors=False)  # it may name a class that is defined after it
        return {name: field.rebuild_annotation() for name, field in cls.model_fields.items()}
    if not (is_record(cls) or issubclass(cls, dict | tuple)):
        return {}
    try:
        hints = typing.get_type_hints(cls, include_extras=True)
    except NameError:  # only pydantic can resolve the names of local classes
        hints = dict(cls.__annotations__)
    for name, field in getattr(cls, "__dataclass_fields__", {}).items():
        if name in hints and is_field(field.default):
            hints[name] = Annotated[hints[name], field.default]
    return {
        name: kind for name, kind in hints.items() if typing.get_origin(kind) is not typing.ClassVar
    }


def parts(kind: Any, *, enters: Callable[[type], bool] = lambda _: True) -> Iterator[Any]:
    """The annotation, and all types and metadata in it. `enters` selects the classes whose fields
    are included."""
    pending = [kind]
    seen: dict[int, Any] = {}
    while pending:
        part = pending.pop()
        if part is None or id(part) in seen:
            continue
        seen[id(part)] = part
        yield part
        pending += [*typing.get_args(part), _aliased(part)]
        if not is_union(part) and typing.get_origin(part) is not Annotated:
            pending.append(typing.get_origin(part))
        if isinstance(part, type) and enters(part):
            pending += fields_of(part).values()


def members(kind: Any, metadata: tuple[Any, ...] = ()) -> list[tuple[Any, tuple[Any, ...]]]:
    """The bare types that an annotation allows, each with its metadata. A union has several."""
    args = typing.get_args(kind)
    if typing.get_origin(kind) in (Annotated, typing.Required, typing.NotRequired):
        return members(args[0], metadata + args[1:])
    if is_union(kind):
        return [member for each in args for member in members(each, metadata)]
    return members(aliased, metadata) if (aliased := _aliased(kind)) else [(kind, metadata)]


def _aliased(kind: Any) -> Any:
    """The type behind a `type` statement or a `NewType`, or None."""
    return getattr(kind, "__value__", None) or getattr(kind, "__supertype__", None)


def takes_raw_input(metadata: Any) -> bool:
    """Whether pydantic passes the input to this metadata before it checks the input's type."""
    pydantic = sys.modules["pydantic"]
    early = pydantic.BeforeValidator, pydantic.WrapValidator, pydantic.PlainValidator, pydantic.Json
    return isinstance(metadata, early)
