"""Applies pydantic's constraints and validators outside of models, as in `count: PositiveInt`.

msgspec builds a value from its annotation, but ignores the metadata of other libraries. So pydantic
validates the built value afterwards. An annotation without such metadata has no validator, and
does not import pydantic.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import sys
import warnings
from collections.abc import Callable, Iterable
from typing import Annotated, Any, get_origin

import msgspec

from muster_protocol.agents import pydantic_models, values
from muster_protocol.agents.model_bytes import is_encoded_bytes
from muster_protocol.agents.type_hints import (
    cached_if_hashable,
    fields_of,
    is_field,
    is_model,
    is_record,
    parts,
    takes_raw_input,
)


class _Unconverted(msgspec.Struct, frozen=True, eq=False):
    """Marks a parameter whose validator also takes input that msgspec would refuse."""

    kind: Any


def _is_constraint(part: Any) -> bool:
    if isinstance(part, type):
        return is_record(part) and hasattr(part, "__pydantic_fields__")
    if is_field(part):  # one with only a description changes nothing
        return bool(part.metadata) or not part.is_required()
    standard = sys.modules.get("annotated_types")
    return (
        type(part).__module__.startswith("pydantic.")  # its metadata has no public base class
        or isinstance(part, _Unconverted)
        or hasattr(type(part), "__get_pydantic_core_schema__")
        or bool(standard and isinstance(part, standard.BaseMetadata | standard.GroupedMetadata))
    )


def _outside_models(kind: Any) -> Iterable[Any]:
    return parts(kind, enters=lambda cls: not is_model(cls))


def _own_metadata(kind: Any) -> list[Any]:
    """The constraints in an annotation, without those in the fields of its classes."""
    own = parts(kind, enters=lambda cls: not (is_model(cls) or is_record(cls)))
    return [part for part in own if _is_constraint(part) and not isinstance(part, type)]


@functools.cache
def has_constraints(kind: Any) -> bool:
    return any(map(_is_constraint, _outside_models(kind)))


def _model_for(kind: Any) -> Any:
    """A pydantic model whose only field, `value`, has this annotation. Errors: TypeError."""
    try:
        import pydantic
    except ImportError:
        raise TypeError("its constraints need pydantic: install it, or use msgspec.Meta") from None
    config = pydantic.ConfigDict(arbitrary_types_allowed=True, populate_by_name=True)
    body = {"__annotations__": {"value": kind}, "model_config": config, "__module__": __name__}
    try:
        return type("Value", (pydantic.BaseModel,), body)
    except Exception as error:  # pydantic's errors have no common base class
        why = str(error).partition("\n")[0]
        raise TypeError(f"pydantic cannot validate it: {why}") from error


def parameter(kind: Any, *default: Any) -> tuple[Any, Any] | None:
    """The annotation and the default of a constrained parameter in the struct of its action; None
    for any other parameter. pydantic does not validate defaults, so an omitted argument stays
    `UNSET` until `validated` fills it in. Errors: TypeError."""
    if default and is_field(default[0]):
        return parameter(Annotated[kind, default[0]]) or (kind, msgspec.NODEFAULT)
    if not (metadata := _own_metadata(kind)):
        return None
    values.check_annotations(kind)
    is_required = _model_for(kind).model_fields["value"].is_required() and not default
    if default:
        kind = Annotated[kind, sys.modules["pydantic"].Field(default=default[0])]
    if any(takes_raw_input(each) or is_encoded_bytes(each) for each in metadata):
        kind = Annotated[Any, _Unconverted(kind)]
    return kind, msgspec.NODEFAULT if is_required else msgspec.UNSET


class _Field:
    """Validates one field of a struct or a dataclass."""

    def __init__(self, kind: Any, default: Any) -> None:
        marks = [each for each in _own_metadata(kind) if isinstance(each, _Unconverted)]
        self._kind = marks[0].kind if marks else kind
        self.default = default
        metadata = _own_metadata(self._kind)
        for part in _outside_models(self._kind):
            if is_record(get_origin(part)) and _own_metadata(part):
                why = f"a constraint cannot be a type argument of {part.__name__}"
                raise TypeError(f"{why}: put it on the field, or use msgspec.Meta")
        self._model = _model_for(self._kind) if metadata else None
        # msgspec would decode the text for a `Base64Bytes`, and pydantic would decode it again.
        is_encoded = any(map(is_encoded_bytes, metadata))
        if is_encoded and not marks:
            raise TypeError(
                "in a struct or a dataclass, use bytes, which JSON has as base64 anyway"
            )
        self._converts = bool(marks) and not is_encoded
        self._runs_user_code = any(hasattr(each, "func") for each in metadata)
        records = filter(is_record, _outside_models(self._kind))
        self._has_records = any(map(has_constraints, records))

    def validated(self, value: Any, place: str) -> Any:
        if self._runs_user_code:  # it may change its input, which a plan or a retry needs again
            value = copy.deepcopy(value)
        if self._converts and value is not msgspec.UNSET:
            with contextlib.suppress(msgspec.ValidationError):  # then the validator decides
                value = values.convert(value, self._kind)
        if self._has_records:
            value = validated(value, place)
        if self._model is None:
            return value
        given = {} if value is msgspec.UNSET or is_field(value) else {"value": value}
        try:
            return self._model.model_validate(given).value
        except Exception as error:  # a validator is the user's code
            if type(value) is type(self.default) and value == self.default:
                return value
            why = pydantic_models.explained(error, place, skipped=1)
            raise msgspec.ValidationError(why) from error


@functools.cache
def _fields(cls: Any) -> dict[str, _Field]:
    hints = fields_of(cls)
    is_struct = issubclass(cls, msgspec.Struct)
    declared = msgspec.structs.fields(cls) if is_struct else dataclasses.fields(cls)
    return {
        field.name: _Field(hints[field.name], field.default)
        for field in declared
        if any(map(_is_constraint, _outside_models(hints[field.name])))
    }


def defaults(params: Any) -> dict[str, Any]:
    """The defaults of an action's constrained parameters."""
    fields = _fields(params).items() if has_constraints(params) else ()
    optional = ((name, field) for name, field in fields if field.default is msgspec.UNSET)
    filled = ((name, field.validated(msgspec.UNSET, name)) for name, field in optional)
    return {name: value for name, value in filled if value is not msgspec.UNSET}


def prepare(kind: Any) -> None:
    """Build the validators for a type. Errors: TypeError if pydantic cannot apply them."""
    for cls in filter(is_record, _outside_models(kind)):
        if has_constraints(cls) and not _is_constraint(cls):
            _fields(cls)


def validated(value: Any, place: str = "") -> Any:
    """The value with all structs and dataclasses in it validated. The original stays unchanged.
    Errors: ValidationError."""
    cls: Any = type(value)
    if cls in (list, tuple, set, frozenset):
        return cls(validated(item, f"{place}.{at}") for at, item in enumerate(value))
    if isinstance(value, tuple) and hasattr(cls, "_make"):
        return cls._make(validated(tuple(value), place))
    if cls is dict:
        return {key: validated(item, f"{place}.{key}") for key, item in value.items()}
    if not (is_record(cls) and has_constraints(cls)):
        return value
    if _is_constraint(cls):
        return _validated_dataclass(value, place)
    result = copy.copy(value)
    is_struct = isinstance(value, msgspec.Struct)
    assign: Callable[..., None] = msgspec.structs.force_setattr if is_struct else object.__setattr__
    for name, field in _fields(cls).items():
        assign(result, name, field.validated(getattr(value, name), f"{place}.{name}".lstrip(".")))
    return result


def _validated_dataclass(value: Any, place: str) -> Any:
    """A pydantic dataclass validates in `__init__`, which msgspec does not call."""
    fields = value.__pydantic_fields__.items()
    given = {
        name: getattr(value, name)
        for name, field in fields
        if field.init is not False and not is_field(getattr(value, name, field))
    }
    has_aliases = any(field.validation_alias for _, field in fields)
    by_name = {"by_name": True, "by_alias": False} if has_aliases else {}  # from pydantic 2.11 on
    try:
        return value.__pydantic_validator__.validate_python(given, strict=False, **by_name)
    except Exception as error:  # a validator is the user's code
        raise msgspec.ValidationError(pydantic_models.explained(error, place)) from error


@cached_if_hashable
def _stored_field(kind: Any) -> _Field | None:
    if not any(map(_is_constraint, _outside_models(kind))):
        return None
    try:
        prepare(kind)
        return _Field(kind, msgspec.NODEFAULT)
    except TypeError as error:  # the agent must still be able to open its data
        warnings.warn(f"{kind} is not validated: {error}", stacklevel=1)
        return None


def check_change(kind: Any, new: Any, stored: bytes | None, place: str) -> None:
    """Check a state or an entry before it is saved. If the stored one already violates a
    constraint, any change passes, so that the agent keeps working. Errors: ValidationError."""
    if (field := _stored_field(kind)) is None:
        return
    try:
        field.validated(new, place)
    except msgspec.ValidationError:
        if stored is not None:
            try:
                field.validated(msgspec.msgpack.decode(stored, type=kind), place)
            except msgspec.ValidationError:
                return
        raise
